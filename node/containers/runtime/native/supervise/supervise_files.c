#include "supervise_files.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "supervise_state.h"
#include "writer.h"

int read_text(const char *directory, const char *name, char *text, int size) {
    char path[2 * TEXT_MAX];
    snprintf(path, sizeof path, "%s%s%s", directory, *directory ? "/" : "", name);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    int count = fd < 0 ? -1 : (int)read(fd, text, size - 1);
    if (fd >= 0) {
        close(fd);
    }
    text[count > 0 ? count : 0] = 0;
    return count;
}

int read_status(int pid, char *text, int size) {
    char path[64];
    int length = 0, is_groups = 0;
    snprintf(path, sizeof path, "/proc/%d/status", pid);
    FILE *status = fopen(path, "re");
    while (status && length < size - 1 && fgets(text + length, size - length, status)) {
        char *piece = text + length;
        int was_groups = is_groups || !strncmp(piece, "Groups:", 7);
        is_groups = was_groups && !strchr(piece, '\n');
        length += was_groups ? 0 : (int)strlen(piece);
    }
    if (status) {
        fclose(status);
    }
    text[length] = 0;
    return length;
}

int write_text(const char *directory, const char *name, const char *text) {
    char path[2 * TEXT_MAX];
    snprintf(path, sizeof path, "%s/%s", directory, name);
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    int done = fd >= 0 && write(fd, text, strlen(text)) >= 0;
    if (fd >= 0) {
        close(fd);
    }
    return done;
}

long long read_number(const char *directory, const char *name, const char *key) {
    char text[2048], *at = text;
    if (read_text(directory, name, text, sizeof text) < 0) {
        return -1;
    }
    if (*key && !(at = strstr(text, key))) {
        return -1;
    }
    return strtoll(at + strlen(key), NULL, 10);
}

int record(const char *hidden, const char *name, const char *text) {
    int fd = open(hidden, O_WRONLY | O_CREAT | O_CLOEXEC, 0600), length = strlen(text);
    int whole = fd >= 0 && write(fd, text, length) == length && ftruncate(fd, length) == 0;
    if (fd >= 0) {
        close(fd);
    }
    if (whole && rename(hidden, name) < 0) { /* the agent tolerates a missing file */
    }
    return whole;
}

void record_supervisor(void) {
    char text[256], boot[64] = "";
    read_text("", "/proc/sys/kernel/random/boot_id", boot, sizeof boot);
    snprintf(text, sizeof text, "pid %d\nboot %s", getpid(), boot);
    record(".supervisor", "supervisor", text);
}

static const char *running_text(void) {
    static char text[224];
    snprintf(text, sizeof text,
             "started_unix_ms %lld\nchild %d\nformer_cpu_ns %lld\nmemory_peak_bytes %020lld\noom_kills %010lld\n",
             self.started_unix_ms, self.child, self.base_cpu_ns, self.memory.peak, self.reported_kills);
    return text;
}

void record_running(void) {
    record(".running", "running", running_text());
}

void update_running(void) {
    write_text(".", "running", running_text());
}

static void apply_setting(const char *key, const char *value) {
    static const struct {
        const char *key;
        long long *number;
        char *text;
    } table[] = {
        {"start_timeout_ms", &config.start_timeout_ms, 0},
        {"time_limit_ms", &config.time_limit_ms, 0},
        {"grace_ms", &config.grace_ms, 0},
        {"log_bytes", &config.log_bytes, 0},
        {"output_quota_bytes", &config.output_quota_bytes, 0},
        {"output_lock", 0, config.output_lock},
        {"owner", &config.owner, 0},
        {"stop_signal", &config.stop_signal, 0},
        {"warn_signal", &config.warn_signal, 0},
        {"warn_ms", &config.warn_ms, 0},
        {"warn_whom", &config.warn_whom, 0},
        {"writer", &config.writer, 0},
        {"launcher", &config.launcher, 0},
        {"native", &config.native, 0},
        {"guest", &config.guest, 0},
        {"first", &config.first, 0},
        {"pid_max", &config.pid_max, 0},
        {"node_number", &config.node_number, 0},
        {"pid_file", 0, config.pid_file},
        {"terminal", &config.terminal, 0},
        {"stdin_open", &config.stdin_open, 0},
        {"umask", &config.umask, 0},
        {"steps", 0, config.steps},
        {"label", 0, config.label},
        {"label_fd", &config.label_fd, 0},
        {"memory", 0, config.memory},
        {"cpu", 0, config.cpu},
        {"join", 0, config.join},
        {"workdir", 0, config.workdir},
        {"task_bytes", &config.task_bytes, 0},
        {"until_ms", &config.until_ms, 0},
        {"lasting_ms", &config.lasting_ms, 0},
        {"failures_max", &config.failures_max, 0},
        {"starts_at_once", &config.starts_at_once, 0},
        {"placeholder", 0, config.placeholder},
        {"shape", 0, config.shape},
        {"lxc_lock", 0, config.lxc_lock},
        {"containers", 0, config.containers},
        {"within", 0, config.within},
        {"library", 0, config.library},
        {"monitor", 0, config.monitor},
        {"home", 0, config.home},
        {"write_lease", 0, config.write_lease},
    };

    if (!strcmp(key, "limit") && config.limit_count < LIMITS_MAX) {
        snprintf(config.limits[config.limit_count++], TEXT_MAX, "%s", value);
    }
    if (!strcmp(key, "groups")) {
        config.group_count = parse_groups(value, config.groups);
    }
    if (!strcmp(key, "kind")) {
        config.lxc = !strcmp(value, "lxc");
    }
    if (!strcmp(key, "cgroup") && config.cgroup_count < CGROUPS_MAX) {
        snprintf(config.cgroups[config.cgroup_count++], TEXT_MAX, "%s", value);
    }
    for (size_t i = 0; i < sizeof table / sizeof *table; i++) {
        if (strcmp(key, table[i].key)) {
            continue;
        }
        if (table[i].number) {
            *table[i].number = strtoll(value, NULL, 10);
        } else {
            snprintf(table[i].text, TEXT_MAX, "%s", value);
        }
    }
}

void parse_config(char *text) {
    char *rest = NULL;
    for (char *line = strtok_r(text, "\n", &rest); line; line = strtok_r(NULL, "\n", &rest)) {
        char *space = strchr(line, ' ');
        if (space) {
            *space = 0;
            apply_setting(line, space + 1);
        }
    }
}

void read_config(const char *file) {
    if (read_text("", file, buffer, sizeof buffer) < 0) {
        fail("cannot read the supervisor's settings: %s", strerror(errno));
    }
    parse_config(buffer);
}
