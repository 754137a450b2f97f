/* The supervisor of one container. It runs the command, stores its output, enforces its deadlines, and records the
 * result.
 *
 *   supervise DIR COMMAND [ARGUMENT...]
 *       Run COMMAND. Writes "started" to fd 3. Fd 4 is DIR/spec, which stays flocked until the supervisor exits.
 *   supervise --guest DIR
 *       Run DIR/command as a guest, that is, inside an existing warm container (supervise_guest.c).
 *   supervise --range DIR CONFIG FIRST COUNT
 *       Start COUNT workers for a range (supervise_range.c). They read their tasks from fd 0. With a template, they
 *       create a container for each task (supervise_template.c).
 *   supervise --join GROUP
 *       Join a cgroup and exit. See `prewarm_cgroup_move` in supervisor.py for the reason.
 *   supervise --native [NAME=VALUE...] COMMAND...
 *       Execute COMMAND with the seccomp filter of supervise_calls.c.
 *   supervise --closed
 *       List the system calls that this filter blocks. It also blocks all 32-bit calls.
 *   supervise --with NAME=VALUE... COMMAND...
 *       Execute COMMAND with additional environment variables.
 *
 * The supervisor keeps running if the agent exits. Deadlines use CLOCK_BOOTTIME, which is not affected by clock
 * changes and includes time in suspend. The program is a single poll loop that uses static buffers and only libc.
 * node/containers/runtime/supervisor.py starts it and documents the files in DIR. */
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
#include <sys/eventfd.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/sendfile.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <termios.h>
#include <time.h>
#include <unistd.h>

enum { STATUS_FD = 3, LOCK_FD = 4, CGROUPS_MAX = 16, DEPTH_MAX = 8, TEXT_MAX = 512, LIST_MAX = CGROUPS_MAX * TEXT_MAX, LIMITS_MAX = 32, GROUPS_MAX = 1024 };
enum { KILL_RETRY_MS = 300, KILL_TRIES = 10, SIGNAL_RETRY_MS = 10, CHECK_MS = 1000, BUSY_RETRIES = 100, BUSY_WAIT_US = 5000,
       FREEZE_TRIES = 100, FREEZE_WAIT_US = 1000, SIGNAL_MAX = 64, STEP_DEPTH_MAX = 64, READER_POLL_MS = 20, WRITER_MS = 10000, PIPE_BYTES_MAX = 1 << 20,
       TIMES_MS = 1000, TIMES_BYTES = 128, GUEST_BYTES = 1 << 18, STEPS_BYTES = 1 << 19, END_TURNS = 1000, TASK_BYTES = 1 << 14, EXIT_BYTES = 1024 };
typedef long long int64;

enum phase { STARTING, RUNNING, STOPPING, KILLING };

struct stream {                       /* DIR/stdout holds the head, and DIR/stdout.OFFSET the last two tail segments */
    const char *name;
    int pipe, file, paused;             /* paused: more output would evict unread data, so the command must block */
    int64 size, segment_end, tails[2]; /* total bytes; offset of the next segment; offsets of the stored tail segments */
    int times;                        /* the current segment's timestamp file, such as DIR/times.stdout (log_times.py) */
    int64 times_left, noted, noted_ms;
};

static struct {                       /* the settings from DIR/orders */
    int lxc;
    int64 start_timeout_ms, time_limit_ms, grace_ms, log_bytes, owner, stop_signal, warn_signal, warn_ms, warn_whom, writer, native, guest, first, label_fd, terminal, stdin_open;
    char cgroups[CGROUPS_MAX][TEXT_MAX], memory[TEXT_MAX], cpu[TEXT_MAX], join[TEXT_MAX], workdir[TEXT_MAX], label[TEXT_MAX];
    int64 task_bytes, until_ms, lasting_ms;        /* range workers only */
    int64 starts_at_once;                          /* this line and the next: workers that create a container for each task */
    char placeholder[TEXT_MAX], shape[TEXT_MAX], lxc_lock[TEXT_MAX];
    char containers[TEXT_MAX], within[TEXT_MAX];   /* the parent of all container directories; the warm container's name */
    char steps[TEXT_MAX], library[TEXT_MAX], monitor[TEXT_MAX], home[TEXT_MAX], limits[LIMITS_MAX][TEXT_MAX];    /* for join.c */
    int cgroup_count, limit_count, group_count;
    gid_t groups[GROUPS_MAX];         /* the owner's groups, primary group first; used by the writer process */
} config = {.start_timeout_ms = 60000, .grace_ms = 10000, .log_bytes = 1 << 20, .owner = -1, .stop_signal = SIGTERM};

