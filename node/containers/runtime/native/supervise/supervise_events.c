#include "supervise_events.h"

#include <signal.h>
#include <stdio.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "supervise_files.h"
#include "supervise_guest.h"
#include "supervise_inside.h"
#include "supervise_memory.h"
#include "supervise_notices.h"
#include "supervise_output.h"
#include "supervise_range.h"
#include "supervise_state.h"
#include "supervise_usage.h"
#include "supervise_write_lease.h"

enum { KILL_RETRY_MS = 300, KILL_TRIES = 10, SIGNAL_RETRY_MS = 10 };

void set_deadline(long long at) {
    struct itimerspec when = {.it_value = {at / 1000, at % 1000 * 1000000}};
    self.deadline = at;
    timerfd_settime(self.timer, TFD_TIMER_ABSTIME, &when, NULL);
}

/* Return the earlier of two deadlines, of which 0 means none. */
static long long earlier(long long first, long long second) {
    return first && (!second || first < second) ? first : second;
}

void kill_all(void) {
    self.is_last = 1;
    if (config.guest && self.phase == KILLING) {
        disconnect();
    } else if (self.phase == STARTING || self.phase == KILLING) {
        kill(self.child, SIGKILL);
    }
    self.phase = KILLING;
    if (config.guest) {
        freeze();
    }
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
    if (self.ignores_stop) {
        send_signal(SIGSTOP, COMMAND);
    }
    return signal_inside(config.stop_signal) > 0;
}

/* Send the stop signal. Retry shortly if the command has not started yet. */
static void send_stop(void) {
    long long soon = now_ms(CLOCK_BOOTTIME) + SIGNAL_RETRY_MS;
    if (!self.stop_sent) {
        self.ignores_stop = ignores_signal(config.stop_signal);
    }
    if (!self.stop_sent) {
        self.stop_sent =
            config.first && !self.ignores_stop ? send_signal(config.stop_signal, COMMAND) : send_stop_to_all();
        thaw(); /* a frozen command could not use its grace period */
    }
    if (self.stop_sent && self.ignores_stop && !signal_payload(0, REST)) {
        self.only_init_left = 1;
        kill_all();
    } else {
        long long at = (self.stop_sent && !self.ignores_stop) || soon > self.stop_at ? self.stop_at : soon;
        set_deadline(earlier(at, self.write_check_at));
    }
}

static void warn(long long now) {
    self.warned = send_signal(config.warn_signal, config.warn_whom);
    self.warn_at = self.warned ? 0 : now + SIGNAL_RETRY_MS;
}

/* The limit counts from the command's start, and 0 means no limit. As in Slurm, the warning is sent only once. */
static void set_time_limit(long long limit_ms) {
    self.limit_at = limit_ms > 0 ? self.started_at + self.paused_ms + limit_ms : 0;
    if (!self.limit_at || !config.warn_signal || self.warned) {
        self.warn_at = 0;
    } else {
        self.warn_at = self.limit_at > config.warn_ms ? self.limit_at - config.warn_ms : 1;
    }
}

/* Return whether LXC is stuck. It waits forever if its init was killed during setup. */
static int is_lxc_stuck(void) {
    char children[64], text[32];
    snprintf(children, sizeof children, "/proc/%d/task/%d/children", self.child, self.child);
    int empty = config.cgroup_count && !count_inside() && read_text("", children, text, sizeof text) > 0;
    int stuck = empty && self.was_empty; /* require two checks: LXC may be slow to notice a normal exit */
    self.was_empty = empty;
    self.check_at = empty ? now_ms(CLOCK_BOOTTIME) + CHECK_MS : 0;
    return stuck;
}

/* Kill the remaining processes after the command exits. LXC's init then exits with the command's exit code. */
static void kill_remaining(long long now) {
    int left = signal_payload(SIGKILL, REST);
    /* No deadline for init alone: the host may be busy. */
    self.find_at = 0;
    self.rest_at = left ? now + KILL_RETRY_MS : 0;
    if (left && ++self.rest_tries > KILL_TRIES) {
        kill_all();
    }
}

