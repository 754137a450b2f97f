"""The variable with which a node passes the part of a job's layout that Slurm's variables lack to `srun`."""

NODE_GPUS_VARIABLE = "SLURM_FOFOCA_GPUS_PER_NODE"
"""The job's GPUs on each node, such as 4,2(x2). It is set only if they differ."""