static struct {
    enum phase phase;
    pid_t child;
    int ended, status, timer, signals, ready, oom, oom_above, command, rest_tries, link, notes, cleared, connection_lost, peak;
    int64 find_at, find_slowly_at, rest_at, deadline, start_by, check_at, started_at, limit_at, warn_at, stop_at, long_running_at, ooms, started_unix_ms;
    int64 base_memory, base_peak, largest_process; /* in a warm container: its usage and peak before this task, and the task's largest RSS */
    int64 reaped_cpu_ns, reaped_peak;              /* usage of all reaped children; the fallback without cgroups */
    int64 base_ooms, base_kills, base_cpu_ns; /* usage of earlier tasks in the same warm container */
    int command_number;                             /* the command's PID in the container, or 0 if it is the usual one */
    int warned, stop_sent, ignores_stop, only_init_left, was_empty, timed_out, lease_expired, shut_down, is_last;
    char error[TEXT_MAX];
    struct stream out, err;
} self = {.timer = -1, .ready = -1, .oom = -1, .oom_above = -1, .command = -1, .link = -1, .notes = -1, .peak = -1,
    .out = {"stdout", -1, -1, .times = -1}, .err = {"stderr", -1, -1, .times = -1}};

static char buffer[16384];

static int64 now_ms(clockid_t clock) {
    struct timespec t;
    clock_gettime(clock, &t);
    return (int64)t.tv_sec * 1000 + t.tv_nsec / 1000000;
}

/* Record an error. Only the first is stored, because later errors are usually its consequences. */
static void fail(const char *format, ...) {
    va_list arguments;
    if (self.error[0]) return;
    va_start(arguments, format);
    vsnprintf(self.error, sizeof self.error, format, arguments);
    va_end(arguments);
}

static int has_directory(void), finish(void);
static void kill_all(void), on_started(void), start(char **command), supervise(void), prepare(void), join(void), reset_counters(void);

#include "sockets.c"
#include "writer.c"
#include "supervise_files.c"
#include "supervise_output.c"
#include "supervise_inside.c"
#include "supervise_groups.c"
#include "supervise_calls.c"
#include "supervise_guest.c"
#include "supervise_template.c"
#include "supervise_range.c"

/* ---- lifecycle ---- */
static void set_deadline(int64 at) {
    struct itimerspec when = {.it_value = {at / 1000, at % 1000 * 1000000}};
    self.deadline = at;
    timerfd_settime(self.timer, TFD_TIMER_ABSTIME, &when, NULL);
}

static void kill_all(void) {
    self.is_last = 1;
    if (config.guest && self.phase == KILLING) disconnect();
    else if (self.phase == STARTING || self.phase == KILLING) kill(self.child, SIGKILL);
    self.phase = KILLING;
    if (config.guest) freeze();
    signal_inside(SIGKILL);
    set_deadline(now_ms(CLOCK_BOOTTIME) + KILL_RETRY_MS);
}

/* Send the stop signal to every process in the container. Return whether any process received it.
 *
 * A PID 1 that handles the signal is responsible for stopping the other processes. The kernel does not deliver the
 * signal to a PID 1 without a handler. In that case all processes are signalled, as they would be without a
 * container. PID 1 is suspended during their grace period and is killed afterwards. */
static int send_stop_to_all(void) {
    freeze();
    if (self.ignores_stop) send_signal(SIGSTOP, COMMAND);
    return signal_inside(config.stop_signal) > 0;
}

