"""Slurm compatibility: the options, scripts and output formats of `sbatch`, `srun`, `squeue` and related commands.

This package translates between Slurm's conventions and Fofoca's API documents. Output and error texts that imitate
Slurm must match it exactly, because other tools parse them.

The subpackages share the modules in this directory, such as `jobs.py`, which presents a job as Slurm does.
"""
