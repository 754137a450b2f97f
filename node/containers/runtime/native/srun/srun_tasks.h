/* Starts a step's tasks on this node, copies their input and output, and waits for them. */

#ifndef FOFOCA_SRUN_TASKS_H
#define FOFOCA_SRUN_TASKS_H

#include <stdint.h>
#include <sys/types.h>

#include "srun_steps.h"

enum { REPORT_DELAY_MS = 300 };

struct held_line {
    char *text;
    size_t length;
};

struct task {
    pid_t pid;
    int rank, ended, unreported, status;
    int is_aborted;  /* whether srun stopped the task because its MPI program had failed */
    int from, to[2]; /* the task's files; `from` is -1 if srun copies its own stdin */
    int input;       /* the pipe for that copy */
    int64_t input_sent;
    int fds[2], begun[2]; /* the pipes for copied output, and whether each is in the middle of a line */
    int tie[2];           /* see tie_task() */
    struct held_line held[2];
};

struct local_step {
    int step, node, tasks, local, label, quiet, kill_on_bad_exit, wait_s, killed, is_part, append, first_local;
    int running;         /* the number of tasks that have not exited */
    int is_ending;       /* whether the tasks were sent a signal that normally terminates them */
    int is_wrapped;      /* whether each task is a shell that runs a prolog, the program and an epilog */
    int disable_status;  /* whether a single Ctrl-C reaches the tasks */
    int unbuffered;      /* whether incomplete lines are copied */
    int shares_file;     /* whether tasks on other nodes have the same output file */
    int joins_errors;    /* whether the tasks' stderr goes to their stdout */
    int has_lost_output; /* whether copied output could not be written */
    int events_file;     /* the descriptor for report_event(), or 0 */
    int reports_usage;   /* whether the step's srun understands the event with `usage` */
    struct usage usage;  /* of the tasks that have exited */
    int has_sent_kill;   /* whether srun itself has sent SIGKILL to the tasks */
    int suspects_oom;    /* whether a task may have been killed for lack of memory */
    int64_t oom_kills;   /* count_oom_kills() before the tasks started */
    struct step *record; /* the step's entry in the table, or NULL if another process owns it */
    int64_t limit_at_ms; /* the time limit, if the entry's owner is of a release that does not enforce it */
    int64_t wait_until_ms, kill_at_ms;
    const char *directory, *input, *output, *errors, *node_name;
    char *limits;                /* the soft resource limits of the srun that started the step */
    const char *pmi_description; /* the input of the PMI server, "" if it cannot run, or NULL for a step without MPI */
    int is_job_ending;
    char **command;
    struct task *here;
    int signals;
    int64_t report_at_ms; /* when to report failed tasks; 0 if there are none */
};

extern struct local_step self;

/* Whether the step may share cores with other steps. */
extern int overlaps;

/* Run the tasks, and return their highest exit code. The ranks count from 0 if `ranks` is NULL. */
int run(const int *ranks);

/* Handle pending signals, exits and deadlines. This never blocks. */
void handle_events(void);

/* Return a task's exit code as a shell reports it. */
int exit_code(const struct task *task);

/* Set the variables that depend on the node. As in Slurm, a TMPDIR that cannot be used or created becomes /tmp. */
void adapt_to_node(void);

/* Set SLURM_GTIDS to the ranks on this node, which are consecutive from `first` if `ranks` is NULL. */
void set_local_ranks(const int *ranks, int first, int count);

#endif
