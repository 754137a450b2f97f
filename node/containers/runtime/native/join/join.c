/* An LD_PRELOAD library for LXC's programs. It makes the container's command PID 1, allows all users in the
 * container to bind low ports and to ping, and moves processes into the cgroups that the supervisor created.
 *
 *   LD_PRELOAD=join.so [FOFOCA_FIRST=1] lxc-execute ...
 *   LD_PRELOAD=join.so FOFOCA_GROUPS=FILE:... FOFOCA_MONITOR=FILE:... FOFOCA_READY=PIPE FOFOCA_MADE=FD lxc-execute ...
 *   LD_PRELOAD=join.so FOFOCA_GROUPS=[FILE:...] [FOFOCA_WORKDIR=PATH] [FOFOCA_OWNER=UID] lxc-attach ...
 *       Also prints a clear error if the command cannot be executed.
 *   LD_PRELOAD=join.so FOFOCA_GROUPS=? lxc-execute
 *       Exits with code 2 if the library can be loaded.
 *
 * lxc-execute starts an init process that forks the command, so the command is not PID 1. Process supervisors such as
 * s6-overlay and systemd refuse to run that way. With FOFOCA_FIRST, `fork` returns 0 in this init without forking.
 * `lxc-start` also needs no init, but it does not report the command's exit code.
 *
 * With FOFOCA_RESULT_LINK, it sends the container's /dev/shm to that socket, for supervise_result.c.
 *
 * With cgroup v1, LXC creates, scans and removes three groups in each of about ten hierarchies, and moves itself
 * twice. For a short-lived container, that costs more than all its other work. The supervisor therefore creates the
 * groups (supervise_groups.c), and this library intercepts four calls:
 *
 *   faccessat   Reports every hierarchy as not writable, so LXC leaves the cgroups alone.
 *   unshare     The container's first process joins its groups before it unshares its first namespace. It writes
 *               to `tasks`, which does not wait for other processes, whereas LXC uses `cgroup.procs`.
 *   setns       A process that enters a container joins the groups in the same way.
 *   clearenv    Setup is complete and the command is about to run, so the supervisor is notified.
 *
 * The library first waits until FD signals that the groups exist. No command can run outside its groups: without
 * this library LXC refuses to start because the groups exist, and with it a first process that has not joined exits
 * before it runs the command. The FILEs are opened while the process is still root on the host. LXC clears the
 * environment for commands, and hooks do not inherit these variables. node/containers/runtime/lxc/cgroup_joiner.py
 * builds and configures the library.
 *
 * LXC 5.0.0 to 6.0.6 make these calls at the same points, and 7.0 does not support cgroup v1. LXC's own setting
 * `lxc.cgroup.use` could replace the faccessat override, but it is read only from /etc/lxc/lxc.conf and would affect
 * every container on the host. */

#include <asm/ioctls.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <termios.h>
#include <unistd.h>

#include "result_file.h"
#include "sockets.h"

enum { GROUPS_MAX = 16, USAGE = 2, NOT_JOINED = 126, NOT_EXECUTABLE = 126, NOT_FOUND = 127 };

/* Defined only in LXC's own programs. */
extern void lxc_container_new(void) __attribute__((weak));

static int groups[GROUPS_MAX], count, joined, is_attach, first, is_set_up, killed_by, ready = -1, result_link = -1;

static pid_t monitor, command_pid;

/* The ID of the container's second process. FOFOCA_FIRST_PID requests another (supervise_pids.h). */
static pid_t first_pid = 2, requested_first_pid;

/* Whether the command has exited by itself with a code above 128, which LXC also uses for signals. LXC's init shares
 * this memory with the monitor. It is NULL unless the supervisor has set FOFOCA_REPORT_EXIT. */
static volatile int *has_high_code;

static const char *workdir, *owner;

