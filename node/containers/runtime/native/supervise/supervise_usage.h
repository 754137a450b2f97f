/* Measures a task's CPU time, peak memory and OOM events. */

#ifndef FOFOCA_SUPERVISE_USAGE_H
#define FOFOCA_SUPERVISE_USAGE_H

/* Return how often the container hit its own memory limit. Cgroup v1 also reports the OOM events of ancestor groups,
 * so these are subtracted. */
long long count_ooms(void);

/* Return the number of OOM kills, whichever limit caused them. Cgroup v1 counts a kill only in the victim's own
 * group. */
long long count_kills(void);

long long read_cpu_ns(void);

/* Reset the usage counters for the next task in a warm container. Cgroup v2 tracks the peak over the container's
 * lifetime. Since Linux 6.12, the peak can also be reset per file descriptor. */
void reset_counters(void);

/* Return a task's own part of a warm container's peak, without the page cache of earlier tasks. The kernel may have
 * reclaimed that cache for this task, so the task's largest process is the lower bound. */
long long own_peak(long long peak);

long long read_peak(void);

#endif
