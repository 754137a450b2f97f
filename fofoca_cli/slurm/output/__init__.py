"""Format jobs, nodes and accounting records as Slurm's commands print them. `columns.py` formats all tables."""
