"""Import a Slurm site from slurm.conf and the tables of sacctmgr, for a live cluster or a simulation."""
