"""The entry point that wrappers written by a released `fofoca slurm install` import."""

from node.slurm.commands.program import main

__all__ = ["main"]
