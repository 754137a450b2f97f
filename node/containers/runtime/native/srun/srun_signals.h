/* Delivers signals to a step's tasks. Every signal for a step passes through here, whoever sent it. */

#ifndef FOFOCA_SRUN_SIGNALS_H
#define FOFOCA_SRUN_SIGNALS_H

#include "srun_tasks.h"

/* Block the signals that srun handles, and return a signalfd for them. */
int open_signals(void);

/* Apply SIG_BLOCK or SIG_UNBLOCK to REQUEST_SIGNAL. */
void mask_requests(int how);

/* Return whether the request was sent. */
int send_request(pid_t pid, int request);

/* Deliver a signal to the tasks. `to_all_steps` means that the launchers of nested steps receive it themselves.
 *
 * A signal that stops or continues a step also reaches the tasks' descendants. Any other is a warning, which must not
 * kill a task's workers. It reaches only the task itself. */
void signal_tasks(int number, int to_all_steps);

/* If a warning has killed the task, send it to the workers that were spared. They would otherwise outlive the step. */
void signal_spared_workers(const struct task *task);

/* Make the kernel kill the task's process group if this process dies before `untie_task`. */
void tie_task(struct task *task);

void untie_task(struct task *task);

/* Return whether a signal is a request to exit that a process can handle. */
int is_termination(int number);

/* Return the children of all threads of a process. The caller frees the list. */
pid_t *list_children(pid_t parent, size_t *count);

#endif
