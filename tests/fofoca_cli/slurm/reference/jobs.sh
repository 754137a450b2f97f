# Jobs in all the states that people ask about; sets a variable with the id of each. Sourced, in a folder of its own.
submit() { printf -v "$1" %s "$(sbatch --parsable -o "$1.txt" -J "$@" 2>&1)"; }
ended() { while [ -n "$(squeue -h -j "$1" -t PD,R,CG,CF -o %i 2>/dev/null)" ]; do sleep 0.3; done; }

submit fine -w n1 -c 2 --mem=300M -t 20 --comment 'for ana' --wrap 'echo hello'
submit failed -w n2 --wrap 'exit 3'
submit killed -w n2 --wrap 'kill -9 $$'
submit both -N 2 -n 4 --mem-per-cpu=100M --wrap 'srun -n 2 true; srun -n 1 false; true'
submit parts -w n3 -a 1-3 --mem=100M --wrap '[ $SLURM_ARRAY_TASK_ID != 2 ]'
for each in "$fine" "$failed" "$killed" "$both" "$parts"; do ended "$each"; done
submit gone -w n3 -t 5 --wrap 'sleep 300'
submit runs -w n1 -n 1 --mem=200M -t 1-2:00:00 --wrap 'srun sleep 300'
submit held -H -N 2 -n 2 -c 2 -t 90 --nice=5 -x n3 --mem-per-cpu=10 --wrap true
submit later -b now+2hours --mem=1G --wrap true
submit after -d "afterok:$runs" --wrap true
submit never -d "afterok:$failed" --wrap true
submit many -H -a 0-9:3%2 --wrap true
submit whole -w n2 --exclusive -t 30 --wrap 'sleep 300'
submit memory -w n3 -d "afterany:$gone" --mem=0 -t 30 --wrap 'sleep 300'
while [ "$(squeue -h -j "$runs,$whole,$gone" -t R -o %i | wc -l)" -lt 3 ]; do sleep 0.3; done
sleep 1
scancel "$gone"
ended "$gone"
while [ "$(squeue -h -j "$memory" -t R -o %i | wc -l)" -lt 1 ]; do sleep 0.3; done
sleep 1.5
