"""Slurm's commands, one module each, imported when it is called (`fofoca slurm install DIR` makes their links)."""
