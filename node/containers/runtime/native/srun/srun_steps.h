/* The job's step table, in which steps reserve cores, memory and GPUs. */

#ifndef FOFOCA_SRUN_STEPS_H
#define FOFOCA_SRUN_STEPS_H

#include <stdint.h>
#include <sys/types.h>

enum { STEPS_MAX = 1024, NODES_MAX = 1024, POLL_MS = 5, PID_MAX = (1 << 22) - 1 };

#ifndef STEPS
#define STEPS "/run/job/steps"
#endif

#define LAUNCHER_VARIABLE "FOFOCA_MPI_LAUNCHER"

/* Lock offsets: the table, the next step, the controller, and one per step. */
enum { LIST, NEXT, CONTROLLER, STEP };

/* node/containers/runtime/steps.py depends on this layout. So does the srun of earlier releases, which shares the table
 * in a job that runs through an upgrade. It leaves the three flags and `running` at 0. */
struct step {
    uint32_t id, srun_pid, tasks, cpus; /* srun_pid is 0 after the step finishes; cpus is per node */
    int32_t code;
    uint16_t node_count;
    uint8_t takes_requests; /* whether srun_pid handles REQUEST_SIGNAL and enforces the time limit */
    uint8_t timed_out : 1;
    uint8_t oom_ruled_out : 1; /* whether the step was killed, but not for lack of memory */
    int64_t started_ms;

    union {
        struct {
            uint32_t limit_s, memory_mb; /* 0 means none; the memory is per node */
        } running;

        int64_t ended_ms;
    };

    int64_t cpu_ms, peak_kb;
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

/* The request for a new step. `cpus`, `gpus` and `memory_mb` are per node. */
struct demand {
    int node_count, tasks, cpus, gpus, overlaps, takes_requests;
    unsigned memory_mb, limit_s;
    const int *wanted; /* the candidate nodes in order of preference, or NULL for all */
    int wanted_count;
    const char *name;
};

/* Wait for free resources, and add a step to the table. Its nodes are stored in `nodes`. */
struct step *claim(int *nodes, const struct demand *demand);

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

void end_step(struct step *step, int code, int64_t cpu_ms, int64_t peak_kb);

/* Remove a step from the table, as if it had never been claimed. */
void cancel_claim(struct step *step);

#endif