/* Open a colon-separated list of files. The list is not modified, because lxc-attach needs it after it re-executes. */
static int open_all(const char *list, int *found) {
    char path[PATH_MAX];
    int opened = 0;
    for (size_t length; *list; list += length + (list[length] == ':')) {
        length = strcspn(list, ":");
        if (length >= sizeof path || opened == GROUPS_MAX) {
            _exit(NOT_JOINED);
        }
        memcpy(path, list, length);
        path[length] = 0;
        if ((found[opened++] = open(path, O_WRONLY | O_CLOEXEC)) < 0) {
            _exit(NOT_JOINED);
        }
    }
    return opened;
}

static int join(const int *found, int number) {
    for (int i = 0; i < number; i++) {
        if (write(found[i], "0", 1) < 0) {
            return -1;
        }
    }
    return 0;
}

/* Opening /dev/stdout checks the permissions of the pipe or terminal behind it. The host's root creates both, and the
 * container has no id for that user, so they are given to the command's user (FOFOCA_OWNER, a host uid). */
static void give_to_owner(int fd) {
    if (owner && fchownat(fd, "", strtoul(owner, NULL, 10), -1, AT_EMPTY_PATH) <
                     0) { /* the descriptor still works, but cannot be reopened */
    }
}

static void give_pipes_to_owner(void) {
    struct stat status;
    for (int fd = 0; fd <= 2; fd++) {
        if (fstat(fd, &status) == 0 && S_ISFIFO(status.st_mode)) {
            give_to_owner(fd);
        }
    }
}

/* lxc-attach would then give them to the user that it switches to. That is root if the launcher switches users later.
 */
int fchown(int fd, uid_t user, gid_t group) {
    return owner && fd >= 0 && fd <= 2 ? 0 : syscall(SYS_fchownat, fd, "", user, group, AT_EMPTY_PATH);
}

/* Declared here, because glibc and musl use different types for the request in <sys/ioctl.h>. */
int ioctl(int fd, unsigned long request, ...);

/* lxc-attach opens a new terminal in the container with TIOCGPTPEER. */
int ioctl(int fd, unsigned long request, ...) {
    va_list arguments;
    va_start(arguments, request);
    int result = syscall(SYS_ioctl, fd, request, va_arg(arguments, void *));
    va_end(arguments);
    if (result >= 0 && request == TIOCGPTPEER) {
        give_to_owner(result);
    }
    return result;
}

/* lxc-attach would discard the input that was typed before it started. */
int tcsetattr(int fd, int when, const struct termios *attributes) {
    static int (*real)(int, int, const struct termios *);
    if (!real) {
        real = (int (*)(int, int, const struct termios *))dlsym(RTLD_NEXT, "tcsetattr");
    }
    return real(fd, is_attach && when == TCSAFLUSH ? TCSADRAIN : when, attributes);
}

