/* The job's step table, in which steps reserve cores and GPUs. */

#ifndef FOFOCA_SRUN_STEPS_H
#define FOFOCA_SRUN_STEPS_H

#include <stdint.h>

enum { STEPS_MAX = 1024, NODES_MAX = 1024, POLL_MS = 5 };

#ifndef STEPS
#define STEPS "/run/job/steps"
#endif

#define LAUNCHER_VARIABLE "FOFOCA_MPI_LAUNCHER"

/* Lock offsets: the table, the next step, the controller, and one per step. */
enum { LIST, NEXT, CONTROLLER, STEP };

struct step {                           /* node/containers/runtime/steps.py depends on this layout */
    uint32_t id, srun_pid, tasks, cpus; /* srun_pid is 0 after the step finishes; cpus is per node */
    int32_t code, node_count;
    int64_t started_ms, ended_ms, cpu_ms, peak_kb;
    char name[56];
    uint64_t gpus; /* a bit mask of the GPUs that the step reserves on each of its nodes */
    unsigned char nodes[NODES_MAX / 8];
};

struct list {
    /* The next step ID; whether an allocation has an exit code, that code, and whether its client has attached. */
    uint32_t next, has_code, code, was_attached;
    struct step steps[STEPS_MAX];
};

extern struct list *list;

/* Map the step table. Without it, steps have no unique IDs and do not wait for resources. */
void open_list(void);

/* Acquire or release a lock. The kernel releases it when the process exits for any reason. */
void lock(int which, int kind);

/* Return whether another process holds the lock. */
int is_locked(int which);

/* Return the job's node count. SLURM_JOB_NUM_NODES is not used, because inside a step it may be the step's count. */
int count_nodes(void);

/* Fill in each node's CPU count from SLURM_JOB_CPUS_PER_NODE, such as "4(x3),2". */
void count_cpus(int *cpus, int nodes);

struct step *claim(int *nodes, int count, int tasks, int cpus, const int *wanted, int overlaps, const char *name,
                   int gpu_count);

void end_step(struct step *step, int code, int64_t cpu_ms, int64_t peak_kb);

/* Remove a step from the table, as if it had never been claimed. */
void cancel_claim(struct step *step);

#endif
