#!/bin/bash
# Requeue a finished job and a finished array element, whose second runs requeue themselves.
# Print the variables that differ from the first run, and the output files.
cat >job.sh <<'JOB'
#!/bin/bash
[ "${SLURM_ARRAY_TASK_ID:-3}" = 3 ] || exit 0
run=$(ls "$1".env.* 2>/dev/null | wc -l)
env | grep ^SLURM | grep -Ev '^SLURM_(TASK_PID|JOB_START_TIME|JOB_END_TIME)=' | sort >"$1.env.$run"
[ "$run" = 1 ] && scontrol requeue "$SLURM_JOB_ID" && sleep 600
echo "run $run is $(squeue -h -j "$SLURM_JOB_ID" -o %T)"
srun echo "a step"
srun --multi-prog programs
scontrol show job "$SLURM_JOB_ID" | sed -n 's/.*StdOut=//p' | xargs test -e && echo "StdOut exists"
[ "$run" = 2 ]
JOB
echo '0 echo another step' >programs
submit() { sbatch --parsable --wait --requeue --mem=100M -w n1 "$@"; }
plain=$(submit job.sh plain)
array=$(submit -a 1-7:2 -o 'array-%A-%a-%j.out' job.sh array)
ls ./*.out >files
scontrol requeue "$plain,${array}_3" 2>/dev/null
while [ -n "$(squeue -h -j "$plain,$array")" ]; do
    # Slurm delays a requeued job by two minutes.
    for job in $(squeue -h --me -o '%i %r' | sed -n 's/ BeginTime//p'); do
        scontrol update "JobId=$job" StartTime=now 2>/dev/null
    done
    sleep 2
done
for name in plain array; do
    for run in 1 2; do
        echo "$name, run $run: $(diff "$name.env.0" "$name.env.$run" 2>&1 | grep -v '^[0-9]' | paste -s)"
    done
done
grep ARRAY_TASK array.env.2
ls ./*.out | diff files - && echo "the output files have the same names"
cat "slurm-$plain.out" "array-$array-3-"*.out
