# Run a script with directives as a step, and srun in each task of a gang.
printf '#!/bin/sh\n#SBATCH -N2 -n2 --mem=100M -o /dev/null\necho "$SLURM_JOB_NUM_NODES" > nodes\n' >job.sh
chmod +x job.sh
printf '[jobs.step]\ncommand = ["./job.sh"]\n' >flow.toml
fofoca submit --wait --file flow.toml >&2
echo "step: $?"
cat nodes
fofoca submit --wait --nodes 2 --cpu 0.25 -- srun true 2>&1 | grep -o "its own step" || true

# Files differ: The script records its number of nodes.
# Changed in 0.11: A step ignored its script's directives, and each task of a gang started its own srun step.
# Output:
# = step: 0
# - 1
# + 2
# + its own step