/* Send the stop signal. Retry shortly if the command has not started yet. */
static void send_stop(void) {
    int64 soon = now_ms(CLOCK_BOOTTIME) + SIGNAL_RETRY_MS;
    if (!self.stop_sent) self.ignores_stop = ignores_signal(config.stop_signal);
    if (!self.stop_sent) self.stop_sent = config.first && !self.ignores_stop ? send_signal(config.stop_signal, COMMAND) : send_stop_to_all();
    if (self.stop_sent && self.ignores_stop && !signal_payload(0, REST)) self.only_init_left = 1, kill_all();
    else set_deadline((self.stop_sent && !self.ignores_stop) || soon > self.stop_at ? self.stop_at : soon);
}

static void warn(int64 now) {
    self.warned = send_signal(config.warn_signal, config.warn_whom);
    self.warn_at = self.warned ? 0 : now + SIGNAL_RETRY_MS;
}

/* The limit counts from the command's start, and 0 means no limit. As in Slurm, the warning is sent only once. */
static void set_time_limit(int64 limit_ms) {
    self.limit_at = limit_ms > 0 ? self.started_at + limit_ms : 0;
    if (!self.limit_at || !config.warn_signal || self.warned) self.warn_at = 0;
    else self.warn_at = self.limit_at > config.warn_ms ? self.limit_at - config.warn_ms : 1;
}

/* Return how often the container hit its own memory limit. Cgroup v1 also reports the OOM events of ancestor groups,
 * so these are subtracted. */
static int64 count_ooms(void) {
    int64 more = 0;
    if (self.oom < 0) return self.ooms = config.memory[0] ? read_number(config.memory, "memory.events", "oom ") - self.base_ooms : 0;
    if (read(self.oom, &more, sizeof more) > 0) self.ooms += more;
    if (read(self.oom_above, &more, sizeof more) > 0) self.ooms -= more;
    return self.ooms;
}

/* Return the number of OOM kills, whichever limit caused them. Cgroup v1 counts a kill only in the victim's own
 * group. */
static int64 count_kills(void) {
    char inside[2 * TEXT_MAX];
    if (!config.memory[0]) return 0;
    if (self.oom < 0) return read_number(config.memory, "memory.events", "oom_kill ") - self.base_kills;
    snprintf(inside, sizeof inside, "%s/lxc", config.memory);
    int64 above = read_number(config.memory, "memory.oom_control", "oom_kill "), below = read_number(inside, "memory.oom_control", "oom_kill ");
    return (above > 0 ? above : 0) + (below > 0 ? below : 0) - self.base_kills;
}

/* Return whether LXC is stuck. It waits forever if its init was killed during setup. */
static int is_lxc_stuck(void) {
    char children[64], text[32];
    snprintf(children, sizeof children, "/proc/%d/task/%d/children", self.child, self.child);
    int empty = config.cgroup_count && !count_inside() && read_text("", children, text, sizeof text) > 0;
    int stuck = empty && self.was_empty;             /* require two checks: LXC may be slow to notice a normal exit */
    self.was_empty = empty;
    self.check_at = empty ? now_ms(CLOCK_BOOTTIME) + CHECK_MS : 0;
    return stuck;
}

/* Kill the remaining processes after the command exits. LXC's init then exits with the command's exit code. */
static void kill_remaining(int64 now) {
    int left = signal_payload(SIGKILL, REST);
    self.find_at = 0, self.rest_at = left ? now + KILL_RETRY_MS : 0;  /* no deadline for init alone: the host may be busy */
    if (left && ++self.rest_tries > KILL_TRIES) kill_all();
}

/* Open a pidfd for the command. LXC's init may not have forked it yet, or it may already have exited. */
static void find_command(int64 now) {
    int there = signal_payload(0, COMMAND) > 0;
    self.command = there ? (int)syscall(SYS_pidfd_open, last_target, 0) : -1;
    self.find_at = self.command >= 0 || !count_inside() ? 0 : now + (now < self.find_slowly_at ? SIGNAL_RETRY_MS : CHECK_MS);
    if (there || now < self.find_slowly_at) return;
    int rest = signal_payload(0, REST);
    /* LXC's init is running, but the command has exited. Check again, because it may have been forked just now. */
    if (rest > 0 && rest < count_inside() && !signal_payload(0, COMMAND)) kill_remaining(now);
}