/* Open a pidfd for the command. LXC's init may not have forked it yet, or it may already have exited. */
static void find_command(long long now) {
    int there = signal_payload(0, COMMAND) > 0;
    self.command = there ? (int)syscall(SYS_pidfd_open, last_target, 0) : -1;
    self.find_at =
        self.command >= 0 || !count_inside() ? 0 : now + (now < self.find_slowly_at ? SIGNAL_RETRY_MS : CHECK_MS);
    if (there || now < self.find_slowly_at) {
        return;
    }
    int rest = signal_payload(0, REST);
    /* LXC's init is running, but the command has exited. Check again, because it may have been forked just now. */
    if (rest > 0 && rest < count_inside() && !signal_payload(0, COMMAND)) {
        kill_remaining(now);
    }
}

static void schedule_timer(void);

void on_command_exit(void) {
    close(self.command);
    self.command = -1;
    /* During a stop, the other processes keep their grace period. */
    if (self.phase != RUNNING) {
        return;
    }
    kill_remaining(now_ms(CLOCK_BOOTTIME));
    if (self.phase == RUNNING) {
        schedule_timer();
    }
}

static void begin_stop(long long grace_ms) {
    long long at = now_ms(CLOCK_BOOTTIME) + grace_ms;
    if (self.phase == KILLING || self.ended) {
        return;
    }
    if (self.phase == STARTING) {
        fail("stopped before its command ran");
    }
    if (self.phase == RUNNING) {
        write_stop_notice();
    }
    /* A program that shuts down cleanly writes its files, which its successor may already be using. */
    if (self.phase == STARTING || grace_ms <= 0 || !may_write(now_ms(CLOCK_BOOTTIME))) {
        kill_all();
        return;
    }
    end_pause();
    if (self.phase == STOPPING && self.stop_at <= at) {
        return;
    }
    self.phase = STOPPING;
    self.stop_at = at;
    notify_server(GRACE_PERIOD);
    send_stop();
}

static long long lease_deadline(void) {
    return read_number("", "lease", "");
}

/* Set the timer to the earliest pending deadline. Used in the RUNNING phase. */
static void schedule_timer(void) {
    long long lease = lease_deadline(), at = self.write_check_at;
    long long others[] = {self.limit_at, self.check_at, self.warn_at, self.find_at, self.rest_at, self.sample_at};
    for (size_t i = 0; !self.paused_at && i < sizeof others / sizeof *others; i++) {
        at = earlier(at, others[i]);
    }
    set_deadline(lease < 0 ? at : earlier(at, lease ? lease : 1));
}

void on_deadline(void) {
    long long now = now_ms(CLOCK_BOOTTIME), lease = lease_deadline();
    if (!self.deadline || now < self.deadline) {
        return;
    }
    if (self.phase == STARTING && count_ooms() > 0) {
        fail("the memory limit is too small to start the container");
    } else if (self.phase == STARTING && count_kills() > 0) {
        fail("the node ran out of memory while starting the container");
    } else if (self.phase == STARTING && now < self.start_by) {
        set_deadline(now + CHECK_MS);
        return;
    }
    if (self.phase == STARTING) {
        fail("starting the container took longer than %lld ms", config.start_timeout_ms);
    }
    if (self.phase == STOPPING && now < self.stop_at && may_write(now)) {
        send_stop();
        return;
    }
    if (self.phase != RUNNING) {
        kill_all();
        return;
    }
    if (self.write_check_at && now >= self.write_check_at) {
        follow_write_lease(now);
    }
    if (self.paused_at) {
        schedule_timer();
        return;
    }
    if (self.check_at && now >= self.check_at && is_lxc_stuck()) {
        kill_all();
        return;
    }
    self.timed_out = self.limit_at && now >= self.limit_at;
    self.lease_expired = !self.timed_out && lease >= 0 && now >= lease;
    if (self.timed_out || self.lease_expired) {
        begin_stop(config.grace_ms);
    } else { /* the lease was renewed, or another deadline is due */
        if (self.warn_at && now >= self.warn_at) {
            warn(now);
        }
        if (self.sample_at && now >= self.sample_at) {
            sample_memory(now);
        }
        if (self.find_at && now >= self.find_at) {
            find_command(now);
        }
        if (self.rest_at && now >= self.rest_at) {
            kill_remaining(now);
        }
        if (self.phase == RUNNING) {
            schedule_timer();
        }
    }
}

