#include "launch_server.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ipc.h>
#include <sys/msg.h>
#include <sys/resource.h>
#include <sys/sem.h>
#include <sys/sendfile.h>
#include <sys/shm.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "launch_command.h"
#include "launch_report.h"
#include "result_file.h"
#include "sockets.h"
#include "writer.h"

enum {
    REMOVED_MAX = 2000,
    SHARED_MAX = 8,
    TEXTS_MAX = 1 << 18,
    WORDS_MAX = 1 << 17,
    IDLE_TIMEOUT_MS = 30000,
    LXC_NOT_EXECUTED = 255,
    DEATH_TURNS = 10000,
    DEATH_WAIT_US = 200,
    ORPHANS_POLL_MS = 10,
};

/* The header; NUL-terminated strings follow it. */
static struct head request;

static char texts[TEXTS_MAX], *found[WORDS_MAX + 2], start_directory[PATH_MAX];

/* Set if commands run as a host user. */
static struct {
    uid_t uid;
    const char *file;
    int file_fd, removed;
    int unmeasured_link; /* the supervisor's connection until it has measured the command's files, and then -1 */
    FILE *mounts;
    /* The entries of /tmp before the first command. They lead to the directories that a lab shares with the job. */
    struct stat shared[SHARED_MAX];
    int shared_count;
} host_user;

int listen_at(const char *path, char **command) {
    int fd = open_socket(path, bind);
    if (fd < 0 || listen(fd, 8) < 0) {
        die(NOT_EXECUTED, path);
    }
    if (fd == SOCKET_FD) {
        fcntl(fd, F_SETFD, 0);
    } else {
        dup2(fd, SOCKET_FD);
    }
    execvp(*command, command);
    die(NOT_EXECUTED, *command);
    return NOT_EXECUTED;
}

/* Let the supervisor measure the page cache of the command's files, which it subtracts from the memory peak. */
static void await_measurement(void) {
    int link = host_user.unmeasured_link;
    char byte = 0;
    if (!host_user.uid || link < 0) {
        return;
    }
    host_user.unmeasured_link = -1;
    if (send(link, &(struct reply){.code = BEFORE_CLEANUP}, sizeof(struct reply), MSG_NOSIGNAL) < 0) {
        return;
    }
    while (byte != MEASURED && recv(link, &byte, 1, 0) == 1) {
    }
}

/* Record the entries that a directory has before the first command. Return whether all of them were recorded. */
static int find_shared(const char *path) {
    DIR *list = opendir(path);
    int ok = list != NULL;
    for (struct dirent *entry; ok && (errno = 0, entry = readdir(list));) {
        if (strcmp(entry->d_name, ".") && strcmp(entry->d_name, "..")) {
            ok = host_user.shared_count < SHARED_MAX &&
                 fstatat(dirfd(list), entry->d_name, host_user.shared + host_user.shared_count++,
                         AT_SYMLINK_NOFOLLOW) == 0;
        }
    }
    return ok && !errno && closedir(list) == 0;
}

static int is_shared(const struct stat *status) {
    for (int i = 0; i < host_user.shared_count; i++) {
        if (host_user.shared[i].st_dev == status->st_dev && host_user.shared[i].st_ino == status->st_ino) {
            return 1;
        }
    }
    return 0;
}

/* Delete what the commands have added to a directory, and return whether that succeeded. A new mount point inside it
 * counts as a failure. */