static void schedule_timer(void);

static void on_command_exit(void) {
    close(self.command), self.command = -1;
    if (self.phase != RUNNING) return;             /* during a stop, the other processes keep their grace period */
    kill_remaining(now_ms(CLOCK_BOOTTIME));
    if (self.phase == RUNNING) schedule_timer();
}

/* Open the pipe to the writer process (launch.c), so that notices reach the user's output file. */
static void open_notices(void) {
    char path[64];
    if (!config.label[0] || config.guest) return;
    snprintf(path, sizeof path, "/proc/%d/fd/%lld", self.child, config.label_fd);
    self.notes = open(path, O_WRONLY | O_NONBLOCK | O_CLOEXEC);
}

/* Write a notice to the job's output. Notices use Slurm's wording, because users search for it. */
static void write_notice(const char *text) {
    if (self.notes >= 0 && write(self.notes, text, strlen(text)) < 0) { /* the pipe is full: drop the notice */ }
}

/* Write the final notice and close the pipe. The writer process exits only after all its pipes are closed. */
static void write_oom_notice(int64 kills) {
    char text[2 * TEXT_MAX], job[32];
    snprintf(text, sizeof text, "slurmstepd: error: Detected %lld oom_kill event%s in StepId=%s.batch. "
             "Some of the step tasks have been OOM Killed.\n", kills, kills == 1 ? "" : "s",
             sscanf(config.label, "JOB %31s", job) == 1 ? job : "");
    if (kills > 0) write_notice(text);
    if (self.notes >= 0) close(self.notes), self.notes = -1;
}

static void write_stop_notice(void) {
    char when[32], text[2 * TEXT_MAX];
    time_t now = time(NULL);
    if (!config.label[0]) return;
    strftime(when, sizeof when, "%Y-%m-%dT%H:%M:%S", localtime(&now));
    snprintf(text, sizeof text, "slurmstepd: error: *** %s CANCELLED AT %s%s ***\n", config.label, when,
             self.timed_out ? " DUE TO TIME LIMIT" : "");
    write_notice(text);
}

static void begin_stop(int64 grace_ms) {
    int64 at = now_ms(CLOCK_BOOTTIME) + grace_ms;
    if (self.phase == KILLING || self.ended) return;
    if (self.phase == STARTING) fail("stopped before its command ran");
    if (self.phase == RUNNING) write_stop_notice();
    if (self.phase == STARTING || grace_ms <= 0) { kill_all(); return; }
    if (self.phase == STOPPING && self.stop_at <= at) return;
    self.phase = STOPPING;
    self.stop_at = at;
    send_stop();
}

static int64 lease_deadline(void) { return read_number("", "lease", ""); }

/* Set the timer to the earliest pending deadline. Used in the RUNNING phase. */
static void schedule_timer(void) {
    int64 lease = lease_deadline(), at = self.limit_at;
    if (self.check_at && (!at || self.check_at < at)) at = self.check_at;
    if (self.warn_at && (!at || self.warn_at < at)) at = self.warn_at;
    if (self.find_at && (!at || self.find_at < at)) at = self.find_at;
    if (self.rest_at && (!at || self.rest_at < at)) at = self.rest_at;
    if (lease >= 0 && (!at || lease < at)) at = lease ? lease : 1;
    set_deadline(at);
}

static void on_deadline(void) {
    int64 now = now_ms(CLOCK_BOOTTIME), lease = lease_deadline();
    if (!self.deadline || now < self.deadline) return;
    if (self.phase == STARTING && count_ooms() > 0) fail("the memory limit is too small to start the container");
    else if (self.phase == STARTING && count_kills() > 0) fail("the node ran out of memory while starting the container");
    else if (self.phase == STARTING && now < self.start_by) { set_deadline(now + CHECK_MS); return; }
    if (self.phase == STARTING) fail("starting the container took longer than %lld ms", config.start_timeout_ms);
    if (self.phase == STOPPING && now < self.stop_at) { send_stop(); return; }
    if (self.phase != RUNNING) { kill_all(); return; }
    if (self.check_at && now >= self.check_at && is_lxc_stuck()) { kill_all(); return; }
    self.timed_out = self.limit_at && now >= self.limit_at;
    self.lease_expired = !self.timed_out && lease >= 0 && now >= lease;
    if (self.timed_out || self.lease_expired) begin_stop(config.grace_ms);
    else {                                         /* the lease was renewed, or another deadline is due */
        if (self.warn_at && now >= self.warn_at) warn(now);
        if (self.find_at && now >= self.find_at) find_command(now);
        if (self.rest_at && now >= self.rest_at) kill_remaining(now);
        if (self.phase == RUNNING) schedule_timer();
    }
}

