# Run steps on two nodes, with labels, input, several programs and a failing task.
printf '0 echo first\n1 echo second %%t\n' >programs.conf
cat >job.sh <<'END'
#!/bin/bash
#SBATCH -N2 --ntasks-per-node=1 --mem=200M -o out -e .err
srun -l printenv SLURMD_NODENAME | sort
echo input | srun -l cat | sort
srun -l --multi-prog programs.conf | sort
srun sh -c 'test $SLURM_PROCID = 0 && exit 5; sleep 1; touch survivor'
echo "failed step: $?"
srun -N1 -n1 -w n2 printenv SLURM_STEP_ID
exit 4
END
id=$(sbatch --parsable -W job.sh) || echo "sbatch: $?"
cat out
ls survivor
sacct -nP -o State,ExitCode -j "$id"

# Output:
# = sbatch: 4
# = 0: n1
# = 1: n2
# = 0: input
# = 1: input
# = 0: first
# = 1: second 1
# = failed step: 5
# = 4
# = survivor
# = FAILED|4:0
# = FAILED|4:0
# = COMPLETED|0:0
# = COMPLETED|0:0
# = COMPLETED|0:0
# = FAILED|5:0
# = COMPLETED|0:0
