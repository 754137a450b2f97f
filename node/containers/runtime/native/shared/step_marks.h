/* How the processes that run a job's steps are found, and how they receive requests.
 *
 * Each of them marks itself with a POSIX lock on one byte of the job's step table. The kernel removes the mark when the
 * process exits, and children do not inherit it. fofoca_cli/slurm/commands/step_marks.py uses the same offsets. */

#ifndef FOFOCA_STEP_MARKS_H
#define FOFOCA_STEP_MARKS_H

/* A mark's offset consists of MARK_TAG, the process ID inside the container, the step ID and the flags. */
enum { MARK_TAG = 0x15, MARK_TAG_SHIFT = 58, MARK_PID_SHIFT = 36, MARK_STEP_SHIFT = 4 };

enum {
    MARKED = 1,
    MARK_LAUNCHER = 2,    /* the process is the parent of tasks, and delivers their signals */
    MARK_MPI_LAUNCHER = 8 /* the process is the parent of an MPI library's launcher, or of its daemon */
};

/* The real-time signal whose value is a request. SIGRTMIN is not used, because it differs between C libraries. */
enum { REQUEST_SIGNAL = 44 };

/* A request below REQUEST_STATUS is the number of a signal for the step's tasks. */
enum {
    REQUEST_STATUS = 100,   /* print the state of the tasks */
    REQUEST_NEW_LIMIT,      /* the step's time limit has changed */
    REQUEST_JOB_ENDING,     /* the job's other processes have received the stop signal */
    REQUEST_WAIT_EXPIRED,   /* the time of --wait has passed since a task exited on another node */
    REQUEST_STOP,           /* the job is stopping on another node, so the tasks need the stop signal */
    REQUEST_ALL_STEPS = 256 /* added to a signal that every launcher of the job receives */
};

#endif
