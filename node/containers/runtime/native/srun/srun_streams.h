/* Copies the input and output of a step's tasks. A stream that is stuck never delays a signal or a time limit. */

#ifndef FOFOCA_SRUN_STREAMS_H
#define FOFOCA_SRUN_STREAMS_H

#include "srun_tasks.h"

/* The interval at which srun handles events during a blocked call, and checks whether it has regained its terminal. */
enum { TICK_MS = 100 };

void prepare_streams(void);

/* Return whether stdin is a terminal that another process group is using. */
int is_in_background(void);

/* Return whether a task is waiting for more input, and the buffer has space for it. */
int needs_input(void);

void read_input(void);

int has_unsent_input(const struct task *task);

/* Write as much input as the task's pipe accepts, and close the pipe after the last byte. */
void send_input(struct task *task);

/* Copy whole lines of a task's stdout (0) or stderr (1). --label prefixes each with the rank: "3: text". */
void copy_output(struct task *task, int which);

/* Write the incomplete last line of such a stream, and close the stream. */
void close_output(struct task *task, int which);

/* Report an event to the srun that started this part. fofoca_cli/slurm/commands/step_output.py lists the events. */
void report_event(const char *name);

/* Store a line for stderr. Event handlers use this, because they must not block. */
__attribute__((format(printf, 1, 2))) void queue_message(const char *format, ...);

void flush_messages(void);

#endif
