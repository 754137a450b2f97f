# Chain a throttled array with each kind of dependency.
submit() { sbatch --parsable --mem=64M -o /dev/null --kill-on-invalid-dep=yes "$@"; }
array=$(submit --hold --array=1-3%1 --wrap 'echo "element $SLURM_ARRAY_TASK_ID" >>order; test $SLURM_ARRAY_TASK_ID != 2')
ok=$(submit -d "afterok:$array" --wrap 'echo afterok >>order')
repair=$(submit -d "afternotok:$array" --wrap 'echo afternotok >>order')
scontrol release "$array"
submit -W -d "afterany:$repair" --wrap 'echo afterany >>order; exit 7' >&2 || echo "sbatch: $?"
cat order
sacct -nXP -o State,ExitCode -j "$array"
fofoca job wait "$ok" >&2 || echo "wait for afterok: $?"

# Output:
# = sbatch: 7
# = element 1
# = element 2
# = element 3
# = afternotok
# = afterany
# = COMPLETED|0:0
# = FAILED|1:0
# = COMPLETED|0:0
# = wait for afterok: 1