static void on_control_files(void) {
    int64 grace_ms = read_number("", "stop", ""), limit_ms = read_number("", "time_limit", "");
    char text[32];
    int number, target;
    if (self.phase == RUNNING && read_text("", "signal", text, sizeof text) > 0) {
        if (sscanf(text, "%d %d", &number, &target) == 2) send_signal(number, target);
        unlink("signal");                          /* acknowledges the signal to the agent */
    }
    if (self.phase == RUNNING && limit_ms >= 0 && unlink("time_limit") == 0) set_time_limit(limit_ms);    /* unless the agent withdrew it */
    if (self.phase == RUNNING) schedule_timer();
    if (grace_ms >= 0) begin_stop(grace_ms);
}

static void on_started(void) {
    if (self.ready >= 0) close(self.ready), self.ready = -1;
    if (self.phase != STARTING) return;
    self.phase = RUNNING;
    open_notices();
    self.started_unix_ms = now_ms(CLOCK_REALTIME);
    if (!config.guest) self.check_at = now_ms(CLOCK_BOOTTIME) + CHECK_MS;
    if (config.lxc && !config.guest && !config.first)          /* LXC's init has not forked the command yet */
        self.find_at = now_ms(CLOCK_BOOTTIME) + SIGNAL_RETRY_MS, self.find_slowly_at = self.find_at + CHECK_MS;
    self.started_at = now_ms(CLOCK_BOOTTIME);
    set_time_limit(config.time_limit_ms);
    if (range.active) { on_task_started(), schedule_timer(); return; }
    record_running();
    if (write(STATUS_FD, "started\n", 8) < 0) { /* the agent has exited; its successor reads DIR/running */ }
    close(STATUS_FD);
    on_control_files();
}

/* Handle SIGTERM as a host shutdown. systemd sends it to all remaining processes, and the agent never sends it. */
static void on_shutdown(void) {
    if (self.phase > RUNNING || self.ended) return;
    fail("its host was shut down");
    self.shut_down = 1;
    begin_stop(config.grace_ms);
}

static pid_t reap(int flags) {
    struct rusage used;
    int status;
    pid_t pid = wait4(-1, &status, flags, &used);
    if (pid <= 0) return pid;
    if (pid == self.child) self.ended = 1, self.status = status;
    self.reaped_cpu_ns += ((int64)used.ru_utime.tv_sec + used.ru_stime.tv_sec) * 1000000000LL + (used.ru_utime.tv_usec + used.ru_stime.tv_usec) * 1000LL;
    if (used.ru_maxrss * 1024LL > self.reaped_peak) self.reaped_peak = used.ru_maxrss * 1024LL;
    return pid;
}

static void on_signal(void) {
    struct signalfd_siginfo info;
    while (read(self.signals, &info, sizeof info) == sizeof info) {
        if (info.ssi_signo == SIGHUP) on_control_files();
        if (info.ssi_signo == SIGQUIT) begin_stop(0);
        if (info.ssi_signo == SIGINT) begin_stop(config.grace_ms);
        if (info.ssi_signo == SIGTERM) on_shutdown();
    }
    while (reap(WNOHANG) > 0) {}
}

