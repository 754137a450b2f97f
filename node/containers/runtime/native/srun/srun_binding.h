/* Binds each task to some of its job's dedicated cores.
 *
 * Concurrent steps on one node get different CPUs by locking one byte per CPU in the job's step table. As in Slurm, a
 * step is bound by default only if it requests exact resources or needs all of the job's CPUs. */

#ifndef FOFOCA_SRUN_BINDING_H
#define FOFOCA_SRUN_BINDING_H

#include <sys/socket.h>

enum { CPU_LOCKS = 1 << 20, CPUS_MAX = 4096 };

enum unit { UNBOUND, THREADS, CORES, SOCKETS, MEMORY_NODES, CPU_MAP, CPU_MASKS };

struct cpu {
    int number, core, socket, memory_node;
};

struct binding {
    /* The values of --cpu-bind and --hint, and the list of map_cpu or mask_cpu. */
    const char *option, *hint, *list;
    int per_task, exact, threads_per_core, verbose, locks, count, chosen_count;
    enum unit unit;
    struct cpu cpus[CPUS_MAX], *chosen[CPUS_MAX]; /* the job's CPUs on this node, and those of this step */
};

extern struct binding binding;

/* Decide how to bind a step's `tasks` tasks on this node. `is_first` selects the one process that prints warnings. */
void plan_binding(int tasks, int uses_locks, int is_first);

void release_cpus(void);

/* Bind this process, which is about to execute a task's command. Exit if a listed CPU does not belong to the job. */
void bind_task(int rank, int local);

#endif
