/* Connects a step's tasks to this node's PMI server, which native/pmi/ has.
 *
 * srun itself opens the port for PMIx, so that the server's library need not start before a task uses it.
 * Without a server, a task that connects fails the step, because it would otherwise run alone as rank 0 of 1. */

#ifndef FOFOCA_SRUN_PMI_H
#define FOFOCA_SRUN_PMI_H

#include "pmi_control.h"

/* Return whether the server is installed, and whether its libraries can be loaded. */
int can_serve_pmi(void);

/* Remove the variables of an enclosing step's server. If this step has a `pmi_description`, start its own. */
void prepare_pmi(void);

/* Return the descriptor that becomes readable when receive_mpi_failure() has work, or -1. */
int pmi_source(void);

/* In a new task, set the server's variables. Return the descriptor that the program must inherit, or stderr. */
int connect_task_to_pmi(int rank, int local);

void report_exit_to_pmi(int local, int code);

/* Return whether the MPI program has failed. */
int receive_mpi_failure(struct mpi_failure *failure);

/* Report that all tasks have exited. pmi_source() returns -1 when no rank needs the server any longer. */
void stop_pmi_server(void);

#endif
