/* Moves a task through its phases in response to deadlines, signals and the agent's control files. */

#ifndef FOFOCA_SUPERVISE_EVENTS_H
#define FOFOCA_SUPERVISE_EVENTS_H

#include <sys/types.h>

void set_deadline(long long at);

void kill_all(void);

void on_command_exit(void);

void on_deadline(void);

void on_started(void);

pid_t reap(int flags);

void on_signal(void);

#endif
