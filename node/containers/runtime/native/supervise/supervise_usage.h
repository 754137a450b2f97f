/* Measures a task's CPU time and OOM events. */

#ifndef FOFOCA_SUPERVISE_USAGE_H
#define FOFOCA_SUPERVISE_USAGE_H

/* Return how often the container hit its own memory limit. Cgroup v1 also reports the OOM events of ancestor groups,
 * so these are subtracted. */
long long count_ooms(void);

/* Return the number of OOM kills, whichever limit caused them. Cgroup v1 counts a kill only in the victim's own
 * group. */
long long count_kills(void);

long long read_cpu_ns(void);

/* Return the part of the CPU time that was spent in the kernel, or -1 if it is unknown. */
long long read_system_ns(void);

/* Reset the usage counters for the next task in a warm container. */
void reset_counters(void);

#endif
