/* Tracks the peak of a task's used memory, as node/host/cgroups/usage.py defines it.
 *
 * The kernel's own peak misses no spike, but includes the page cache, which a task that streams a file fills up to its
 * limit. The supervisor therefore samples the cache, and subtracts it whenever the kernel's peak has risen. On kernels
 * without memory.peak, the samples and the task's largest process determine the peak. */

#ifndef FOFOCA_SUPERVISE_MEMORY_H
#define FOFOCA_SUPERVISE_MEMORY_H

/* Exclude the memory that a warm container used before this task. */
void reset_peak(void);

/* Schedule the first sample. */
void start_sampling(long long now);

/* Take a sample, publish a higher peak to the agent, and schedule the next sample. */
void sample_memory(long long now);

/* Take a sample while an exited guest's temporary files are still in the cache. */
void sample_before_cleanup(void);

/* Take the last sample and return the task's peak, or -1 without a memory cgroup. `hit_limit` means that the task ran
 * out of memory at its own limit. */
long long final_peak(int hit_limit);

#endif
