/* Starts a command as a user of the host, and writes its output to that user's files.
 *
 *   launch run FILE
 *       Switch to the user in FILE, open the input and output files, and execute the command.
 *   launch enter FILE COMMAND...
 *       Execute another command with the user, directory and environment in FILE.
 *   launch as UID GID GROUPS COMMAND...
 *       Execute COMMAND as a user of the container.
 *   launch write UID GID GROUPS JOIN COMMAND...
 *       Execute COMMAND with its output piped through a writer process.
 *   launch listen PATH COMMAND...
 *       Execute COMMAND with a socket that listens at PATH.
 *   launch keep UID FILE DIRECTORY...
 *       Run the command server of a warm container. It executes the commands from that socket one at a time. After
 *       each command, it kills all processes, empties the DIRECTORYs and removes System V IPC objects. If UID is 0,
 *       commands run as users of the container. Otherwise they run as that host user, and `run` rereads FILE for each.
 *
 * `write` runs on the host. `run` runs inside the container and starts as the container's root. It opens the files
 * as the user and passes them to the writer over SOCKET_FD. The writer permanently switches to the same user, so
 * quotas and file servers see only that user, and an unresponsive file server blocks only the writer. `keep` runs
 * inside the container, so its commands inherit its confinement. `listen` runs on the host, like the supervisors
 * that send the commands (supervise_guest.c).
 *
 * node/containers/runtime/launcher.py builds this program and writes FILE. FILE is a sequence of NUL-terminated strings, and
 * the first letter of each identifies the field. */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ipc.h>
#include <sys/msg.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/sem.h>
#include <sys/sendfile.h>
#include <sys/shm.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { SOCKET_FD = 9, GROUPS_MAX = 1024, FILE_BYTES_MAX = 8 << 20, USAGE = 2, NOT_EXECUTED = 126, NOT_FOUND = 127, DIRECTORY_WAIT_S = 5,
       REMOVED_MAX = 2000, TEXTS_MAX = 1 << 18, WORDS_MAX = 1 << 17, IDLE_TIMEOUT_MS = 30000, LXC_NOT_EXECUTED = 255, DEATH_TURNS = 10000, DEATH_WAIT_US = 200 };

static struct {
    uid_t uid;
    gid_t gid, groups[GROUPS_MAX];
    int group_count, umask, append;
    const char *directory, *input, *output, *errors;
    char **environment, **command;
} self = {.umask = 022, .directory = "/", .input = "", .output = "", .errors = ""};

#include "sockets.c"
#include "ulimits.c"
#include "writer.c"

static void print_error(const char *format, ...) {
    char text[1024] = "fofoca: ";
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text + 8, sizeof text - 10, format, arguments);
    va_end(arguments);
    strcat(text, "\n");
    if (write(2, text, strlen(text)) < 0) { /* stderr is closed */ }
}

static void die(int code, const char *what) {
    print_error("%s: %s", what, strerror(errno));
    _exit(code);
}

static void become(uid_t uid, gid_t gid, const gid_t *groups, int count) {
    if (!switch_user(uid, gid, groups, count)) die(NOT_EXECUTED, "cannot switch to the job's user");
}

/* ---- inside the container: switch user, open files, execute ---- */

static void read_file(const char *path) {
    char *text = malloc(FILE_BYTES_MAX + 1);
    int fd = open(path, O_RDONLY | O_CLOEXEC), size = 0, count = 1, texts = 0, variables = 0, words = 0;
    if (fd < 0 || !text) die(NOT_EXECUTED, path);
    while (size < FILE_BYTES_MAX && (count = read(fd, text + size, FILE_BYTES_MAX - size)) > 0) size += count;
    if (count < 0) die(NOT_EXECUTED, path);
    close(fd), text[size] = 0;
    for (int i = 0; i < size; i++) texts += !text[i];
    self.environment = calloc(texts + 1, sizeof(char *)), self.command = calloc(texts + 1, sizeof(char *));
    if (!self.environment || !self.command) die(NOT_EXECUTED, path);
    for (char *at = text; at < text + size; at += strlen(at) + 1) switch (*at) {
        case 'u': self.uid = strtoul(at + 1, NULL, 10); break;
        case 'g': self.gid = strtoul(at + 1, NULL, 10); break;
        case 'G': self.group_count = parse_groups(at + 1, self.groups); break;
        case 'm': self.umask = strtol(at + 1, NULL, 8); break;
        case 'd': self.directory = at + 1; break;
        case 'i': self.input = at + 1; break;
        case 'o': self.output = at + 1; break;
        case 'e': self.errors = at + 1; break;
        case 'a': self.append = 1; break;
        case 'V': self.environment[variables++] = at + 1; break;
        case 'W': self.command[words++] = at + 1; break;
    }
}

