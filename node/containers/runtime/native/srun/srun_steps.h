/* The job's step table, in which steps reserve cores, memory and GPUs. */

#ifndef FOFOCA_SRUN_STEPS_H
#define FOFOCA_SRUN_STEPS_H

#include <stdint.h>
#include <sys/types.h>

#include "srun_usage.h"

enum { STEPS_MAX = 1024, NODES_MAX = 1024, TASKS_MAX = 4096, POLL_MS = 5, PID_MAX = (1 << 22) - 1 };

#ifndef STEPS
#define STEPS "/run/job/steps"
#endif

#define LAUNCHER_VARIABLE "FOFOCA_MPI_LAUNCHER"

/* Lock offsets: the table, the next step, the controller, one per entry, and one per step ID for its MPI daemons. */
enum { LIST, NEXT, CONTROLLER, STEP, DAEMONS = STEP + STEPS_MAX };

/* node/containers/runtime/steps.py depends on this layout. So does the srun of earlier releases, which shares the table
 * in a job that runs through an upgrade. It leaves the flags and `running` at 0.
 *
 * An entry whose `started_ms` is 0 is not a step. It reserves the resources of some nodes of an uneven step, or it
 * collects the usage of MPI ranks. */
struct step {
    uint32_t id, srun_pid, tasks; /* srun_pid is 0 after the step finishes */

    union {
        uint32_t cpus; /* per node, while the step runs */

        struct {
            uint16_t system_cpu, average_peak; /* fractions of `cpu_ms` and `peak_kb`, in units of 1 / UINT16_MAX */
        } fractions;
    };

    int32_t code;
    uint16_t peak_node;
    uint8_t takes_requests; /* whether srun_pid handles REQUEST_SIGNAL and enforces the time limit */
    uint8_t timed_out : 1;
    uint8_t oom_ruled_out : 1; /* whether the step was killed, but not for lack of memory */
    uint8_t has_details : 1;   /* whether `fractions`, `peak_node` and `io` are set */
    uint8_t has_rank_usage : 1;
    int64_t started_ms;

    union {
        struct {
            uint32_t limit_s, memory_mb; /* 0 means none; the memory is per node */
        } running;

        int64_t ended_ms;
    };

    int64_t cpu_ms, peak_kb;
    char name[56];

    union {
        uint64_t gpus; /* a bit mask of the GPUs that the running step reserves on each of its nodes */

        struct {
            float read_bytes, written_bytes;
        } io;
    };

    union {
        unsigned char nodes[NODES_MAX / 8];
        struct usage rank_usage;
    };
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

void count_gpus(int *gpus, int nodes);

/* How a step is divided among its nodes. */
struct division {
    int is_flexible;          /* whether other counts than the planned ones will do if those are not free */
    int task_cpus, task_gpus; /* the needs of each task, or 0 if they do not depend on the tasks */
    unsigned task_memory_mb;
    int total_gpus;                        /* the GPUs of the whole step, if it requests them that way */
    int tasks[NODES_MAX], gpus[NODES_MAX]; /* the planned counts on each node */
};

/* A step's part of one node. */
struct share {
    int node, tasks, cpus, gpu_count;
    unsigned memory_mb;
    uint64_t gpus;
};

/* The request for a new step. `cpus`, `gpus` and `memory_mb` are those of its largest planned share. */
struct demand {
    int node_count, tasks, cpus, gpus, overlaps, takes_requests;
    unsigned memory_mb, limit_s;
    const int *wanted; /* the candidate nodes in order of preference, or NULL for all */
    int wanted_count;
    const struct division *division; /* NULL reserves the largest share, with the same GPUs, on each node */
    const char *name;
};

/* Wait for free resources, and add a step to the table. Its nodes are stored in `shares`. */
struct step *claim(struct share *shares, const struct demand *demand);

/* Return when the step that this process has claimed reaches its time limit, or 0 if it has none or has reached it. */
int64_t step_deadline(const struct step *step);

/* See step_marks.h. */
struct mark {
    pid_t pid;
    unsigned step, flags;
};

/* Mark this process. It must have blocked REQUEST_SIGNAL. */
void mark_process(unsigned step, int flags);

/* Return the mark of any other process in a range of process IDs. Its flags are 0 if there is none. */
struct mark find_mark(pid_t first, pid_t last);

int is_marked(pid_t pid);

/* Record the result of a step, and release its resources. A `peak_kb` of 0 means that the usage is unknown. */
void end_step(struct step *step, int code, const struct usage *usage);

/* Collect the usage of MPI ranks in this node's table. The srun that started their launcher or its daemon takes it. */
void add_rank_usage(unsigned step, const struct usage *usage);
struct usage take_rank_usage(unsigned step);

/* Wait briefly until the daemons of a step's MPI launcher have delivered their usage. Return whether they have. */
int await_daemons(unsigned step);

/* Remove a step from the table, as if it had never been claimed. */
void cancel_claim(struct step *step);

#endif
