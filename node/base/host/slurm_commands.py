"""The names of the Slurm commands that Fofoca provides. Apart, as each of them has to start quickly."""

SLURM_COMMANDS = (
    "sbatch", "srun", "salloc", "squeue", "scancel", "sacct", "sinfo", "scontrol", "sstat", "sprio", "sshare",
    "sacctmgr", "seff", "sbcast", "sreport", "scrontab",
)  # fmt: skip