/* Open an output file, or exit. O_NONBLOCK avoids waiting for a reader if the path is a FIFO. */
static int open_output(const char *path) {
    int flags = O_WRONLY | O_CREAT | O_APPEND | O_NOCTTY | O_NONBLOCK | O_CLOEXEC | (self.append ? 0 : O_TRUNC);
    int fd = open(path, flags, 0666);
    for (int turns = DIRECTORY_WAIT_S * 20; fd < 0 && errno == ENOENT && turns; turns--)
        usleep(50000), fd = open(path, flags, 0666); /* some tools create the directory only after submission */
    int own = errno == ENOENT && !strncmp(path, "/tmp/", 5);
    if (fd < 0) print_error("can't write the output file %s: %s%s", path, strerror(errno), own ? " (the job has a private /tmp)" : ""), _exit(1);
    fcntl(fd, F_SETFL, O_APPEND);
    return fd;
}

static void open_files(void) {
    int separate = *self.errors && strcmp(self.errors, self.output), files[2];
    if (*self.output) {
        files[0] = open_output(self.output);
        if (separate) files[1] = open_output(self.errors);
        if (!send_fds(SOCKET_FD, 1 + separate, files)) die(NOT_EXECUTED, "cannot pass the output files to the writer process");
        if (!separate) dup2(1, 2);                    /* a single pipe preserves the order of stdout and stderr */
    }
    if (!*self.input) return;
    int input = open(self.input, O_RDONLY | O_NOCTTY);
    if (input < 0) print_error("can't read the input file %s: %s", self.input, strerror(errno)), _exit(1);
    if (input != 0) dup2(input, 0), close(input);
}

/* Reset the step list and SLURM_TASK_PID. In a warm container, they still belong to the previous task. */
static void reset_task_state(const char *file) {
    static char number[32];
    char steps[PATH_MAX];
    snprintf(steps, sizeof steps, "%.*s/steps", (int)(strrchr(file, '/') - file), file);
    if (truncate(steps, 0) < 0) { /* the job has no step list */ }
    snprintf(number, sizeof number, "SLURM_TASK_PID=%d", getpid());
    for (char **each = self.environment; *each; each++) if (!strncmp(*each, number, 15)) *each = number;
}

/* Shift a script's start and end times to now. The agent computes them once for all tasks of a range. */
static void update_times(char **environment) {
    static const char start[] = "SLURM_JOB_START_TIME=", end[] = "SLURM_JOB_END_TIME=";
    static char start_text[48], end_text[48];
    char **start_at = NULL, **end_at = NULL;
    for (char **each = environment; *each; each++) {
        if (!strncmp(*each, start, sizeof start - 1)) start_at = each;
        if (!strncmp(*each, end, sizeof end - 1)) end_at = each;
    }
    if (!start_at || !end_at) return;
    long long now = time(NULL), limit = atoll(*end_at + sizeof end - 1) - atoll(*start_at + sizeof start - 1);
    snprintf(start_text, sizeof start_text, "%s%lld", start, now), *start_at = start_text;
    snprintf(end_text, sizeof end_text, "%s%lld", end, now + limit), *end_at = end_text;
}

/* Apply the submitter's soft limits, which node/slurm/ulimits.py encodes as "RESOURCE:VALUE,...". */
static void inherit_limits(void) {
    static const char name[] = "FOFOCA_ULIMITS=";
    for (char **each = self.environment; *each; each++)
        if (!strncmp(*each, name, sizeof name - 1)) set_soft_limits(*each + sizeof name - 1);
}

