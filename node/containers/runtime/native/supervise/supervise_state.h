/* The state that all parts of the supervisor share: its settings, and the state of the current task. */

#ifndef FOFOCA_SUPERVISE_STATE_H
#define FOFOCA_SUPERVISE_STATE_H

#include <sys/types.h>
#include <time.h>

#include "writer.h"

enum {
    CHECK_MS = 1000,
    CLOCK_STEP_MS = 1000,
    BUSY_WAIT_US = 5000,
    GUEST_BYTES = 1 << 18,
    STATUS_FD = 3,
    LOCK_FD = 4,
    CGROUPS_MAX = 16,
    TEXT_MAX = 512,
    LIMITS_MAX = 32,
    QUOTA_SHARES = 256,
};

enum phase { STARTING, RUNNING, STOPPING, KILLING };

struct stream { /* DIR/stdout holds the head, and DIR/stdout.OFFSET the last two tail segments */
    const char *name;
    int pipe, file, paused; /* paused: more output would evict unread data, so the command must block */
    /* Total bytes; offset of the next segment; offsets of the stored tail segments. */
    long long size, segment_end, tails[2];
    int times; /* the current segment's timestamp file, such as DIR/times.stdout (log_times.py) */
    long long times_left, noted, noted_ms;
};

/* The settings from DIR/orders. */
struct config {
    int lxc;
    long long start_timeout_ms, time_limit_ms, grace_ms, log_bytes, owner, stop_signal, warn_signal, warn_ms, warn_whom,
        writer, native, guest, first, label_fd, terminal, stdin_open, umask;
    char cgroups[CGROUPS_MAX][TEXT_MAX], memory[TEXT_MAX], cpu[TEXT_MAX], join[TEXT_MAX], workdir[TEXT_MAX],
        label[TEXT_MAX];
    long long launcher;                                       /* whether the container's program is `launch run` */
    long long task_bytes, until_ms, lasting_ms, failures_max; /* range workers only */
    long long starts_at_once; /* this line and the next: workers that create a container for each task */
    char placeholder[TEXT_MAX], shape[TEXT_MAX], lxc_lock[TEXT_MAX];
    /* The parent of all container directories; the warm container's name. */
    char containers[TEXT_MAX], within[TEXT_MAX];
    /* For supervise_pids.c. `pid_max` is 0 if the container keeps its usual process IDs.
     * `node_number` is 0 if it needs no low IDs. */
    long long pid_max, node_number;
    char pid_file[TEXT_MAX];
    char write_lease[TEXT_MAX];   /* the file for supervise_write_lease.c, if the task has such a lease */
    long long output_quota_bytes; /* this line and the next: see extend_head in supervise_output.c */
    char output_lock[TEXT_MAX];
    /* For join.c. */
    char steps[TEXT_MAX], library[TEXT_MAX], monitor[TEXT_MAX], home[TEXT_MAX], limits[LIMITS_MAX][TEXT_MAX];
    int cgroup_count, limit_count, group_count;
    gid_t groups[GROUPS_MAX]; /* the owner's groups, primary group first; used by the writer process */
};

extern struct config config;

/* The state of supervise_memory.c. Amounts are in bytes. */
struct memory_samples {
    long long charged, cached, kernel_peak, cpu_ns; /* the counters at the last sample */
    long long most_charged, most_mapped;            /* the highest kernel peak, and the most mapped cache */
    long long base;                                 /* the used memory of a warm container before this task */
    long long peak;                                 /* the task's highest used memory */
    long long interval_ms;
    int is_stale; /* whether memory.stat lagged behind the charged bytes at the last sample */
};

struct task_state {
    enum phase phase;
    pid_t child;
    int ended, status, timer, signals, ready, oom, oom_above, command, rest_tries, link, notes, cleared,
        connection_lost, peak;
    /* Whether a container's command is known to have exited, as opposed to being killed by a signal. */
    int has_exited;
    int node_fault;    /* whether a step has failed that a job's settings cannot cause to fail */
    int launch_failed; /* see launch_report.h */
    long long find_at, find_slowly_at, rest_at, deadline, start_by, check_at, started_at, limit_at, warn_at, stop_at,
        long_running_at, sample_at, ooms, reported_kills, started_unix_ms;
    /* For supervise_write_lease.c: the next check, the start of the present freeze, and the sum of earlier ones. */
    long long write_check_at, paused_at, paused_ms;
    struct memory_samples memory;
    long long largest_process;            /* in a warm container, the task's largest RSS */
    long long reaped_cpu_ns, reaped_peak; /* usage of all reaped children; the fallback without cgroups */
    long long base_ooms, base_kills, base_cpu_ns,
        base_system_ns; /* usage of earlier tasks in the same warm container */
    int command_number; /* see announce_command in join.c */
    int warned, stop_sent, ignores_stop, only_init_left, was_empty, timed_out, lease_expired, shut_down, is_last;
    char error[TEXT_MAX];
    struct stream out, err;
    int output_lost, output_lock;
    char has_share[QUOTA_SHARES];
};

extern struct task_state self;

extern char buffer[16384];

long long now_ms(clockid_t clock);

/* Record an error. Only the first is stored, because later errors are usually its consequences. */
__attribute__((format(printf, 1, 2))) void fail(const char *format, ...);

#endif
