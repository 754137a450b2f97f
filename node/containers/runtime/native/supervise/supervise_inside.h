/* Signals and freezes the processes in a container. */

#ifndef FOFOCA_SUPERVISE_INSIDE_H
#define FOFOCA_SUPERVISE_INSIDE_H

/* The targets of a signal. The command is the first child of LXC's init, or PID 1 itself.
 *   ALL       every process in the container
 *   COMMAND   only the command
 *   STEPS     the tasks of the job's steps, through their launchers
 *   STARTED   the processes that the command started
 *   REST      every process except PID 1 */
enum target { ALL, COMMAND, STEPS, STARTED, REST };

/* The most recent process that matched a signal's target. */
extern int last_target;

int signal_payload(int number, enum target target);

/* Send a signal without thawing. Frozen processes receive it when they resume. */
int send_signal(int number, enum target target);

int count_inside(void);

/* Freeze the container, so that no process can fork while a signal is being sent. The caller must thaw it. */
void freeze(void);

void thaw(void);

/* Kill the children of a task without a container. The supervisor is a subreaper, so this includes orphans. */
void kill_descendants(void);

/* Return whether the command is PID 1 and has no handler for the signal, so that the kernel would discard it. */
int ignores_signal(int number);

int signal_inside(int number);

#endif
