#include "srun_usage.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include "srun_signals.h"
#include "srun_support.h"

#define USAGE_FORMAT "%lld %lld %lld %lld %lld %lld %lld"

enum { TEXT_BYTES = 4096, DEPTH_MAX = 32 };

static long long larger(long long first, long long second) {
    return first > second ? first : second;
}

void add_usage(struct usage *total, const struct usage *part) {
    total->cpu_ms += part->cpu_ms;
    total->system_ms += part->system_ms;
    total->peaks_kb += part->peaks_kb;
    total->read_bytes = larger(total->read_bytes, part->read_bytes);
    total->written_bytes = larger(total->written_bytes, part->written_bytes);
    if (part->peak_kb > total->peak_kb) {
        total->peak_kb = part->peak_kb;
        total->peak_node = part->peak_node;
    }
}

const char *format_usage(const struct usage *usage) {
    static char text[160];
    snprintf(text, sizeof text, USAGE_FORMAT, usage->cpu_ms, usage->system_ms, usage->peak_kb, usage->peak_node,
             usage->peaks_kb, usage->read_bytes, usage->written_bytes);
    return text;
}

int scan_usage(struct usage *usage) {
    return scanf(USAGE_FORMAT, &usage->cpu_ms, &usage->system_ms, &usage->peak_kb, &usage->peak_node, &usage->peaks_kb,
                 &usage->read_bytes, &usage->written_bytes) == 7;
}

/* Read a process's file in /proc. The text is empty if the process has exited. */
static void read_process_file(pid_t pid, const char *name, char *text) {
    snprintf(text, TEXT_BYTES, "/proc/%d/%s", pid, name);
    int file = open(text, O_RDONLY | O_CLOEXEC);
    text[larger(0, read(file, text, TEXT_BYTES - 1))] = 0;
    close_file(&file);
}

static long long number_after(const char *text, const char *name) {
    const char *at = strstr(text, name);
    return at ? atoll(at + strlen(name)) : 0;
}

static long long milliseconds(struct timeval time) {
    return time.tv_sec * 1000LL + time.tv_usec / 1000;
}

static void add_task(struct usage *total, struct usage *task) {
    task->peaks_kb = task->peak_kb;
    task->peak_node = env_number("FOFOCA_NODE_PLACE", 0);
    add_usage(total, task);
}

pid_t reap_measured(int *status, struct usage *total) {
    char before[TEXT_BYTES], after[TEXT_BYTES];
    struct rusage used;
    /* Only root can read the I/O counters of an exited child, but reaping adds them to those of this process. */
    read_process_file(getpid(), "io", before);
    pid_t pid = wait4(-1, status, WNOHANG, &used);
    if (pid <= 0) {
        return pid;
    }
    read_process_file(getpid(), "io", after);
    struct usage task = {.cpu_ms = milliseconds(used.ru_utime) + milliseconds(used.ru_stime),
                         .system_ms = milliseconds(used.ru_stime),
                         .peak_kb = used.ru_maxrss,
                         .read_bytes =
                             larger(0, number_after(after, "rchar:") - number_after(before, "rchar:") - strlen(before)),
                         .written_bytes = number_after(after, "wchar:") - number_after(before, "wchar:")};
    add_task(total, &task);
    return pid;
}

/* Add the CPU time of a process and of the children that it has reaped. */
static void sample_cpu(pid_t pid, struct usage *usage) {
    char text[TEXT_BYTES];
    long long user, system, children_user, children_system, ticks_per_s = sysconf(_SC_CLK_TCK);
    read_process_file(pid, "stat", text);
    const char *after_name = strrchr(text, ')');
    if (after_name && sscanf(after_name, ") %*s %*s %*s %*s %*s %*s %*s %*s %*s %*s %*s %lld %lld %lld %lld", &user,
                             &system, &children_user, &children_system) == 4) {
        usage->cpu_ms += (user + system + children_user + children_system) * 1000 / ticks_per_s;
        usage->system_ms += (system + children_system) * 1000 / ticks_per_s;
    }
}

static void sample_tree(pid_t pid, int depth, struct usage *task) {
    char text[TEXT_BYTES];
    sample_cpu(pid, task);
    read_process_file(pid, "status", text);
    task->peak_kb = larger(task->peak_kb, number_after(text, "\nVmHWM:"));
    read_process_file(pid, "io", text);
    task->read_bytes += number_after(text, "rchar:");
    task->written_bytes += number_after(text, "wchar:");
    size_t count = 0;
    pid_t *children = depth < DEPTH_MAX ? list_children(pid, &count) : NULL;
    for (size_t index = 0; index < count; index++) {
        sample_tree(children[index], depth + 1, task);
    }
    free(children);
}

void sample_launcher(pid_t launcher, struct usage *total) {
    size_t count = 0;
    pid_t *tasks = list_children(launcher, &count);
    sample_cpu(launcher, total);
    for (size_t index = 0; index < count; index++) {
        struct usage task = {0};
        sample_tree(tasks[index], 0, &task);
        add_task(total, &task);
    }
    free(tasks);
}
