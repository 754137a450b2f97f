/* Starts a step's tasks on this node, copies their input and output, and waits for them. */

#ifndef FOFOCA_SRUN_TASKS_H
#define FOFOCA_SRUN_TASKS_H

#include <stdint.h>
#include <sys/types.h>

enum { TASKS_MAX = 4096, REPORT_DELAY_MS = 300 };

/* fds: output pipes for --label. */
struct task {
    pid_t pid;
    int rank, ended, unreported, status, fds[2], to[2], input, begun[2];
};

struct local_step {
    int step, node, tasks, local, label, quiet, kill_on_bad_exit, wait_s, limit_s, first_end, killed, is_part, append,
        first_local;
    const char *directory, *input, *output, *errors, *node_name;
    char *limits; /* the soft resource limits of the srun that started the step */
    char **command;
    struct task *here;
    int signals;
    int64_t report_at_ms; /* when to report failed tasks; 0 if there are none */
};

extern struct local_step self;

/* Whether the step may share cores with other steps. */
extern int overlaps;

/* Execute the command. On failure, print Slurm's error message and return Slurm's exit code. */
int exec_command(void);

int run(const int *ranks);

/* Set the variables that depend on the node. As in Slurm, a TMPDIR that cannot be used or created becomes /tmp. */
void adapt_to_node(void);

/* Set SLURM_GTIDS to the ranks on this node, which are consecutive from `first` if `ranks` is NULL. */
void set_local_ranks(const int *ranks, int first, int count);

#endif
