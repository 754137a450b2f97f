"""Read the options and scripts of Slurm's commands, and translate them to requests.

Start at `sbatch_options.py` for the supported options, and at `request.py` for the body of a submission.
"""