static void execute(char **command, int out, int err, int report, int made) {
    sigset_t none;
    sigemptyset(&none);
    signal(SIGPIPE, SIG_DFL);
    sigprocmask(SIG_SETMASK, &none, NULL);
    prctl(PR_SET_PDEATHSIG, SIGKILL);              /* without a supervisor, nothing would enforce the deadlines */
    setsid();
    umask(022);                                    /* the agent's umask would make the command's files readable only by root */
    dup2(out, 1), dup2(config.terminal ? out : err, 2);
    if (config.terminal) dup2(out, 0), ioctl(0, TIOCSCTTY, 0);     /* LXC then allocates a terminal inside the container */
    if (config.library[0]) set_join_environment(made);
    if ((!config.native || install_filter() == 0) && (!config.workdir[0] || chdir(config.workdir) == 0))
        execvp(command[0], command);
    int number = errno;
    if (write(report, &number, sizeof number) < 0) _exit(126);
    _exit(127);
}

/* Start the command. The cgroups are created while lxc-execute loads its libraries. */
static void start(char **command) {
    int report[2], made[2], number = 0, out = config.terminal ? open_terminal(&self.out) : open_stream(&self.out), err = open_stream(&self.err);
    if (config.stdin_open) open_input();
    if (self.error[0]) return;
    int piped = pipe2(report, O_CLOEXEC) == 0 && pipe2(made, O_CLOEXEC) == 0;
    if (!piped || (self.child = range.active && !config.lxc ? vfork() : fork()) < 0) { fail("cannot start a process: %s", strerror(errno)); return; }
    if (self.child == 0) execute(command, out, err, report[1], made[0]);
    close(out), close(err), close(report[1]), close(made[0]);
    if (config.library[0]) make_groups(), watch_memory();
    if (config.library[0] && !self.error[0] && write(made[1], "", 1) < 0) { /* the child has exited, and is reaped shortly */ }
    close(made[1]);
    if (read(report[0], &number, sizeof number) > 0) fail("cannot run %s: %s", command[0], strerror(number));
    close(report[0]);
    self.start_by = now_ms(CLOCK_BOOTTIME) + config.start_timeout_ms;
    set_deadline(now_ms(CLOCK_BOOTTIME) + CHECK_MS);
    if (!self.error[0] && !config.lxc) on_started();
}

static int64 read_cpu_ns(void) {
    int64 found = read_number(config.cpu, "cpuacct.usage", "");
    return found < 0 && (found = read_number(config.cpu, "cpu.stat", "usage_usec ")) > 0 ? found * 1000 : found;
}

/* Reset the usage counters for the next task in a warm container. Cgroup v2 tracks the peak over the container's
 * lifetime. Since Linux 6.12, the peak can also be reset per file descriptor. */
static void reset_counters(void) {
    char path[2 * TEXT_MAX];
    self.base_cpu_ns = read_cpu_ns(), self.base_ooms = count_ooms(), self.base_kills = count_kills(), self.ooms = 0;
    write_text(config.memory, "memory.max_usage_in_bytes", "0");
    snprintf(path, sizeof path, "%s/memory.peak", config.memory);
    self.peak = open(path, O_RDWR | O_CLOEXEC);
    if (self.peak >= 0 && write(self.peak, "0", 1) < 0) close(self.peak), self.peak = -1;
    self.base_memory = read_number(config.memory, "memory.usage_in_bytes", "");
    if (self.base_memory >= 0) return;
    self.base_memory = read_number(config.memory, "memory.current", "");
    if (self.peak < 0) self.base_peak = read_number(config.memory, "memory.peak", "");
}

/* Return a task's own part of a warm container's peak, without the page cache of earlier tasks. The kernel may have
 * reclaimed that cache for this task, so the task's largest process is the lower bound. */
static int64 own_peak(int64 peak) {
    int64 growth = peak > self.base_peak ? peak - self.base_memory : 0;
    return growth > self.largest_process ? growth : self.largest_process;
}

static int64 read_peak(void) {
    char text[32] = "";
    int count = self.peak < 0 ? 0 : pread(self.peak, text, sizeof text - 1, 0);
    if (self.peak >= 0) close(self.peak), self.peak = -1;
    return count > 0 ? strtoll(text, NULL, 10) : read_number(config.memory, "memory.peak", "");
}