static void on_control_files(void) {
    long long grace_ms = read_number("", "stop", ""), limit_ms = read_number("", "time_limit", "");
    char text[32], notice[2048];
    int number, target, is_strict = 0;
    if (self.phase == RUNNING && read_text("", "signal", text, sizeof text) > 0) {
        if (sscanf(text, "%d %d %d", &number, &target, &is_strict) >= 2) {
            if (is_strict) {
                signal_payload(number, target);
            } else {
                send_signal(number, target);
            }
        }
        unlink("signal"); /* acknowledges the signal to the agent */
    }
    if (read_text("", "notice", notice, sizeof notice) > 0 && unlink("notice") == 0) {
        write_agent_notice(notice);
    }
    /* Unless the agent withdrew it. */
    if (self.phase == RUNNING && limit_ms >= 0 && unlink("time_limit") == 0) {
        set_time_limit(limit_ms);
    }
    if (self.phase == RUNNING) {
        schedule_timer();
    }
    if (grace_ms >= 0) {
        begin_stop(grace_ms);
    }
}

void on_started(void) {
    if (self.ready >= 0) {
        close(self.ready);
        self.ready = -1;
    }
    if (self.phase != STARTING) {
        return;
    }
    self.phase = RUNNING;
    open_notices();
    self.started_unix_ms = now_ms(CLOCK_REALTIME);
    if (!config.guest) {
        self.check_at = now_ms(CLOCK_BOOTTIME) + CHECK_MS;
    }
    /* LXC's init has not forked the command yet. */
    if (config.lxc && !config.guest && !config.first) {
        self.find_at = now_ms(CLOCK_BOOTTIME) + SIGNAL_RETRY_MS;
        self.find_slowly_at = self.find_at + CHECK_MS;
    }
    self.started_at = now_ms(CLOCK_BOOTTIME);
    start_sampling(self.started_at);
    set_time_limit(config.time_limit_ms);
    if (range.active) {
        on_task_started();
        schedule_timer();
        return;
    }
    record_running();
    if (write(STATUS_FD, "started\n", 8) < 0) { /* the agent has exited; its successor reads DIR/running */
    }
    close(STATUS_FD);
    on_control_files();
}

/* Handle SIGTERM as a host shutdown. systemd sends it to all remaining processes, and the agent never sends it. */
static void on_shutdown(void) {
    if (self.phase > RUNNING || self.ended) {
        return;
    }
    fail("its host was shut down");
    self.shut_down = 1;
    begin_stop(config.grace_ms);
}

pid_t reap(int flags) {
    struct rusage used;
    int status;
    pid_t pid = wait4(-1, &status, flags, &used);
    if (pid <= 0) {
        return pid;
    }
    if (pid == self.child) {
        self.ended = 1;
        self.status = status;
    }
    self.reaped_cpu_ns += ((long long)used.ru_utime.tv_sec + used.ru_stime.tv_sec) * 1000000000LL +
                          (used.ru_utime.tv_usec + used.ru_stime.tv_usec) * 1000LL;
    if (used.ru_maxrss * 1024LL > self.reaped_peak) {
        self.reaped_peak = used.ru_maxrss * 1024LL;
    }
    return pid;
}

void on_signal(void) {
    struct signalfd_siginfo info;
    while (read(self.signals, &info, sizeof info) == sizeof info) {
        /* join.c reports that the exit code of lxc-execute is the command's own. */
        if (info.ssi_signo == SIGURG && (pid_t)info.ssi_pid == self.child) {
            self.has_exited = 1;
            continue;
        }
        if (info.ssi_signo == SIGHUP) {
            on_control_files();
        }
        if (info.ssi_signo == SIGUSR1 && config.stdin_open) {
            config.stdin_open = 0;
            close(INPUT_FD);
        }
        if (info.ssi_signo == SIGQUIT) {
            begin_stop(0);
        }
        if (info.ssi_signo == SIGINT) {
            begin_stop(config.grace_ms);
        }
        if (info.ssi_signo == SIGTERM) {
            on_shutdown();
        }
    }
    while (reap(WNOHANG) > 0) {
    }
}