static int run(const char *file, char **command) {
    read_file(file);
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    become(self.uid, self.gid, self.groups, self.group_count);
    umask(self.umask);
    if (!command) reset_task_state(file), update_times(self.environment), open_files();
    if (chdir(self.directory) < 0) {
        print_error("cannot change to %s: %s; going to /tmp instead", self.directory, strerror(errno));
        if (chdir("/tmp") < 0) die(NOT_EXECUTED, "/tmp");
    }
    if (!command) command = self.command;
    environ = self.environment;
    syscall(SYS_close_range, 3, ~0U, 0);
    inherit_limits();
    if (*command) execvp(*command, command);
    int code = errno == ENOENT ? NOT_FOUND : NOT_EXECUTED;
    die(code, *command ? *command : "no command");
    return code;
}

static int run_as(char **arguments) {
    gid_t groups[GROUPS_MAX];
    int count = parse_groups(arguments[2], groups);
    uid_t uid = strtoul(arguments[0], NULL, 10), gid = strtoul(arguments[1], NULL, 10);
    if (isatty(1) && fchown(1, uid, -1) < 0) { /* the command can still write, but cannot reopen /dev/stdout */ }
    if (uid) become(uid, gid, groups, count);
    else if (setgroups(count, groups) < 0 || setgid(gid) < 0) die(NOT_EXECUTED, "cannot join the job's groups");
    execvp(arguments[3], arguments + 3);
    return 255;                                    /* the exit code that LXC's init uses for a failed exec */
}

/* ---- on the host: the writer process ---- */

static void start_writer(char **arguments, int link, int *from) {
    gid_t groups[GROUPS_MAX];
    int back[2] = {1, 2}, null = open("/dev/null", O_RDWR), count = parse_groups(arguments[2], groups);
    int join = *arguments[3] ? open(arguments[3], O_WRONLY | O_CLOEXEC) : -1;
    if (join >= 0 && write(join, "0", 1) < 0) die(NOT_EXECUTED, arguments[3]);
    setsid(), signal(SIGPIPE, SIG_IGN), dup2(null, 0);
    if (chdir("/") < 0) die(NOT_EXECUTED, "/");
    become(strtoul(arguments[0], NULL, 10), strtoul(arguments[1], NULL, 10), groups, count);
    write_files(link, from, back);
    _exit(0);
}

static int with_writer(char **arguments) {
    int out[2], err[2], link[2], status;
    uid_t uid = strtoul(arguments[0], NULL, 10);
    if (pipe2(out, O_CLOEXEC) < 0 || pipe2(err, O_CLOEXEC) < 0 || socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, link) < 0)
        die(NOT_EXECUTED, "cannot start the writer process");
    pid_t child = fork();
    if (child < 0) die(NOT_EXECUTED, "cannot start the writer process");
    if (child == 0) {
        if (fork() != 0) _exit(0);                 /* double fork: the writer becomes the supervisor's child */
        close(out[1]), close(err[1]), close(link[1]);
        start_writer(arguments, link[0], (int[]){out[0], err[0]});
    }
    waitpid(child, &status, 0);
    if (fchown(out[1], uid, -1) < 0 || fchown(err[1], uid, -1) < 0) die(NOT_EXECUTED, "cannot change the owner of the output pipes");  /* lets the command reopen /dev/stdout */
    dup2(link[1], SOCKET_FD), dup2(out[1], 1), dup2(err[1], 2);
    execvp(arguments[4], arguments + 4);
    die(NOT_EXECUTED, arguments[4]);
    return NOT_EXECUTED;
}

/* ---- the command server of a warm container ---- */

static struct { int words, variables, size; } request;        /* the header; NUL-terminated strings follow it */
static char texts[TEXTS_MAX], *found[WORDS_MAX + 2], start_directory[PATH_MAX];
static struct { uid_t uid; const char *file; int file_fd, removed; } host_user;   /* set if commands run as a host user */

static int listen_at(const char *path, char **command) {
    int fd = open_socket(path, bind);
    if (fd < 0 || listen(fd, 8) < 0) die(NOT_EXECUTED, path);
    if (fd == SOCKET_FD) fcntl(fd, F_SETFD, 0);
    else dup2(fd, SOCKET_FD);
    execvp(*command, command);
    die(NOT_EXECUTED, *command);
    return NOT_EXECUTED;
}