__attribute__((constructor)) static void on_load(void) {
    const char *list = getenv("FOFOCA_GROUPS"), *monitor_list = getenv("FOFOCA_MONITOR"),
               *ready_path = getenv("FOFOCA_READY");
    const char *made = getenv("FOFOCA_MADE");
    int monitors[GROUPS_MAX], pipe = made ? atoi(made) : -1;
    char byte;
    if (!lxc_container_new) {
        return;
    }
    if (getenv("FOFOCA_FIRST")) {
        first = 1;
        unsetenv("FOFOCA_FIRST");
    }
    if (getenv("FOFOCA_FIRST_PID")) {
        requested_first_pid = atoi(getenv("FOFOCA_FIRST_PID"));
        unsetenv("FOFOCA_FIRST_PID");
    }
    if (getenv("FOFOCA_REPORT_EXIT")) {
        void *shared = mmap(NULL, sizeof(int), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
        has_high_code = shared == MAP_FAILED ? NULL : shared;
        unsetenv("FOFOCA_REPORT_EXIT");
    }
    if (getenv("FOFOCA_RESULT_LINK")) {
        result_link = atoi(getenv("FOFOCA_RESULT_LINK"));
        fcntl(result_link, F_SETFD, FD_CLOEXEC);
        unsetenv("FOFOCA_RESULT_LINK");
    }
    monitor = getpid();
    if (!list) {
        unsetenv("LD_PRELOAD");
        return;
    }
    if (*list == '?') {
        _exit(USAGE);
    }
    if (made && (read(pipe, &byte, 1) != 1 || close(pipe) < 0)) {
        _exit(NOT_JOINED);
    }
    count = open_all(list, groups);
    int number = monitor_list ? open_all(monitor_list, monitors) : 0;
    if (join(monitors, number) < 0) {
        _exit(NOT_JOINED);
    }
    while (number) {
        close(monitors[--number]);
    }
    is_attach = !ready_path;
    workdir = getenv("FOFOCA_WORKDIR");
    if (is_attach) {
        owner = getenv("FOFOCA_OWNER");
        give_pipes_to_owner();
    }
    /* lxc-attach re-executes itself and needs the variables again. */
    if (is_attach) {
        return;
    }
    if ((ready = open(ready_path, O_WRONLY | O_NONBLOCK | O_CLOEXEC)) < 0) {
        _exit(NOT_JOINED);
    }
    unsetenv("LD_PRELOAD");
    unsetenv("FOFOCA_GROUPS");
    unsetenv("FOFOCA_MONITOR");
    unsetenv("FOFOCA_READY");
    unsetenv("FOFOCA_MADE");
}

/* Excludes LXC's helpers. */
static int is_inside(void) {
    return getpid() != monitor && (ready < 0 || getpid() == 1);
}

static int join_once(void) {
    if (!count || joined || !is_inside()) {
        return 0;
    }
    joined = 1;
    return join(groups, count);
}

int faccessat(int directory, const char *path, int mode, int flags) {
    struct stat status;
    if (mode == F_OK) {
        return fstatat(directory, path, &status, flags & AT_SYMLINK_NOFOLLOW);
    }
    if (!count) {
        return syscall(SYS_faccessat, directory, path, mode);
    }
    errno = EACCES;
    return -1;
}

/* Set a sysctl. Errors are ignored, because the kernel may not have the setting. */
static void set_sysctl(const char *path, const char *value) {
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    if (fd >= 0 && write(fd, value, strlen(value)) < 0) { /* best effort */
    }
    if (fd >= 0) {
        close(fd);
    }
}

static void move_pid_counter(void) {
    int counter = open("/proc/sys/kernel/ns_last_pid", O_WRONLY | O_CLOEXEC);
    if (counter < 0) {
        return;
    }
    if (dprintf(counter, "%d", requested_first_pid - 1) > 0) {
        first_pid = requested_first_pid;
    }
    close(counter);
    requested_first_pid = 0;
}

/* Remove the host's cgroup mounts from a container with the login profile. If they were only covered, they would stay
 * in /proc/self/mountinfo, where the JVM reads the first one. The unmount must not propagate to the host. */
static int detach_host_cgroups(void) {
    if (syscall(SYS_mount, NULL, "/sys", NULL, MS_REC | MS_SLAVE, NULL) < 0) {
        return -1;
    }
    return umount2("/sys/fs/cgroup", MNT_DETACH);
}

/* At its first mount, the container's first process still has its privileges and a writable /proc/sys. On cgroup v2,
 * it may never call `unshare`. */
int mount(const char *source, const char *target, const char *kind, unsigned long flags, const void *options) {
    if (requested_first_pid && getpid() == 1) {
        move_pid_counter();
    }
    if (kind && !strcmp(kind, "fofoca-detach") && getpid() == 1) {
        return detach_host_cgroups();
    }
    return syscall(SYS_mount, source, target, kind, flags, options);
}

int unshare(int flags) {
    int done = join_once() < 0 ? -1 : syscall(SYS_unshare, flags);
    /* /proc/sys becomes read-only later. */
    if (done == 0 && flags & CLONE_NEWNET && getpid() == 1) {
        set_sysctl("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
        set_sysctl("/proc/sys/net/ipv4/ping_group_range", "0 65535");
    }
    return done;
}

int setns(int fd, int kind) {
    return join_once() < 0 ? -1 : syscall(SYS_setns, fd, kind);
}

static void send_result_directory(void) {
    int directory = open(RESULT_DIRECTORY, O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    if (directory >= 0) {
        send_fds(result_link, 1, &directory);
        close(directory);
    }
    close(result_link);
    result_link = -1;
}

int clearenv(void) {
    if (result_link >= 0 && getpid() == 1) {
        send_result_directory();
    }
    if (count && is_inside() && (!joined || (ready >= 0 && write(ready, "", 1) < 0))) {
        _exit(NOT_JOINED);
    }
    environ = NULL;
    is_set_up = 1;
    return 0;
}

/* Put the command's PID into the name of LXC's init, where the supervisor reads it (supervise_inside.c). The command
 * is not the second process if the setup has run a mount hook. The number counts as if `first_pid` were 2. */
static void announce_command(pid_t command) {
    char name[16];
    snprintf(name, sizeof name, "lxc-init.%u", (unsigned)command % 1000000);
    syscall(SYS_prctl, 15 /* PR_SET_NAME */, name, 0, 0, 0);
}

pid_t fork(void) {
    if (first && is_set_up && getpid() == 1) {
        return 0;
    }
    static pid_t (*real)(void);
    if (!real) {
        real = (pid_t (*)(void))dlsym(RTLD_NEXT, "fork");
    }
    pid_t child = real();
    if (is_set_up && getpid() == 1) {
        command_pid = child;
    }
    if (is_set_up && getpid() == 1 && child > first_pid) {
        announce_command(child - first_pid + 2);
    }
    return child;
}

/* Replace LXC's error message for a failed exec, which contains a source location, with a clear one. */
int execvp(const char *name, char *const arguments[]) {
    static int (*real)(const char *, char *const[]);
    if (!real) {
        real = (int (*)(const char *, char *const[]))dlsym(RTLD_NEXT, "execvp");
    }
    if (is_attach && is_set_up && workdir && chdir(workdir) < 0) { /* missing or inaccessible: stay in / */
    }
    int done = real(name, arguments), reason = errno;
    if (!is_attach || !is_set_up) {
        errno = reason;
        return done;
    }
    if (reason == ENOENT && strchr(name, '/') && access(name, F_OK) == 0) {
        dprintf(2, "fofoca: cannot execute %s: its interpreter is not in the container\n", name);
    } else if (reason == ENOENT) {
        dprintf(2, "fofoca: the container has no command %s\n", name);
    } else {
        dprintf(2, "fofoca: cannot execute %s: %s\n", name, strerror(reason));
    }
    _exit(reason == ENOENT ? NOT_FOUND : NOT_EXECUTABLE);
}

/* Record the signal that killed PID 1, because lxc-execute would only exit with code 1. */
pid_t waitpid(pid_t pid, int *status, int how) {
    int child_status = 0, ended = syscall(SYS_wait4, pid, &child_status, how, NULL);
    if (ended > 0 && first && getpid() == monitor) {
        killed_by = WIFSIGNALED(child_status) ? WTERMSIG(child_status) : 0;
    }
    int is_command = first ? getpid() == monitor : ended == command_pid;
    if (ended > 0 && is_command && has_high_code && WIFEXITED(child_status) && WEXITSTATUS(child_status) > 128) {
        *has_high_code = 1;
    }
    if (status && ended > 0) {
        *status = child_status;
    }
    return ended;
}

pid_t wait(int *status) {
    return waitpid(-1, status, 0);
}

__attribute__((destructor)) static void on_exit_of_monitor(void) {
    if (has_high_code && *has_high_code && getpid() == monitor) {
        kill(getppid(), SIGURG); /* see on_signal in supervise_events.c */
    }
    if (killed_by && getpid() == monitor) {
        _exit(128 + killed_by);
    }
}
