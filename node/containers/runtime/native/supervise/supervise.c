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

#include "supervise.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "launch_report.h"
#include "supervise_calls.h"
#include "supervise_events.h"
#include "supervise_files.h"
#include "supervise_groups.h"
#include "supervise_guest.h"
#include "supervise_inside.h"
#include "supervise_memory.h"
#include "supervise_notices.h"
#include "supervise_output.h"
#include "supervise_pids.h"
#include "supervise_range.h"
#include "supervise_result.h"
#include "supervise_state.h"
#include "supervise_template.h"
#include "supervise_usage.h"
#include "supervise_write_lease.h"

enum { BUSY_RETRIES = 100, SIGNAL_MAX = 64, READER_POLL_MS = 20, FIRST_LEASE_MS = 20000 };

static void execute(char **command, int out, int err, int report, int made) {
    sigset_t none;
    sigemptyset(&none);
    signal(SIGPIPE, SIG_DFL);
    sigprocmask(SIG_SETMASK, &none, NULL);
    prctl(PR_SET_PDEATHSIG, SIGKILL); /* without a supervisor, nothing would enforce the deadlines */
    setsid();
    umask(config.umask); /* the agent's umask would make the command's files readable only by root */
    dup2(out, 1);
    dup2(config.terminal ? out : err, 2);
    /* LXC then allocates a terminal inside the container. */
    if (config.terminal) {
        dup2(out, 0);
        ioctl(0, TIOCSCTTY, 0);
    }
    if (config.lxc) {
        setenv("FOFOCA_REPORT_EXIT", "1", 1);
        pass_result_link();
    }
    if (first_pid) {
        snprintf(buffer, sizeof buffer, "%d", first_pid);
        setenv("FOFOCA_FIRST_PID", buffer, 1);
    }
    if (config.library[0]) {
        set_join_environment(made);
    }
    if ((!config.native || install_filter() == 0) && (!config.workdir[0] || chdir(config.workdir) == 0)) {
        execvp(command[0], command);
    }
    int number = errno;
    if (write(report, &number, sizeof number) < 0) {
        _exit(126);
    }
    _exit(127);
}

void start(char **command) {
    int report[2], made[2], number = 0, out = config.terminal ? open_terminal(&self.out) : open_stream(&self.out),
                            err = open_stream(&self.err);
    if (config.stdin_open) {
        open_input();
    }
    prepare_result();
    if (self.error[0]) {
        return;
    }
    reserve_pids();
    int piped = pipe2(report, O_CLOEXEC) == 0 && pipe2(made, O_CLOEXEC) == 0;
    if (!piped || (self.child = range.active && !config.lxc ? vfork() : fork()) < 0) {
        fail("cannot start a process: %s", strerror(errno));
        return;
    }
    if (self.child == 0) {
        execute(command, out, err, report[1], made[0]);
    }
    close(out);
    close(err);
    close(report[1]);
    close(made[0]);
    if (config.library[0]) {
        make_groups();
        watch_memory();
    }
    if (config.library[0] && !self.error[0] &&
        write(made[1], "", 1) < 0) { /* the child has exited, and is reaped shortly */
    }
    close(made[1]);
    if (read(report[0], &number, sizeof number) > 0) {
        fail("cannot run %s: %s", command[0], strerror(number));
    }
    close(report[0]);
    self.start_by = now_ms(CLOCK_BOOTTIME) + config.start_timeout_ms;
    set_deadline(now_ms(CLOCK_BOOTTIME) + CHECK_MS);
    if (!self.error[0] && !config.lxc) {
        on_started();
    }
}

/* Detach from the terminal, and discard pending keyboard signals, which were meant for the agent. */
static void leave_terminal(void) {
    struct timespec no_wait = {0};
    sigset_t typed;
    setsid();
    sigemptyset(&typed);
    sigaddset(&typed, SIGINT);
    sigaddset(&typed, SIGQUIT);
    while (sigtimedwait(&typed, NULL, &no_wait) > 0) {
    }
}

void prepare(void) {
    sigset_t all;
    sigfillset(&all);
    sigprocmask(SIG_SETMASK, &all, NULL);
    leave_terminal();
    /* An agent started with `&` ignores some. */
    for (int number = 1; number <= SIGNAL_MAX; number++) {
        signal(number, SIG_DFL);
    }
    signal(SIGPIPE, SIG_IGN);
    syscall(SYS_close_range, LOCK_FD + 1, ~0U, 0); /* close descriptors inherited from the agent's libraries */
    fcntl(STATUS_FD, F_SETFD, FD_CLOEXEC);
    fcntl(LOCK_FD, F_SETFD, FD_CLOEXEC);
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    self.signals = signalfd(-1, &all, SFD_CLOEXEC | SFD_NONBLOCK);
    self.timer = timerfd_create(CLOCK_BOOTTIME, TFD_CLOEXEC | TFD_NONBLOCK);
}

