/* Runs this node's tasks of a step that was started on another node or by an MPI launcher. */

#ifndef FOFOCA_SRUN_REMOTE_H
#define FOFOCA_SRUN_REMOTE_H

int run_part(void);

/* --rank DIRECTIVE... -- COMMAND.... */
int run_rank(char **directives);

#endif
