/* Runs a command as a guest in a warm container that is reused for several tasks. The
 * supervisor reads the command from a file and sends it to the command server, `launch keep` (launch.c). */

#ifndef FOFOCA_SUPERVISE_GUEST_H
#define FOFOCA_SUPERVISE_GUEST_H

#include "sockets.h"
#include "supervise_state.h"

/* The content of DIR/command, which launcher.py writes. */
struct request {
    struct head head;
    char texts[GUEST_BYTES];
    int has_session, session;
};

extern struct request request;

void read_command(void);

/* Apply the arguments and variables in a task's record of `size` bytes to the requested command. */
void complete_command(const char *fields, int size);

/* Return the requested command's argv, and replace this process's environment with the command's. */
char **request_argv(void);

void find_server(void);

/* Close the connection. The server then kills the remaining processes, and the exit code is unknown. */
void disconnect(void);

/* Send GRACE_PERIOD or MEASURED to the server, if the task is a guest. */
void notify_server(char byte);

/* Receive the exit code (128 + N for signal N). The server sends it after it has cleaned up the container. */
void on_guest_exit(void);

/* Return whether the whole warm container was killed by SIGKILL. Waits for the container's own supervisor to record
 * its result. */
int was_container_killed(void);

/* Disconnect from the writer process, which exits after it has written all pending output. */
void close_writer(void);

/* Start the command in the warm container, with its output piped to this supervisor. */
void start_guest(const char *more, int size);

/* Copy the list of Slurm steps to the task's directory, because the container's next task resets the list. */
void save_steps(void);

#endif
