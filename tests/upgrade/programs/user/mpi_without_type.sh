# Start an MPICH program through a wrapper, with no MPI type and with the type none.
cat >sum.c <<'END'
#include <mpi.h>
#include <stdio.h>
int main(void) {
    int one = 1, sum;
    MPI_Init(0, 0);
    MPI_Allreduce(&one, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("sum %d\n", sum);
    return MPI_Finalize();
}
END
mpicc.mpich -o .sum sum.c
sbatch -W -N1 -n2 --mem=1G -o .out --wrap 'srun env ./.sum | uniq; srun --mpi=none env ./.sum | uniq' >&2
cat .out

# Changed in 0.11: Each task ran alone as rank 0 of 1, and succeeded with a wrong result.
# Output:
# - sum 1
# + sum 2
# = sum 1
