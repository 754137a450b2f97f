# Submit requests that Slurm honours or refuses: a PBS array, a list of nodes, and another cluster.
printf '#!/bin/sh\n#PBS -t 1-3\necho run >>.runs\n' >job.sh
submit() { sbatch -W --mem=64M -o /dev/null "$@" >&2; }
submit job.sh
echo "runs: $(wc -l <.runs)"
submit -w n1,n2 --wrap 'echo "nodes: $SLURM_JOB_NUM_NODES" >.nodes'
cat .nodes
submit -M other --wrap true && echo "other: accepted" || echo "other: refused"
submit -M all --wrap true && echo "all: accepted"

# Changed in 0.11: The array ran once, the job got one of its nodes, and a job for another cluster ran on this one.
# Output:
# - runs: 1
# + runs: 3
# - nodes: 1
# + nodes: 2
# - other: accepted
# + other: refused
# = all: accepted
