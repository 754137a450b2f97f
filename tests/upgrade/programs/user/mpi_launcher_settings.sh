# Use settings that only Open MPI's launcher reads.
cat >job.sh <<'END'
#!/bin/bash
#SBATCH -n2 --mem=1G -o out -e .err
export GREETING=hello
OMPI_MCA_mca_base_env_list='TUNING=fast' srun --mpi=pmix sh -c 'echo "$GREETING $TUNING"'
OMPI_MCA_rmaps_base_display_map=1 srun --mpi=pmix true | grep -c 'Process rank'
END
sbatch -W job.sh >&2 || echo "sbatch: $?"
cat out

# Output:
# = hello fast
# = hello fast
# = 2
