/* Starts a command as a user of the host, and writes its output to that user's files.
 *
 *   launch run FILE
 *       Switch to the user in FILE, open the input and output files, and execute the command. A failure before that
 *       is reported on REPORT_FD (launch_report.h).
 *   launch enter FILE COMMAND...
 *       Execute another command with the user, directory and environment in FILE.
 *   launch as UID GID GROUPS COMMAND...
 *       Execute COMMAND as a user of the container.
 *   launch in DIRECTORY COMMAND...
 *       Execute COMMAND in DIRECTORY.
 *   launch write UID GID GROUPS JOIN COMMAND...
 *       Execute COMMAND with its output piped through a writer process.
 *   launch listen PATH COMMAND...
 *       Execute COMMAND with a socket that listens at PATH.
 *   launch apart COMMAND...
 *       Execute COMMAND in a copy of the mount namespace.
 *   launch keep UID FILE DIRECTORY...
 *       Run the command server of a warm container. It executes the commands from that socket one at a time. After
 *       each command, it kills all processes, empties the DIRECTORYs and removes System V IPC objects. If UID is 0,
 *       commands run as users of the container. Otherwise they run as that host user, and `run` rereads FILE for each.
 *
 * `write` runs on the host. `run` runs inside the container and starts as the container's root. It opens the files
 * as the user and passes them to the writer over SOCKET_FD. The writer permanently switches to the same user, so
 * quotas and file servers see only that user, and an unresponsive file server blocks only the writer. With the
 * login profile, the command writes to regular files itself, and the writer copies from them to the log. `keep` runs
 * inside the container, so its commands inherit its confinement. `listen` runs on the host, like the supervisors
 * that send the commands (supervise_guest.c).
 *
 * node/containers/runtime/launcher.py builds this program and writes FILE. FILE is a sequence of NUL-terminated
 * strings, and the first letter of each identifies the field. */

#include <fcntl.h>
#include <sched.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "launch_command.h"
#include "launch_report.h"
#include "launch_server.h"
#include "writer.h"

enum { USAGE = 2 };

static void start_writer(char **arguments, int link, int *from) {
    gid_t groups[GROUPS_MAX];
    int back[2] = {1, 2}, null = open("/dev/null", O_RDWR), count = parse_groups(arguments[2], groups);
    int join = *arguments[3] ? open(arguments[3], O_WRONLY | O_CLOEXEC) : -1;
    if (join >= 0 && write(join, "0", 1) < 0) {
        die(NOT_EXECUTED, arguments[3]);
    }
    setsid();
    signal(SIGPIPE, SIG_IGN);
    dup2(null, 0);
    if (chdir("/") < 0) {
        die(NOT_EXECUTED, "/");
    }
    become(strtoul(arguments[0], NULL, 10), strtoul(arguments[1], NULL, 10), groups, count);
    write_files(link, from, back);
    _exit(0);
}

static int with_writer(char **arguments) {
    int out[2], err[2], link[2], status;
    uid_t uid = strtoul(arguments[0], NULL, 10);
    if (pipe2(out, O_CLOEXEC) < 0 || pipe2(err, O_CLOEXEC) < 0 ||
        socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, link) < 0) {
        die(NOT_EXECUTED, "cannot start the writer process");
    }
    pid_t child = fork();
    if (child < 0) {
        die(NOT_EXECUTED, "cannot start the writer process");
    }
    if (child == 0) {
        /* Double fork: the writer becomes the supervisor's child. */
        if (fork() != 0) {
            _exit(0);
        }
        close(out[1]);
        close(err[1]);
        close(link[1]);
        close(REPORT_FD);
        start_writer(arguments, link[0], (int[]){out[0], err[0]});
    }
    waitpid(child, &status, 0);
    /* Lets the command reopen /dev/stdout. */
    if (fchown(out[1], uid, -1) < 0 || fchown(err[1], uid, -1) < 0) {
        die(NOT_EXECUTED, "cannot change the owner of the output pipes");
    }
    dup2(link[1], SOCKET_FD);
    dup2(out[1], 1);
    dup2(err[1], 2);
    execvp(arguments[4], arguments + 4);
    die(NOT_EXECUTED, arguments[4]);
    return NOT_EXECUTED;
}

static int run_apart(char **command) {
    if (unshare(CLONE_NEWNS) < 0) {
        die(NOT_EXECUTED, "cannot create a mount namespace");
    }
    execvp(*command, command);
    die(NOT_EXECUTED, *command);
    return NOT_EXECUTED;
}

static int run_in(const char *directory, char **command) {
    if (chdir(directory) < 0) {
        die(NOT_EXECUTED, directory);
    }
    execvp(*command, command);
    die(NOT_EXECUTED, *command);
    return NOT_EXECUTED;
}

int main(int count, char **arguments) {
    if (count == 3 && !strcmp(arguments[1], "run")) {
        return run(arguments[2], NULL);
    }
    if (count > 3 && !strcmp(arguments[1], "enter")) {
        return run(arguments[2], arguments + 3);
    }
    if (count > 5 && !strcmp(arguments[1], "as")) {
        return run_as(arguments + 2);
    }
    if (count > 3 && !strcmp(arguments[1], "in")) {
        return run_in(arguments[2], arguments + 3);
    }
    if (count > 6 && !strcmp(arguments[1], "write")) {
        return with_writer(arguments + 2);
    }
    if (count > 3 && !strcmp(arguments[1], "listen")) {
        return listen_at(arguments[2], arguments + 3);
    }
    if (count > 2 && !strcmp(arguments[1], "apart")) {
        return run_apart(arguments + 2);
    }
    if (count > 4 && !strcmp(arguments[1], "keep")) {
        return serve(arguments + 2);
    }
    return USAGE;
}