static void load_container(void) {
    record_supervisor();
    read_config("orders");
    if (config.launcher && !open_launch_report()) {
        fail("cannot open the launcher's report channel: %s", strerror(errno));
    }
    if (!config.library[0]) {
        watch_memory();
    }
    if (config.guest) {
        reset_counters();
        read_command();
        find_server();
    } else if (config.lxc && (self.ready = open("ready", O_RDONLY | O_NONBLOCK | O_CLOEXEC)) < 0) {
        fail("cannot open the readiness pipe");
    }
}

void join(void) {
    if (config.join[0] && !write_text(config.join, "cgroup.procs", "0")) {
        fail("cannot join %s", config.join);
    }
}

void supervise(void) {
    long long ignored;
    /* Nothing was started. A guest has no child, and it can already be stopping. */
    if (self.child <= 0 && self.phase == STARTING) {
        return;
    }
    while (!self.ended) {
        struct pollfd fds[] = {{self.signals, POLLIN, 0},
                               {self.timer, POLLIN, 0},
                               {self.ready, POLLIN, 0},
                               {self.out.paused ? -1 : self.out.pipe, POLLIN, 0},
                               {self.err.paused ? -1 : self.err.pipe, POLLIN, 0},
                               {self.command, POLLIN, 0},
                               {self.link, POLLIN, 0},
                               {result_link, POLLIN, 0}};
        long long left_ms = self.long_running_at - now_ms(CLOCK_BOOTTIME);
        int wait_ms = self.long_running_at                 ? (left_ms > 0 ? left_ms : 0)
                      : self.out.paused || self.err.paused ? READER_POLL_MS
                                                           : -1;
        if (poll(fds, sizeof fds / sizeof *fds, wait_ms) < 0 && errno != EINTR) {
            kill_all();
        }
        if (fds[2].revents && is_ready()) {
            on_started();
        }
        if (fds[3].revents || self.out.paused) {
            drain(&self.out, 4);
        }
        if (fds[4].revents || self.err.paused) {
            drain(&self.err, 4);
        }
        if (fds[5].revents) {
            on_command_exit();
        }
        if (fds[6].revents) {
            on_guest_exit();
        }
        if (fds[7].revents) {
            on_result_link();
        }
        if (fds[1].revents && read(self.timer, &ignored, sizeof ignored) > 0) {
            on_deadline();
        }
        if (fds[0].revents) {
            on_signal();
        }
        if (wait_ms == 0 && !self.ended) {
            leave_range();
        }
    }
    /* The container may have started and exited between two polls. */
    struct pollfd ready = {self.ready, POLLIN, 0};
    if (self.phase == STARTING && poll(&ready, 1, 0) > 0 && is_ready()) {
        on_started();
    }
}

/* Kill all processes in the container and wait for them to exit. */
static void kill_and_wait(void) {
    if (!config.lxc) {
        while (reap(WNOHANG) >= 0) {
            kill_descendants();
            reap(0);
        }
    }
    for (int turn = 0; config.cgroup_count && count_inside() && turn < BUSY_RETRIES; turn++) {
        signal_inside(SIGKILL);
        usleep(BUSY_WAIT_US);
    }
}

/* Returns the start time by the present wall clock, so that setting the clock does not change the run time. */
static long long start_by_present_clock(void) {
    long long unix_ms = now_ms(CLOCK_REALTIME) - (now_ms(CLOCK_BOOTTIME) - self.started_at);
    int was_set = self.started_unix_ms && llabs(unix_ms - self.started_unix_ms) > CLOCK_STEP_MS;
    return was_set ? unix_ms : self.started_unix_ms;
}