/* Delete a directory's content and return whether it is now empty. A mount point inside it counts as a failure. */
static int empty_directory(int directory) {
    DIR *list = directory < 0 ? NULL : fdopendir(directory);
    struct stat top, status;
    int ok = list && fstat(directory, &top) == 0, removed = ok;
    while (ok && removed) {                     /* rescan, because readdir can skip entries during deletion */
        removed = 0, rewinddir(list);
        for (struct dirent *entry; ok && (entry = readdir(list));) {
            const char *name = entry->d_name;
            if (!strcmp(name, ".") || !strcmp(name, "..")) continue;
            ok = fstatat(directory, name, &status, AT_SYMLINK_NOFOLLOW) == 0 && status.st_dev == top.st_dev;
            if (ok && S_ISDIR(status.st_mode)) {
                if ((status.st_mode & 0700) != 0700) ok = fchmodat(directory, name, 0700, 0) == 0;
                int inner = openat(directory, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
                ok = empty_directory(inner) && ok && unlinkat(directory, name, AT_REMOVEDIR) == 0;
            } else if (ok) ok = unlinkat(directory, name, 0) == 0;
            ok = ok && (!host_user.uid || ++host_user.removed < REMOVED_MAX);  /* with many files on disk, discarding the container is faster */
            removed = 1;
        }
    }
    if (list) closedir(list);
    return ok;
}

enum shared { MEMORY, SEMAPHORES, QUEUES };

/* Remove all System V IPC objects of one kind, because they outlive their processes. Return whether all were
 * removed. */
static int remove_ipc_objects(enum shared kind) {
    static const char *lists[] = {"/proc/sysvipc/shm", "/proc/sysvipc/sem", "/proc/sysvipc/msg"};
    int file = open(lists[kind], O_RDONLY | O_CLOEXEC), size = 0, count, id, ok = 1;
    while (file >= 0 && (count = read(file, texts + size, TEXTS_MAX - 1 - size)) > 0) size += count;
    if (file >= 0) close(file);
    texts[size] = 0;
    for (char *line = strchr(texts, '\n'); line && sscanf(line, "%*d %d", &id) == 1; line = strchr(line + 1, '\n')) {
        if (kind == MEMORY) ok &= shmctl(id, IPC_RMID, NULL) == 0;
        if (kind == SEMAPHORES) ok &= semctl(id, 0, IPC_RMID) == 0;
        if (kind == QUEUES) ok &= msgctl(id, IPC_RMID, NULL) == 0;
    }
    return ok;
}

/* Remove the previous command's processes, files and IPC objects. Return whether the container can be reused. */
static int reset_container(char **directories) {
    int turns = DEATH_TURNS, ok;
    host_user.removed = 0;
    while (kill(-1, SIGKILL) == 0 && turns--) usleep(DEATH_WAIT_US);     /* spares only PID 1 and this process */
    for (ok = turns >= 0; ok && *directories; directories++)
        ok = empty_directory(open(*directories, O_RDONLY | O_DIRECTORY | O_CLOEXEC)), chmod(*directories, 01777);
    return ok && remove_ipc_objects(MEMORY) && remove_ipc_objects(SEMAPHORES) && remove_ipc_objects(QUEUES);
}

static int act_as(uid_t uid) { return !host_user.uid || setresuid(-1, uid, -1) == 0; }   /* the container's root cannot access the user's files */

/* Overwrite FILE with the next command's settings. `run` reads it, and so does a later `enter`. */
static int write_session_file(int from) {
    int size = 0, count = lseek(host_user.file_fd, 0, SEEK_SET) == 0;
    while (count > 0 && (count = sendfile(host_user.file_fd, from, NULL, FILE_BYTES_MAX)) > 0) size += count;
    return size > 0 && count == 0 && ftruncate(host_user.file_fd, size) == 0;
}

static void execute_request(int *files) {
    sigset_t none;
    char **next = found, *at = texts;
    sigemptyset(&none), sigprocmask(SIG_SETMASK, &none, NULL);
    setsid(), dup2(files[OUTPUT], 1), dup2(files[ERRORS], 2);
    if (files[OPENED] >= 0) dup2(files[OPENED], SOCKET_FD);
    for (int i = 0; i < request.words; i++, at += strlen(at) + 1) *next++ = at;
    *next++ = NULL, environ = next;
    for (int i = 0; i < request.variables; i++, at += strlen(at) + 1) *next++ = at;
    *next = NULL;
    if (chdir(start_directory) < 0) { /* by path, because an earlier command may have deleted or recreated it */ }
    if (host_user.uid) {                                /* call `run` directly, which saves an exec of about 0.5 ms */
        syscall(SYS_close_range, 3, SOCKET_FD - 1, 0), syscall(SYS_close_range, SOCKET_FD + (files[OPENED] >= 0), ~0U, 0);
        _exit(run(host_user.file, NULL));
    }
    execvp(*found, found);
    _exit(LXC_NOT_EXECUTED);
}

/* Receive and run one command, then clean up. Return whether the container can accept another command. */
static int serve_request(int link, int children, char **directories) {
    struct signalfd_siginfo info;
    struct rusage used = {0};
    struct pollfd fds[] = {{children, POLLIN, 0}, {link, POLLIN, 0}};
    int files[FILES_MAX] = {-1, -1, -1, -1}, status = 0, code, next;
    receive_fds(link, files, FILES_MAX, 0);
    if (files[ERRORS] < 0 || recv(link, &request, sizeof request, MSG_WAITALL) != sizeof request) return 0;
    if (request.size <= 0 || request.size > TEXTS_MAX || request.words <= 0 || request.words + request.variables > WORDS_MAX) return 0;
    if (recv(link, texts, request.size, MSG_WAITALL) != request.size || texts[request.size - 1]) return 0;
    if (host_user.uid && !write_session_file(files[SESSION])) return 0;
    pid_t child = fork();
    if (child == 0) execute_request(files);
    for (int i = 0; i < FILES_MAX; i++) if (files[i] >= 0) close(files[i]);
    while (child > 0 && wait4(child, &status, WNOHANG, &used) != child) {
        if (poll(fds, 2, -1) < 0 && errno != EINTR) return 0;
        if (fds[0].revents && read(children, &info, sizeof info) < 0) { /* the signal was already consumed */ }
        if (fds[1].revents) act_as(host_user.uid), kill(-1, SIGKILL), act_as(0), fds[1].fd = -1;    /* the supervisor is gone, so nothing enforces the limits */
    }
    code = WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
    next = act_as(host_user.uid) && reset_container(directories) && act_as(0) && child > 0;     /* clean up first, because the next command follows the reply immediately */
    if (!next) code |= NOT_REUSABLE;
    if (child > 0 && send(link, &(struct reply){code, used.ru_maxrss}, sizeof(struct reply), MSG_NOSIGNAL) < 0) { /* the supervisor was killed too */ }
    return next;
}

static int serve(char **arguments) {
    char **directories = arguments + 2;
    struct pollfd next = {SOCKET_FD, POLLIN, 0};
    sigset_t ended;
    sigemptyset(&ended), sigaddset(&ended, SIGCHLD), sigprocmask(SIG_BLOCK, &ended, NULL);
    int children = signalfd(-1, &ended, SFD_CLOEXEC | SFD_NONBLOCK), reusable = children >= 0;
    fcntl(SOCKET_FD, F_SETFD, FD_CLOEXEC);
    host_user.uid = strtoul(arguments[0], NULL, 10), host_user.file = arguments[1];
    if (host_user.uid) unlink(host_user.file), host_user.file_fd = open(host_user.file, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0400);
    if (!getcwd(start_directory, sizeof start_directory)) return NOT_EXECUTED;
    while (reusable && poll(&next, 1, IDLE_TIMEOUT_MS) > 0) {       /* exit when idle, in case no agent is running to stop the container */
        int link = accept4(SOCKET_FD, NULL, NULL, SOCK_CLOEXEC);
        reusable = link >= 0 && serve_request(link, children, directories);
        close(link);
    }
    return 0;
}

int main(int count, char **arguments) {
    if (count == 3 && !strcmp(arguments[1], "run")) return run(arguments[2], NULL);
    if (count > 3 && !strcmp(arguments[1], "enter")) return run(arguments[2], arguments + 3);
    if (count > 5 && !strcmp(arguments[1], "as")) return run_as(arguments + 2);
    if (count > 6 && !strcmp(arguments[1], "write")) return with_writer(arguments + 2);
    if (count > 3 && !strcmp(arguments[1], "listen")) return listen_at(arguments[2], arguments + 3);
    if (count > 4 && !strcmp(arguments[1], "keep")) return serve(arguments + 2);
    return USAGE;
}
