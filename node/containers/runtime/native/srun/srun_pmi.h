/* Starts this node's PMI server for a step with MPI, and connects the tasks to it. native/pmi/ has the server. */

#ifndef FOFOCA_SRUN_PMI_H
#define FOFOCA_SRUN_PMI_H

#include "pmi_control.h"

/* The socket of pmi_control.h, or -1. */
extern int pmi_control;

/* Return whether the server is installed, and whether its libraries can be loaded. */
int can_serve_pmi(void);

/* `description` is the server's input, which pmi.c defines. */
void start_pmi_server(const char *description, int first_rank);

/* In a new task, set the server's variables. Return the descriptor that the program must inherit. */
int connect_task_to_pmi(int local);

void report_exit_to_pmi(int local, int code);

/* Return whether the server has reported a failure. This never blocks. */
int receive_mpi_failure(struct mpi_failure *failure);

/* Report that all tasks have exited. The server closes its socket when no rank needs it any longer. */
void stop_pmi_server(void);

#endif
