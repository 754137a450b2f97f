"""The names of the Slurm commands that Fofoca provides. The list has its own module so that they start quickly."""

SLURM_COMMANDS = (
    "sbatch", "srun", "salloc", "squeue", "scancel", "sacct", "sinfo", "scontrol", "sstat", "sprio", "sshare",
    "sacctmgr", "seff", "sbcast", "sreport", "scrontab", "sdiag",
)  # fmt: skip
