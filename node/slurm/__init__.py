"""Slurm compatibility: the options, scripts and output formats of `sbatch`, `srun`, `squeue` and related commands.

This package translates between Slurm's conventions and Fofoca's API documents. The commands themselves are in
`node/slurm/commands`. Output and error texts that imitate Slurm must match it exactly, because other tools parse them.

- For submission, start at `sbatch_options.py` for the supported options and `request.py` for the request body.
- For listings, start at `JobRow`, which presents a job as Slurm does, and `columns.py`, which formats tables.
"""
