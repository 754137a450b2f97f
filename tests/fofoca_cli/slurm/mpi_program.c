/* Prints its view of the communicator. With an argument, rank 1 then fails, or all ranks save slowly on SIGTERM. */

#include <mpi.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static volatile sig_atomic_t signals;

static void count_signal(int number) {
    signals++;
}

int main(int count, char **arguments) {
    const char *mode = count > 1 ? arguments[1] : "";
    int rank, size, here, sum;
    MPI_Comm node;
    MPI_Init(&count, &arguments);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &node);
    MPI_Comm_size(node, &here);
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    signal(SIGTERM, strcmp(mode, "save") ? SIG_DFL : count_signal);
    dprintf(1, "%d of %d, %d here, sum %d\n", rank, size, here, sum);
    if (rank == 1 && !strcmp(mode, "abort")) {
        MPI_Abort(MPI_COMM_WORLD, 7);
    } else if (rank == 1 && !strcmp(mode, "crash")) {
        raise(SIGKILL);
    } else if (rank == 1 && !strcmp(mode, "exit")) {
        exit(0);
    }
    while (*mode && !signals) {
        usleep(50000);
    }
    if (signals) {
        for (int block = 0; block < 20; block++) { /* longer than mpirun would wait */
            usleep(200000);
        }
        dprintf(1, "saved after %d signal\n", signals);
    }
    return count > 2 ? 0 : MPI_Finalize(); /* which would wait for a rank that has died */
}
