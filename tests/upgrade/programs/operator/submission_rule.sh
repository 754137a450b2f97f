# Route, limit and update jobs under a submission rule.
fofoca lab up --nodes 1 --cpu 4 >&2
mkdir .rules
cat >.rules/site_rule.py <<'END'
def rule(job):
    if job.is_update:
        job.refuse("Submit the job again instead of resizing it.")
    if job.cpus > 2:
        job.refuse("At most 2 cores.")
    if job.time_limit_s is not None and job.time_limit_s <= 3600:
        job.partition = "short"
    job.memory_bytes = max(job.memory_bytes, 128 << 20)
END
sed -i "s#^\[scheduler\]#&\nsubmit_rule = \"site_rule:rule\"\npolicy_directory = \"$PWD/.rules\"#" \
    "/run/fofoca-lab-$FOFOCA_LAB/n1.toml"
fofoca lab kill n1 >&2
fofoca lab start n1 >&2
fofoca settings set partition/main default=true >&2
fofoca settings set partition/short priority=2 >&2
try() { as_user "${@:2}" >&2 && echo "$1: accepted" || echo "$1: refused"; }
id=$(as_user sbatch --parsable -H -t 10 --mem=64M -o out --wrap 'echo $SLURM_JOB_PARTITION $SLURM_MEM_PER_NODE')
try "three cores" sbatch -H -c3 --wrap true
try "four cores with --exclusive" sbatch -H --exclusive --wrap true
try "time limit" scontrol update "JobId=$id" TimeLimit=5
try name scontrol update "JobId=$id" JobName=renamed
try nice scontrol update "JobId=$id" Nice=5
try comment scontrol update "JobId=$id" Comment=checked
try release scontrol release "$id"
as_user fofoca job wait "$id" >&2
cat out

# Changed in 0.11: Small updates bypassed the rule.
# Output:
# = three cores: refused
# = four cores with --exclusive: refused
# = time limit: refused
# - name: accepted
# + name: refused
# - nice: accepted
# + nice: refused
# - comment: accepted
# + comment: refused
# = release: accepted
# = short 128
