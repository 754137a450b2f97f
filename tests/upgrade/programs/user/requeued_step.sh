# Requeue a job whose step saves a checkpoint on both nodes, and continue from it.
cat >task.sh <<'END'
trap 'echo saved >>checkpoint$SLURM_PROCID; exit' TERM
touch running$SLURM_PROCID
sleep 600 &
wait
END
cat >job.sh <<'END'
#!/bin/bash
#SBATCH -N2 --ntasks-per-node=1 --mem=200M --requeue -o /dev/null
echo "start ${SLURM_RESTART_COUNT:-0}" >>starts
test -n "$SLURM_RESTART_COUNT" && exit
trap 'until test -e checkpoint0 -a -e checkpoint1; do sleep 0.1; done' TERM
srun sh task.sh &
wait
END
id=$(sbatch --parsable job.sh)
until test -e running0 -a -e running1; do sleep 0.1; done
scontrol requeue "$id"
fofoca job wait "$id" >&2
cat starts
grep -H . checkpoint*

# Output:
# = start 0
# = start 1
# = checkpoint0:saved
# = checkpoint1:saved
