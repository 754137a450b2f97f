# Request whole nodes and heterogeneous jobs, with and without a partition's limits.
fofoca lab up --nodes 2 --cpu 4 --memory 1G >&2
fofoca settings set partition/main default=true >&2
fofoca settings set partition/small job_resources_max=cpu=2 >&2
fofoca settings set partition/four job_resources_max=cpu=4 >&2
cat >use.sh <<'END'
#!/bin/bash
python -c 'b"x" * (300 << 20)' && memory=enough || memory=limited
echo "$SLURM_JOB_NAME: $SLURM_CPUS_ON_NODE cores, $memory memory"
END
run() { as_user sbatch -W -o .out -e /dev/null -J "$@" use.sh >&2 || true; cat .out; rm .out; }
run exclusive --exclusive
run limited --exclusive --mem=100M
run all-memory --mem=0
run within-maximum -p four --exclusive --mem=500M
run components -n1 --mem=500M : -n1 --mem=100M
run beside-all-memory -n1 --mem=100M : -n1 --mem=0
as_user fofoca submit --test-only --partition small --exclusive --memory 100M use.sh >.forecast
grep -o 'would start now\|the limit of partition small is 2 cores' .forecast

# Changed in 0.10: Jobs escaped limits. One component's --mem=0 lifted the limit of the other, and an exclusive job got
# four cores in a partition that allows two.
# Output:
# = exclusive: 4 cores, enough memory
# = limited: 4 cores, limited memory
# = all-memory: 1 cores, enough memory
# = within-maximum: 4 cores, enough memory
# = components: 1 cores, enough memory
# - beside-all-memory: 1 cores, enough memory
# + beside-all-memory: 1 cores, limited memory
# - would start now
# + the limit of partition small is 2 cores