static int empty_directory(int directory) {
    DIR *list = directory < 0 ? NULL : fdopendir(directory);
    struct stat top, status;
    int ok = list && fstat(directory, &top) == 0, removed = ok;
    /* Rescan, because readdir can skip entries during deletion. */
    while (ok && removed) {
        removed = 0;
        rewinddir(list);
        for (struct dirent *entry; ok && (entry = readdir(list));) {
            const char *name = entry->d_name;
            if (!strcmp(name, ".") || !strcmp(name, "..")) {
                continue;
            }
            ok = fstatat(directory, name, &status, AT_SYMLINK_NOFOLLOW) == 0;
            if (ok && is_shared(&status)) {
                continue;
            }
            ok = ok && status.st_dev == top.st_dev;
            if (ok && S_ISDIR(status.st_mode)) {
                if ((status.st_mode & 0700) != 0700) {
                    ok = fchmodat(directory, name, 0700, 0) == 0;
                }
                int inner = openat(directory, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
                ok = empty_directory(inner) && ok && unlinkat(directory, name, AT_REMOVEDIR) == 0;
            } else if (ok) {
                if (status.st_size > 0) {
                    await_measurement();
                }
                ok = unlinkat(directory, name, 0) == 0;
            }
            /* With many files on disk, discarding the container is faster. */
            ok = ok && (!host_user.uid || ++host_user.removed < REMOVED_MAX);
            removed = 1;
        }
    }
    if (list) {
        closedir(list);
    }
    return ok;
}

enum shared { MEMORY, SEMAPHORES, QUEUES };

/* Remove all System V IPC objects of one kind, because they outlive their processes. Return whether all were
 * removed. */
static int remove_ipc_objects(enum shared kind) {
    static const char *lists[] = {"/proc/sysvipc/shm", "/proc/sysvipc/sem", "/proc/sysvipc/msg"};
    int file = open(lists[kind], O_RDONLY | O_CLOEXEC), size = 0, count, id, ok = 1;
    while (file >= 0 && (count = read(file, texts + size, TEXTS_MAX - 1 - size)) > 0) {
        size += count;
    }
    if (file >= 0) {
        close(file);
    }
    texts[size] = 0;
    for (char *line = strchr(texts, '\n'); line && sscanf(line, "%*d %d", &id) == 1; line = strchr(line + 1, '\n')) {
        if (kind == MEMORY) {
            ok &= shmctl(id, IPC_RMID, NULL) == 0;
        }
        if (kind == SEMAPHORES) {
            ok &= semctl(id, 0, IPC_RMID) == 0;
        }
        if (kind == QUEUES) {
            ok &= msgctl(id, IPC_RMID, NULL) == 0;
        }
    }
    return ok;
}

/* Remove the previous command's processes, files and IPC objects. Return whether the container can be reused. */
static int reset_container(char **directories) {
    int turns = DEATH_TURNS, ok;
    host_user.removed = 0;
    /* Spares only PID 1 and this process. */
    while (kill(-1, SIGKILL) == 0 && turns--) {
        usleep(DEATH_WAIT_US);
    }
    for (ok = turns >= 0; ok && *directories; directories++) {
        ok = empty_directory(open(*directories, O_RDONLY | O_DIRECTORY | O_CLOEXEC));
        chmod(*directories, strstr(*directories, "/run/user/") == *directories ? 0700 : 01777);
    }
    return ok && remove_ipc_objects(MEMORY) && remove_ipc_objects(SEMAPHORES) && remove_ipc_objects(QUEUES);
}

/* Return whether a host user's command has left a FUSE mount, which has now lost its server.
 *
 * A change of the mount table alone does not tell: the host's mounts propagate here, including those for the setup of
 * other containers. They are marked with `master:`. */
static int has_leftover_mount(void) {
    static char *line;
    static size_t size;
    char owner[32];
    int left = 0;
    if (!host_user.uid) {
        return 0;
    }
    if (!host_user.mounts) {
        return 1;
    }
    if (poll(&(struct pollfd){fileno(host_user.mounts), POLLPRI, 0}, 1, 0) == 0) {
        return 0;
    }
    snprintf(owner, sizeof owner, "user_id=%u,", host_user.uid);
    rewind(host_user.mounts);
    while (getline(&line, &size, host_user.mounts) > 0) {
        left |= strstr(line, owner) && !strstr(line, " master:");
    }
    return left || ferror(host_user.mounts);
}

/* The container's root cannot access the user's files. */
static int act_as(uid_t uid) {
    return !host_user.uid || setresuid(-1, uid, -1) == 0;
}

/* Overwrite FILE with the next command's settings. `run` reads it, and so does a later `enter`. */
static int write_session_file(int from) {
    int size = 0, count = lseek(host_user.file_fd, 0, SEEK_SET) == 0;
    while (count > 0 && (count = sendfile(host_user.file_fd, from, NULL, FILE_BYTES_MAX)) > 0) {
        size += count;
    }
    return size > 0 && count == 0 && ftruncate(host_user.file_fd, size) == 0;
}

static void execute_request(int *files) {
    sigset_t none;
    char **next = found, *at = texts;
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    setsid();
    dup2(files[OUTPUT], 1);
    dup2(files[ERRORS], 2);
    if (files[OPENED] >= 0) {
        dup2(files[OPENED], SOCKET_FD);
    }
    for (int i = 0; i < request.words; i++, at += strlen(at) + 1) {
        *next++ = at;
    }
    *next++ = NULL;
    environ = next;
    for (int i = 0; i < request.variables; i++, at += strlen(at) + 1) {
        *next++ = at;
    }
    *next = NULL;
    if (chdir(start_directory) < 0) { /* by path, because an earlier command may have deleted or recreated it */
    }
    /* Call `run` directly, which saves an exec of about 0.5 ms. */
    if (host_user.uid) {
        syscall(SYS_close_range, 3, SOCKET_FD - 1, 0);
        if (files[OPENED] < 0) {
            close(SOCKET_FD);
        }
        syscall(SYS_close_range, REPORT_FD + 1, ~0U, 0);
        _exit(run(host_user.file, NULL));
    }
    execvp(*found, found);
    _exit(LXC_NOT_EXECUTED);
}

/* Return whether init has any child besides this process. */
static int has_orphans(void) {
    int first, second;
    FILE *list = fopen("/proc/1/task/1/children", "re");
    int count = list ? fscanf(list, "%d %d", &first, &second) : 0;
    if (list) {
        fclose(list);
    }
    return count == 2;
}

/* If the supervisor has announced a grace period, wait for the command's descendants, as LXC's init does. The
 * supervisor kills them when that period ends. */
static void await_orphans(int link) {
    char byte = 0;
    if (recv(link, &byte, 1, MSG_DONTWAIT) != 1 || byte != GRACE_PERIOD) {
        return;
    }
    while (has_orphans() && poll(&(struct pollfd){link, POLLRDHUP, 0}, 1, ORPHANS_POLL_MS) == 0) {
    }
}

/* Return the last process ID that this container has used, or 0 if the kernel does not report it. */
static int read_last_pid(void) {
    static int counter = -1;
    char text[16] = "";
    if (counter < 0) {
        counter = open("/proc/sys/kernel/ns_last_pid", O_RDONLY | O_CLOEXEC);
    }
    return pread(counter, text, sizeof text - 1, 0) > 0 ? atoi(text) : 0;
}

/* Send the command's result file, if it has written one. */
static void send_result(int link) {
    struct {
        struct reply reply;
        struct result_file file;
    } message = {.reply.code = RESULT_FOLLOWS};

    read_result_file(AT_FDCWD, RESULT_DIRECTORY "/" RESULT_NAME, &message.file);
    if (message.file.size != NO_RESULT && send(link, &message, sizeof message, MSG_NOSIGNAL) < 0) { /* no supervisor */
    }
}

/* Receive and run one command, then clean up. Return whether the container can accept another command. */
static int serve_request(int link, int children, char **directories) {
    struct signalfd_siginfo info;
    struct rusage used = {0};
    struct pollfd fds[] = {{children, POLLIN, 0}, {link, POLLRDHUP, 0}};
    int files[FILES_MAX] = {-1, -1, -1, -1}, status = 0, code, next;
    receive_fds(link, files, FILES_MAX, 0);
    if (files[ERRORS] < 0 || recv(link, &request, sizeof request, MSG_WAITALL) != sizeof request) {
        return 0;
    }
    if (request.size <= 0 || request.size > TEXTS_MAX || request.words <= 0 ||
        request.words + request.variables > WORDS_MAX) {
        return 0;
    }
    if (recv(link, texts, request.size, MSG_WAITALL) != request.size || texts[request.size - 1]) {
        return 0;
    }
    if (host_user.uid && !write_session_file(files[SESSION])) {
        return 0;
    }
    pid_t child = fork();
    if (child == 0) {
        execute_request(files);
    }
    for (int i = 0; i < FILES_MAX; i++) {
        if (files[i] >= 0 && i != OUTPUT) {
            close(files[i]);
        }
    }
    while (child > 0 && wait4(child, &status, WNOHANG, &used) != child) {
        if (poll(fds, 2, -1) < 0 && errno != EINTR) {
            return 0;
        }
        if (fds[0].revents && read(children, &info, sizeof info) < 0) { /* the signal was already consumed */
        }
        /* The supervisor is gone, so nothing enforces the limits. */
        if (fds[1].revents) {
            act_as(host_user.uid);
            kill(-1, SIGKILL);
            act_as(0);
            fds[1].fd = -1;
        }
    }
    code = WIFEXITED(status) ? WEXITSTATUS(status) | EXITED : 128 + WTERMSIG(status);
    if (host_user.uid && take_failed_launch()) {
        code |= NOT_STARTED;
    }
    if (host_user.uid) {
        await_orphans(link);
        kill(-1, SIGKILL); /* as root, because sudo can have started processes of other users */
        host_user.unmeasured_link = link;
    }
    /* Clean up first, because the next command follows the reply immediately. */
    next = act_as(host_user.uid);
    send_result(link);
    next = next && reset_container(directories) && act_as(0) && child > 0 && !has_leftover_mount();
    close(files[OUTPUT]); /* Only now may a writer that follows the command's file finish. */
    if (!next) {
        code |= NOT_REUSABLE;
    }
    struct reply reply = {code, used.ru_maxrss, read_last_pid()};
    if (child > 0 && send(link, &reply, sizeof reply, MSG_NOSIGNAL) < 0) { /* the supervisor was killed too */
    }
    return next;
}

int serve(char **arguments) {
    char **directories = arguments + 2;
    struct pollfd next = {SOCKET_FD, POLLIN, 0};
    host_user.uid = strtoul(arguments[0], NULL, 10);
    host_user.file = arguments[1];
    if (host_user.uid && !open_launch_report()) {
        die(NOT_EXECUTED, "cannot open the launcher's report channel");
    }
    if (host_user.uid && !find_shared("/tmp")) {
        die(NOT_EXECUTED, "cannot list /tmp");
    }
    sigset_t ended;
    sigemptyset(&ended);
    sigaddset(&ended, SIGCHLD);
    sigprocmask(SIG_BLOCK, &ended, NULL);
    int children = signalfd(-1, &ended, SFD_CLOEXEC | SFD_NONBLOCK), reusable = children >= 0;
    fcntl(SOCKET_FD, F_SETFD, FD_CLOEXEC);
    if (host_user.uid) {
        unlink(host_user.file);
        host_user.file_fd = open(host_user.file, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0400);
        host_user.mounts = fopen("/proc/self/mountinfo", "re");
    }
    if (!getcwd(start_directory, sizeof start_directory)) {
        return NOT_EXECUTED;
    }
    /* Exit when idle, in case no agent is running to stop the container. */
    while (reusable && poll(&next, 1, IDLE_TIMEOUT_MS) > 0) {
        int link = accept4(SOCKET_FD, NULL, NULL, SOCK_CLOEXEC);
        reusable = link >= 0 && serve_request(link, children, directories);
        close(link);
    }
    return 0;
}
