#include "command_handover.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

/* The first two match fofoca_cli/support/server/worker.py, and the next two fofoca_cli/support/exit_codes.py. */
enum { DESCRIPTORS_MAX = 128, RUN_DIRECTLY = 256, OUTCOME_UNKNOWN = 76, INTERRUPTED = 130, GREETING_TIMEOUT_MS = 2000 };

/* The positions of the descriptors in a request. */
enum { DIRECTORY, LIFELINE, FIRST_INHERITED };

static int descriptors[DESCRIPTORS_MAX];
static int descriptor_count = FIRST_INHERITED;

static int receive_number(int server, int32_t *number) {
    return recv(server, number, sizeof *number, MSG_WAITALL) == sizeof *number;
}

/* Collect the caller's descriptors. All of this program's own are close-on-exec. */
static int list_inherited(void) {
    DIR *listing = opendir("/proc/self/fd");
    struct dirent *entry;
    if (!listing) {
        return 0;
    }
    while ((entry = readdir(listing)) && descriptor_count < DESCRIPTORS_MAX) {
        int number = atoi(entry->d_name);
        if (entry->d_name[0] != '.' && fcntl(number, F_GETFD) == 0) {
            descriptors[descriptor_count++] = number;
        }
    }
    closedir(listing);
    return descriptor_count < DESCRIPTORS_MAX;
}

/* Write the fields of `Request` in worker.py, separated by null bytes. */
static void write_request(FILE *out, const char *entry, char **arguments, const sigset_t *blocked) {
    mode_t mask = umask(0);
    umask(mask);
    int count = 0;
    while (arguments[count]) {
        count++;
    }
    fprintf(out, "%s%c%u%c", entry, 0, (unsigned)mask, 0);
    for (int index = FIRST_INHERITED; index < descriptor_count; index++) {
        fprintf(out, "%d ", descriptors[index]);
    }
    fputc(0, out);
    for (int number = 1; number < NSIG; number++) {
        struct sigaction action;
        if (sigaction(number, NULL, &action) == 0 && action.sa_handler == SIG_IGN) {
            fprintf(out, "%d ", number);
        }
    }
    fputc(0, out);
    for (int number = 1; number < NSIG; number++) {
        if (sigismember(blocked, number) == 1) {
            fprintf(out, "%d ", number);
        }
    }
    fprintf(out, "%c%d", 0, count);
    for (char **word = arguments; *word; word++) {
        fprintf(out, "%c%s", 0, *word);
    }
    for (char **variable = environ; *variable; variable++) {
        fprintf(out, "%c%s", 0, *variable);
    }
}

/* Return whether the whole request was sent. A worker discards an incomplete one. */
static int send_request(int server, char *text, uint32_t size) {
    union {
        char bytes[CMSG_SPACE(sizeof descriptors)];
        size_t alignment;
    } control = {0};

    size_t descriptor_bytes = descriptor_count * sizeof(int);
    struct iovec parts[] = {{&size, sizeof size}, {text, size}};
    struct msghdr message = {
        .msg_iov = parts, .msg_iovlen = 2, .msg_control = &control, .msg_controllen = CMSG_SPACE(descriptor_bytes)};
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    header->cmsg_level = SOL_SOCKET;
    header->cmsg_type = SCM_RIGHTS;
    header->cmsg_len = CMSG_LEN(descriptor_bytes);
    memcpy(CMSG_DATA(header), descriptors, descriptor_bytes);
    return sendmsg(server, &message, MSG_NOSIGNAL) == (ssize_t)(sizeof size + size);
}

static _Noreturn void die_by_signal(int number) {
    sigset_t only;
    sigemptyset(&only);
    sigaddset(&only, number);
    setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0}); /* It would overwrite the worker's core file. */
    signal(number, SIG_DFL);
    sigprocmask(SIG_UNBLOCK, &only, NULL);
    kill(getpid(), number);
    _exit(128 + number);
}