/* Detach from the terminal, and discard pending keyboard signals, which were meant for the agent. */
static void leave_terminal(void) {
    struct timespec no_wait = {0};
    sigset_t typed;
    setsid(), sigemptyset(&typed), sigaddset(&typed, SIGINT), sigaddset(&typed, SIGQUIT);
    while (sigtimedwait(&typed, NULL, &no_wait) > 0) {}
}

static void prepare(void) {
    sigset_t all;
    sigfillset(&all);
    sigprocmask(SIG_SETMASK, &all, NULL);
    leave_terminal();
    for (int number = 1; number <= SIGNAL_MAX; number++) signal(number, SIG_DFL);  /* an agent started with `&` ignores some */
    signal(SIGPIPE, SIG_IGN);
    syscall(SYS_close_range, LOCK_FD + 1, ~0U, 0);  /* close descriptors inherited from the agent's libraries */
    fcntl(STATUS_FD, F_SETFD, FD_CLOEXEC), fcntl(LOCK_FD, F_SETFD, FD_CLOEXEC);
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    self.signals = signalfd(-1, &all, SFD_CLOEXEC | SFD_NONBLOCK);
    self.timer = timerfd_create(CLOCK_BOOTTIME, TFD_CLOEXEC | TFD_NONBLOCK);
}

static void load_container(void) {
    record_supervisor(), read_config("orders");
    if (!config.library[0]) watch_memory();
    if (config.guest) reset_counters(), read_command(), find_server();
    else if (config.lxc && (self.ready = open("ready", O_RDONLY | O_NONBLOCK | O_CLOEXEC)) < 0) fail("cannot open the readiness pipe");
}

/* Move the supervisor to its cgroup. The kernel can block this call, so it overlaps with the command's startup. */
static void join(void) {
    if (config.join[0] && !write_text(config.join, "cgroup.procs", "0")) fail("cannot join %s", config.join);
}

static void supervise(void) {
    int64 ignored;
    while (!self.ended) {
        struct pollfd fds[] = {{self.signals, POLLIN, 0}, {self.timer, POLLIN, 0}, {self.ready, POLLIN, 0},
                               {self.out.paused ? -1 : self.out.pipe, POLLIN, 0}, {self.err.paused ? -1 : self.err.pipe, POLLIN, 0},
                               {self.command, POLLIN, 0}, {self.link, POLLIN, 0}};
        int64 left_ms = self.long_running_at - now_ms(CLOCK_BOOTTIME);
        int wait_ms = self.long_running_at ? (left_ms > 0 ? left_ms : 0) : self.out.paused || self.err.paused ? READER_POLL_MS : -1;
        if (poll(fds, 7, wait_ms) < 0 && errno != EINTR) kill_all();
        if (fds[2].revents && is_ready()) on_started();
        if (fds[3].revents || self.out.paused) drain(&self.out, 4);
        if (fds[4].revents || self.err.paused) drain(&self.err, 4);
        if (fds[5].revents) on_command_exit();
        if (fds[6].revents) on_guest_exit();
        if (fds[1].revents && read(self.timer, &ignored, sizeof ignored) > 0) on_deadline();
        if (fds[0].revents) on_signal();
        if (wait_ms == 0 && !self.ended) leave_range();
    }
    struct pollfd ready = {self.ready, POLLIN, 0};  /* the container may have started and exited between two polls */
    if (self.phase == STARTING && poll(&ready, 1, 0) > 0 && is_ready()) on_started();
}

/* Kill all processes in the container and wait for them to exit. */
static void kill_and_wait(void) {
    if (!config.lxc) while (reap(WNOHANG) >= 0) kill_descendants(), reap(0);
    for (int turn = 0; config.cgroup_count && count_inside() && turn < BUSY_RETRIES; turn++) {
        signal_inside(SIGKILL);
        usleep(BUSY_WAIT_US);
    }
}

