#include "supervise_groups.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/stat.h>
#include <unistd.h>

#include "supervise_files.h"
#include "supervise_state.h"

enum { LIST_MAX = CGROUPS_MAX * TEXT_MAX };

int make_group(const char *parent, const char *name, char *path) {
    snprintf(path, 2 * TEXT_MAX, "%s%s%s", parent, *name ? "/" : "", name);
    if (mkdir(path, 0755) == 0 || errno == EEXIST) {
        return 1;
    }
    self.node_fault |= !self.error[0];
    fail("cannot create cgroup %s: %s", path, strerror(errno));
    return 0;
}

/* Apply a limit given as "FILE VALUE". The value is read back to detect limits that the kernel silently changes. */
static void set_limit(char *file) {
    char found[TEXT_MAX], *value = strchr(file, ' '), *name = strrchr(file, '/');
    int length = value ? strlen(value + 1) : 0;
    if (!value || !name) {
        return;
    }
    *value++ = 0;
    int is_written = write_text("", file, value);
    if (!is_written && errno == EBUSY && !strncmp(name, "/memory.", strlen("/memory."))) {
        /* cgroup v1 refuses a limit that is below the current usage. */
        fail("the memory limit is too small to start the container");
    } else if (!is_written) {
        fail("cannot set %s to %s: %s", name + 1, value, strerror(errno));
    } else if (read_text("", file, found, sizeof found) < length || strncmp(found, value, length) ||
               !strchr("\n", found[length])) {
        fail("%s is %s after writing %s", name + 1, found, value);
    }
}

void make_groups(void) {
    char path[2 * TEXT_MAX], parent[2 * TEXT_MAX];
    umask(022); /* the container's root is unprivileged on the host, and must traverse these */
    for (int i = 0; i < config.cgroup_count; i++) {
        if (!make_group(config.cgroups[i], "", path) || !make_group(config.cgroups[i], "payload", parent) ||
            !make_group(parent, "lxc", path)) {
            return;
        }
    }
    if (!make_group(config.home, "", path)) {
        return;
    }
    for (int i = 0; i < config.limit_count; i++) {
        set_limit(config.limits[i]);
    }
}

/* Return an eventfd for the group's OOM events, or -1. Only cgroup v1 needs it, because v2 has counters. */
static int watch_oom(const char *group) {
    char path[2 * TEXT_MAX], text[64];
    snprintf(path, sizeof path, "%s/memory.oom_control", group);
    int control = config.memory[0] ? open(path, O_RDONLY | O_CLOEXEC) : -1, event_fd = -1;
    if (control < 0 || (event_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) < 0) {
        return -1;
    }
    snprintf(text, sizeof text, "%d %d", event_fd, control);
    if (!write_text(group, "cgroup.event_control", text)) {
        fail("cannot watch for memory exhaustion");
    }
    close(control);
    return event_fd;
}

void watch_memory(void) {
    char above[2 * TEXT_MAX];
    snprintf(above, sizeof above, "%s/..", config.memory);
    self.oom_above = watch_oom(above);
    self.oom = watch_oom(config.memory);
}

int remove_groups(void) {
    static const char *names[] = {"payload/lxc", "payload", "monitor", ""};
    char path[2 * TEXT_MAX];
    int gone = 1;
    for (int i = 0; i < config.cgroup_count; i++) {
        for (size_t each = 0; each < sizeof names / sizeof *names; each++) {
            snprintf(path, sizeof path, "%s/%s", config.cgroups[i], names[each]);
            if (rmdir(path) < 0 && errno != ENOENT) {
                gone = 0;
            }
        }
    }
    return gone;
}

/* Return the name of the file for joining a cgroup. Prefer `tasks`, because writing to it avoids a global kernel
 * lock. */
static const char *join_file_name(const char *top) {
    char path[2 * TEXT_MAX];
    snprintf(path, sizeof path, "%s", top);
    char *name = strrchr(path, '/'); /* the group may not exist yet, so check its parent */
    if (name) {
        snprintf(name, path + sizeof path - name, "/tasks");
    }
    return name && access(path, F_OK) == 0 ? "tasks" : "cgroup.procs";
}

void set_join_environment(int made) {
    static char groups[LIST_MAX], monitors[LIST_MAX], top_of_home[TEXT_MAX], number[16];
    int length = 0;
    for (int i = 0; i < config.cgroup_count; i++) {
        const char *top = config.cgroups[i];
        length += snprintf(groups + length, sizeof groups - length, "%s%s/payload/lxc/%s", i ? ":" : "", top,
                           join_file_name(top));
    }
    snprintf(top_of_home, sizeof top_of_home, "%s", config.home);
    *strrchr(top_of_home, '/') = 0;
    snprintf(monitors, sizeof monitors, "%s/%s:%s", config.home, join_file_name(top_of_home), config.monitor);
    snprintf(number, sizeof number, "%d", made);
    fcntl(made, F_SETFD, 0);
    setenv("LD_PRELOAD", config.library, 1);
    setenv("FOFOCA_GROUPS", groups, 1);
    setenv("FOFOCA_MADE", number, 1);
    setenv("FOFOCA_MONITOR", monitors, 1);
    setenv("FOFOCA_READY", "ready", 1);
}

int is_ready(void) {
    char byte;
    if (!config.library[0]) {
        return 1;
    }
    int count = read(self.ready, &byte, 1);
    /* LXC exited during setup. */
    if (!count) {
        close(self.ready);
        self.ready = -1;
    }
    return count > 0;
}
