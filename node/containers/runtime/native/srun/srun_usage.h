/* Measures the CPU time, memory and I/O of a step's tasks. */

#ifndef FOFOCA_SRUN_USAGE_H
#define FOFOCA_SRUN_USAGE_H

#include <sys/types.h>

/* The usage of some tasks. `StepUsage` in fofoca_cli/slurm/commands/step_usage.py has the same fields. */
struct usage {
    long long cpu_ms, system_ms;         /* totals; the first includes the second */
    long long peak_kb, peak_node;        /* the largest process, and its node's index in the job */
    long long peaks_kb;                  /* the sum of each task's largest process */
    long long read_bytes, written_bytes; /* the most that one task has read or written, also through pipes */
};

void add_usage(struct usage *total, const struct usage *part);

/* Return the fields, separated by spaces. The text is valid until the next call. */
const char *format_usage(const struct usage *usage);

/* Read such a text from stdin. Return whether it was complete. */
int scan_usage(struct usage *usage);

/* Reap a child if one has exited, and add its usage to `total`. Return the result of waitpid(). */
pid_t reap_measured(int *status, struct usage *total);

/* Add the usage so far of all tasks of a running launcher to `total`. */
void sample_launcher(pid_t launcher, struct usage *total);

#endif