/* Clean up and record the result. Return whether the result was recorded. */
static int finish(void) {
    int64 peak = read_peak(), cpu_ns = read_cpu_ns();
    int64 ended_unix_ms = now_ms(CLOCK_REALTIME);
    if (peak < 0) peak = read_number(config.memory, "memory.max_usage_in_bytes", "");
    if (config.guest && peak >= 0 && self.base_memory >= 0) peak = own_peak(peak);
    if (cpu_ns >= 0) cpu_ns -= self.base_cpu_ns;
    int64 kills = count_kills(), ooms = count_ooms();
    int own = ooms > 0 && (kills > 0 || self.oom >= 0);
    write_oom_notice(kills > 0 ? kills : own ? ooms : 0); /* v1 counters disappear with their cgroup */
    if (!self.cleared) kill_and_wait();
    drain_rest(&self.out), drain_rest(&self.err), save_steps();
    if (peak < 0) peak = self.reaped_peak;
    if (cpu_ns < 0) cpu_ns = self.reaped_cpu_ns;
    int exit_code = WIFEXITED(self.status) ? WEXITSTATUS(self.status) : 128 + WTERMSIG(self.status);
    if (self.phase == KILLING && config.lxc && (exit_code == 1 || self.only_init_left || WIFSIGNALED(self.status)))
        exit_code = 128 + (self.only_init_left ? config.stop_signal : SIGKILL);  /* lxc-execute exits with 1, or dies of SIGPIPE */
    if (!self.error[0] && !self.started_unix_ms) fail("%s before its command ran", config.lxc ? "lxc-execute exited" : "exited");
    if (!self.error[0] && config.lxc && WIFSIGNALED(self.status) && self.phase != KILLING && !(config.guest && was_container_killed())) {
        if (config.guest) fail("the warm container exited while the task was running");
        else fail("lxc-execute was killed by signal %d, and the container with it", WTERMSIG(self.status));
        exit_code = -1;                            /* the exit code is unknown, so the attempt counts as lost, not failed */
    }
    if (self.shut_down) exit_code = -1;            /* the task was interrupted, whatever its exit code */
    snprintf(buffer, sizeof buffer, "exit_code %d\noom_killed %d\nkilled_for_others %d\ntimed_out %d\nlease_expired %d\nmemory_peak_bytes %lld\ncpu_ns %lld\n"
             "started_unix_ms %lld\nended_unix_ms %lld\nstdout_bytes %lld\nstderr_bytes %lld\nerror %s\n", exit_code, own,
             kills > 0 && !own, self.timed_out, self.lease_expired, peak, cpu_ns, self.started_unix_ms, ended_unix_ms, self.out.size, self.err.size,
             self.error);
    if (range.active && config.placeholder[0]) remove_container();
    if (range.active) return append_journal(range.has_directory ? "wrote" : "ended", buffer);
    record(".exit", "exit", buffer);               /* disk space for this file was preallocated */
    if (config.library[0]) remove_groups();
    return 1;
}

int main(int count, char **arguments) {
    if (count == 3 && !strcmp(arguments[1], "--join")) return !write_text(arguments[2], "cgroup.procs", "0");
    if (count == 2 && !strcmp(arguments[1], "--closed")) return print_blocked_calls(), 0;
    int native = count > 2 && !strcmp(arguments[1], "--native");
    if (native || (count > 2 && !strcmp(arguments[1], "--with"))) {
        for (arguments += 2; *arguments && strchr(*arguments, '='); arguments++) putenv(*arguments);
        const char *library = getenv("LD_PRELOAD"); /* the loader ignores a missing library, so no cgroup would be joined */
        int whole = *arguments && (!library || access(library, R_OK) == 0) && (!native || install_filter() == 0);
        if (whole) execvp(*arguments, arguments);
        perror(*arguments ? *arguments : "no command");
        return 126;
    }
    if (count == 6 && !strcmp(arguments[1], "--range")) return run_workers(arguments[2], arguments[3], atoi(arguments[4]), atoi(arguments[5]));
    if (count < 3 || chdir(arguments[strcmp(arguments[1], "--guest") ? 1 : 2]) < 0) return 2;
    prepare(), load_container();
    if (!self.error[0] && config.guest) join(), start_guest("", 0);
    else if (!self.error[0]) start(arguments + 2), join();
    if (self.error[0] && self.child > 0) kill_all();
    if (self.child > 0 || self.phase == RUNNING) supervise();
    finish();
    return 0;
}
