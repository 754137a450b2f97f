# Start MPI programs with srun: directly, through a wrapper, with an abort, and with a spawned child.
cat >sum.c <<'END'
#include <mpi.h>
#include <stdio.h>
int main(int argc, char **argv) {
    int rank, size;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    MPI_Barrier(MPI_COMM_WORLD);
    if (argc > 1 && rank == 1) MPI_Abort(MPI_COMM_WORLD, 6);
    MPI_Barrier(MPI_COMM_WORLD);
    if (rank == 0) printf("%d ranks\n", size);
    return MPI_Finalize();
}
END
cat >spawn.c <<'END'
#include <mpi.h>
#include <stdio.h>
int main(int argc, char **argv) {
    MPI_Comm other;
    MPI_Init(&argc, &argv);
    MPI_Comm_get_parent(&other);
    if (other != MPI_COMM_NULL) puts("spawned child");
    else MPI_Comm_spawn("./.spawn", MPI_ARGV_NULL, 1, MPI_INFO_NULL, 0, MPI_COMM_WORLD, &other, MPI_ERRCODES_IGNORE);
    return MPI_Finalize();
}
END
mpicc -o .sum sum.c
mpicc -o .spawn spawn.c
echo 'exec ./.sum' >wrapper.sh
cat >job.sh <<'END'
#!/bin/bash
#SBATCH -n2 --mem=1G -o out -e .err
srun ./.sum
srun --mpi=pmix sh wrapper.sh
srun ./.sum abort
echo "abort: $?"
OMPI_MCA_rmaps_base_oversubscribe=1 SRUN_USE_MPIRUN=1 srun --mpi=pmix ./.spawn
echo "spawn: $?"
END
sbatch -W job.sh >&2
cat out
cat .err >&2

# Output:
# = 2 ranks
# = 2 ranks
# = abort: 6
# = spawned child
# = spawn: 0
