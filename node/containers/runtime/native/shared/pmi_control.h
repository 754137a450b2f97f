/* The messages on the packet socket between a node's srun and its PMI server.
 *
 * srun first passes its listening socket for PMIx and its stderr, and the server confirms its start with one byte.
 * Before a task executes its program, it passes one end of a stream socket to the server, and writes its local index
 * to that stream. The server responds with NUL-terminated variables and an empty one. The stream becomes PMI_FD. */

#ifndef FOFOCA_PMI_CONTROL_H
#define FOFOCA_PMI_CONTROL_H

/* A step's PMIx namespace is this prefix and an ID. */
#define NAMESPACE_PREFIX "fofoca."

enum { ID_LENGTH = 8 };

/* From srun: a task has exited. The code is JOB_ENDING if the other tasks are entitled to their grace period. */
enum { JOB_ENDING = -1 };

struct task_exit {
    int local, code;
};

/* From the server: the MPI program cannot finish, so srun must stop its tasks. */
struct mpi_failure {
    int code;
    char reason[252];
};

#endif
