"""The released import path of the Slurm commands, which are in `node.slurm.commands`."""
