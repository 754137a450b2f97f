/* Chooses a step's nodes, and its tasks and GPUs on each, from the resources that the job's running steps leave free.
 */

#ifndef FOFOCA_SRUN_SHARES_H
#define FOFOCA_SRUN_SHARES_H

#include "srun_steps.h"

/* Fill in one share for each node of a step, and return whether the step fits. The step table must be locked. */
int choose_shares(const struct demand *demand, struct share *shares);

/* Return the share that a demand prefers on its node at `position`, without a node and without GPUs assigned. */
struct share planned_share(const struct demand *demand, int position);

#endif
