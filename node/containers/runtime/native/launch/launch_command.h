/* Switches to a job's user, opens the job's files and executes its command. This code runs inside the container. */

#ifndef FOFOCA_LAUNCH_COMMAND_H
#define FOFOCA_LAUNCH_COMMAND_H

#include <sys/types.h>

enum {
    SOCKET_FD = 9,
    FILE_BYTES_MAX = 8 << 20,
    NOT_EXECUTED = 126,
    NOT_FOUND = 127,
    DIRECTORY_WAIT_S = 5,
};

/* Print `what` with the current errno, and exit with `code`. */
__attribute__((noreturn)) void die(int code, const char *what);

void become(uid_t uid, gid_t gid, const gid_t *groups, int count);

int run(const char *file, char **command);

int run_as(char **arguments);

#endif
