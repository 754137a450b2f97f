/* Unix sockets and descriptor passing. */

#ifndef FOFOCA_SOCKETS_H
#define FOFOCA_SOCKETS_H

#include <sys/socket.h>

/* The header of a command for a warm container: the numbers of arguments and variables, and their total size. */
struct head {
    int words, variables, size;
};

/* A warm container's reply: the exit code, the RSS of the command's largest process, and the last process ID. */
struct reply {
    int code, largest_kb, last_pid;
};

/* A flag in an exit code: the warm container accepts no more commands. */
enum { NOT_REUSABLE = 0x100 };

/* A flag in an exit code: the command has exited, and was not killed by a signal. */
enum { EXITED = 0x200 };

/* A flag in an exit code: the launcher has exited without starting the command. */
enum { NOT_STARTED = 0x400 };

/* A reply that precedes the exit code: the server is about to delete the command's files, and waits for MEASURED. */
enum { BEFORE_CLEANUP = 0x800 };

/* A reply that precedes the exit code: a `struct result_file` follows in the same message. */
enum { RESULT_FOLLOWS = 0x1000 };

/* The bytes that a supervisor can send after a command. After GRACE_PERIOD, other processes may outlive the command. */
enum { GRACE_PERIOD = 'g', MEASURED = 'm' };

/* The descriptors sent with a command: stdout, stderr and, optionally, the input of `launch run` and the socket for the
 * output files that it opens. */
enum { OUTPUT, ERRORS, SESSION, OPENED, FILES_MAX };

/* Per message: the writer's socket, two input pipes and two output pipes. */
enum { PASSED_FDS_MAX = 5 };

int open_socket(const char *path, int (*use)(int, const struct sockaddr *, socklen_t));

/* Send descriptors over a socket. Return whether they were sent. */
int send_fds(int link, int count, int *files);

/* Receive up to `capacity` descriptors. Return 1 if nothing has arrived yet and the caller should retry. */
int receive_fds(int link, int *files, int capacity, int flags);

#endif