/* Forward signals until the server's socket is readable, and add them to `received`. */
static void forward_signals(int server, int signals, pid_t worker, sigset_t *received) {
    struct pollfd watched[] = {{server, POLLIN, 0}, {signals, POLLIN, 0}};
    struct signalfd_siginfo info;
    while ((poll(watched, 2, -1) >= 0 || errno == EINTR) && !watched[0].revents) {
        if (read(signals, &info, sizeof info) == sizeof info) {
            sigaddset(received, info.ssi_signo);
            kill(worker, info.ssi_signo);
        }
    }
}

/* Exit as the command does, or return if the worker declines it. */
static void follow_worker(int server, int signals, pid_t worker, const sigset_t *blocked, const char *script) {
    sigset_t received;
    int32_t status;
    sigemptyset(&received);
    forward_signals(server, signals, worker, &received);
    int has_status = receive_number(server, &status);
    if (has_status && status < 0) {
        die_by_signal(-status);
    }
    if (has_status && status != RUN_DIRECTLY) {
        /* Ctrl-C may have come too late for the worker. The shell would then continue its loop after a normal exit. */
        if (status != INTERRUPTED) {
            sigset_t all_but_interrupt;
            sigfillset(&all_but_interrupt);
            if (!sigismember(blocked, SIGINT)) {
                sigdelset(&all_but_interrupt, SIGINT);
            }
            sigprocmask(SIG_SETMASK, &all_but_interrupt, NULL);
            if (sigismember(&received, SIGINT)) {
                kill(getpid(), SIGINT);
            }
        }
        _exit(status);
    }
    /* No worker has handled these signals. One that was sent to a whole job may also have killed the server. */
    sigprocmask(SIG_SETMASK, blocked, NULL);
    for (int number = 1; number < NSIG; number++) {
        if (sigismember(&received, number) == 1) {
            kill(getpid(), number);
        }
    }
    if (!has_status) {
        fprintf(stderr,
                "%s: error: The command server was killed, so the outcome is unknown. "
                "Check whether the command took effect before you repeat it.\n",
                script);
        _exit(OUTCOME_UNKNOWN);
    }
}

enum refusal hand_over(int server, const char *entry, char **arguments, int waits_for_server) {
    sigset_t blocked, forwarded;
    int lifeline[2];
    char *request;
    size_t size;
    int32_t worker;
    /* The stop signals act on this process, so that the shell notices them. The server then stops the worker. */
    sigfillset(&forwarded);
    sigdelset(&forwarded, SIGTSTP);
    sigdelset(&forwarded, SIGTTIN);
    sigdelset(&forwarded, SIGTTOU);
    sigprocmask(SIG_BLOCK, NULL, &blocked);
    int signals = signalfd(-1, &forwarded, SFD_CLOEXEC | SFD_NONBLOCK);
    FILE *out = open_memstream(&request, &size);
    descriptors[DIRECTORY] = open(".", O_PATH | O_CLOEXEC);
    if (signals < 0 || !out || descriptors[DIRECTORY] < 0 || pipe2(lifeline, O_CLOEXEC) || !list_inherited()) {
        return DECLINED;
    }
    descriptors[LIFELINE] = lifeline[0];
    write_request(out, entry, arguments, &blocked);
    if (fclose(out)) {
        return DECLINED;
    }
    /* Descriptors are sent only to a worker that is ready, because a socket's queue would keep them open. */
    struct pollfd greeting = {server, POLLIN, 0};
    int timeout_ms = waits_for_server ? -1 : GREETING_TIMEOUT_MS;
    if (poll(&greeting, 1, timeout_ms) != 1 || !receive_number(server, &worker) || worker <= 0) {
        return UNAVAILABLE;
    }
    if (!send_request(server, request, size)) {
        return UNAVAILABLE;
    }
    sigprocmask(SIG_BLOCK, &forwarded, NULL);
    follow_worker(server, signals, worker, &blocked, arguments[0]);
    return DECLINED;
}
