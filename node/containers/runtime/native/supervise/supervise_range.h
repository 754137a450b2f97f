/* A range worker, which supervises a range's short tasks in sequence without involving the
 * agent.
 *
 * All workers of a range read tasks from one shared file description, so the kernel gives each task to exactly one
 * worker. A task gets a directory only when it writes output or becomes long-running. A long-running task becomes a
 * regular container: its worker leaves the range and supervises only that task.
 * node/containers/runtime/range_directory.py documents the files. */

#ifndef FOFOCA_SUPERVISE_RANGE_H
#define FOFOCA_SUPERVISE_RANGE_H

enum { TASK_BYTES = 1 << 17, EXIT_BYTES = 1024 };

struct range_worker {
    int active, worker, top, lock, tasks, journal, has_directory; /* active: this process is a range worker */
    long long position;                                           /* the task's position in the range */
    char task[TASK_BYTES], *name;
};

extern struct range_worker range;

/* Append a record to the journal. Return whether it was written completely. */
int append_journal(const char *what, const char *more);

int has_directory(void);

void on_task_started(void);

/* Turn the current, long-running task into a regular container, and leave the range. */
void leave_range(void);

int run_workers(const char *directory, const char *file, int first, int count);

#endif