int finish(void) {
    long long cpu_ns = read_cpu_ns(), system_ns = read_system_ns();
    long long started_unix_ms = start_by_present_clock();
    long long ended_unix_ms = now_ms(CLOCK_REALTIME);
    if (cpu_ns >= 0) {
        cpu_ns -= self.base_cpu_ns;
    }
    if (system_ns >= 0) {
        system_ns -= self.base_system_ns;
    }
    long long kills = count_kills(), ooms = count_ooms();
    int own = ooms > 0 && (kills > 0 || self.oom >= 0);
    long long peak = final_peak(own);
    close_notices(kills > 0 ? kills : own ? ooms : 0); /* v1 counters disappear with their cgroup */
    if (!self.cleared) {
        kill_and_wait();
    }
    drain_rest(&self.out);
    drain_rest(&self.err);
    save_steps();
    if (peak < 0) {
        peak = self.reaped_peak;
    }
    if (cpu_ns < 0) {
        cpu_ns = self.reaped_cpu_ns;
    }
    int exit_code = WIFEXITED(self.status) ? WEXITSTATUS(self.status) : 128 + WTERMSIG(self.status);
    if (self.phase == KILLING && config.lxc && (exit_code == 1 || self.only_init_left || WIFSIGNALED(self.status))) {
        /* lxc-execute exits with 1, or dies of SIGPIPE. */
        exit_code = 128 + (self.only_init_left ? config.stop_signal : SIGKILL);
    }
    if (!self.error[0] && !self.started_unix_ms) {
        fail("%s before its command ran", config.lxc ? "lxc-execute exited" : "exited");
    }
    if (!self.error[0] && config.lxc && WIFSIGNALED(self.status) && self.phase != KILLING &&
        !(config.guest && was_container_killed())) {
        if (config.guest) {
            fail("the warm container exited while the task was running");
        } else {
            fail("lxc-execute was killed by signal %d, and the container with it", WTERMSIG(self.status));
        }
        exit_code = -1; /* the exit code is unknown, so the attempt counts as lost, not failed */
    }
    /* The task was interrupted, whatever its exit code. */
    if (self.shut_down) {
        exit_code = -1;
    }
    if (config.launcher) {
        self.launch_failed = take_failed_launch();
    }
    /* After a stop or an out-of-memory kill, a shell's exit code only passes on the signal that its child received. */
    int exited = (config.lxc ? self.has_exited : WIFEXITED(self.status)) && self.phase <= RUNNING && kills <= 0;
    snprintf(buffer, sizeof buffer,
             "exit_code %d\noom_killed %d\nkilled_for_others %d\ntimed_out %d\nlease_expired %d\nmemory_peak_bytes "
             "%lld\ncpu_ns %lld\nsystem_ns %lld\n"
             "started_unix_ms %lld\nended_unix_ms %lld\nstdout_bytes %lld\nstderr_bytes %lld\nexited %d\n"
             "launch_failed %d\nnode_fault %d\noutput_lost %d\nerror %s\n",
             exit_code, own, kills > 0 && !own, self.timed_out, self.lease_expired, peak, cpu_ns, system_ns,
             started_unix_ms, ended_unix_ms, self.out.size, self.err.size, exited, self.launch_failed, self.node_fault,
             self.output_lost, self.error);
    char *result = buffer + strlen(buffer);
    append_result(buffer);
    if (range.active && config.placeholder[0]) {
        remove_container();
    }
    if (range.active) {
        return append_journal(range.has_directory ? "wrote" : "ended", buffer);
    }
    /* Disk space for this file was preallocated, but not for a long result. */
    if (!record(".exit", "exit", buffer) && *result) {
        strcpy(result, "result lost\n");
        record(".exit", "exit", buffer);
    }
    if (config.library[0]) {
        remove_groups();
    }
    return 1;
}

/* The static buffers span megabytes and are mostly unused. With transparent huge pages, the first write to one would
 * take 2 MiB for each container. PR_SET_THP_DISABLE is not used, because the container would inherit it. */
static void avoid_huge_pages(void) {
    extern char __bss_start[], _end[];
    char *first_page = __bss_start - (size_t)__bss_start % sysconf(_SC_PAGESIZE);
    madvise(first_page, _end - first_page, MADV_NOHUGEPAGE); /* fails only if the kernel has no huge pages */
}

int main(int count, char **arguments) {
    avoid_huge_pages();
    if (count == 3 && !strcmp(arguments[1], "--join")) {
        return !write_text(arguments[2], "cgroup.procs", "0");
    }
    if (count == 2 && !strcmp(arguments[1], "--closed")) {
        print_blocked_calls();
        return 0;
    }
    int native = count > 2 && !strcmp(arguments[1], "--native");
    if (native || (count > 2 && !strcmp(arguments[1], "--with"))) {
        for (arguments += 2; *arguments && strchr(*arguments, '='); arguments++) {
            putenv(*arguments);
        }
        /* The loader ignores a missing library, so no cgroup would be joined. */
        const char *library = getenv("LD_PRELOAD");
        int whole = *arguments && (!library || access(library, R_OK) == 0) && (!native || install_filter() == 0);
        if (whole) {
            execvp(*arguments, arguments);
        }
        perror(*arguments ? *arguments : "no command");
        return 126;
    }
    if (count == 6 && !strcmp(arguments[1], "--range")) {
        return run_workers(arguments[2], arguments[3], atoi(arguments[4]), atoi(arguments[5]));
    }
    if (count < 3 || chdir(arguments[strcmp(arguments[1], "--guest") ? 1 : 2]) < 0) {
        return 2;
    }
    prepare();
    load_container();
    if (!self.error[0] && !await_write_lease(now_ms(CLOCK_BOOTTIME) + FIRST_LEASE_MS)) {
        fail("its node could not reach the job's home node and most other hosts");
        self.node_fault = 1;
    }
    if (!self.error[0] && config.guest) {
        join();
        start_guest("", 0);
    } else if (!self.error[0]) {
        start(arguments + 2);
        join();
    }
    if (self.error[0] && self.child > 0) {
        kill_all();
    }
    supervise();
    finish();
    return 0;
}
