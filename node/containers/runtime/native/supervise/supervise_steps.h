/* Passes the signals for a job's steps to their launchers, so that each task receives a signal once. */

#ifndef FOFOCA_SUPERVISE_STEPS_H
#define FOFOCA_SUPERVISE_STEPS_H

#include "supervise_inside.h"

/* Signal one of the container's processes, or send it a request if it runs a step. Return whether it counts as a
 * receiver. With the target STEPS, all other processes are skipped. */
int signal_process(int pid, int number, enum target target);

#endif
