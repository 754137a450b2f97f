"""The names of the Slurm commands that Fofoca provides. The list has its own module so that they start quickly."""

SLURM_COMMANDS = (
    "sbatch", "srun", "salloc", "squeue", "scancel", "sacct", "sinfo", "scontrol", "sstat", "sprio", "sshare",
    "sacctmgr", "seff", "sbcast", "sreport", "scrontab", "sdiag",
)  # fmt: skip
LONG_COMMANDS = ("srun", "salloc", "sacctmgr", "sbcast", "scrontab")
"""These commands can run for long or use the terminal, so they never run in the command server."""
