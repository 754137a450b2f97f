#include "supervise_inside.h"

#include <dirent.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "supervise_files.h"
#include "supervise_pids.h"
#include "supervise_state.h"
#include "supervise_steps.h"
#include "supervise_write_lease.h"

enum { FREEZE_TRIES = 100, FREEZE_WAIT_US = 1000 };

enum { DEPTH_MAX = 8 };

int last_target;

/* Return whether a process ID in a new container is that of its command. */
static int is_command_pid(int inside) {
    if (config.first) {
        return inside == 1;
    }
    /* The kernel may have refused to move the counter. */
    int usual = self.command_number ? self.command_number : 2;
    return inside == usual || (first_pid && inside == first_pid + usual - 2);
}

static int is_target(int pid, int number, enum target target) {
    char text[2048], *at;
    int outside, inside = 0, deeper, found = 0;
    if (target == STEPS || (target == ALL && !config.guest && (number == 0 || number == SIGKILL))) {
        return 1;
    }
    if (!read_status(pid, text, sizeof text) || !(at = strstr(text, "NSpid:"))) {
        return target == ALL && !config.guest;
    }
    if ((at = strtok(at, "\n"))) {
        found = sscanf(at + 6, "%d %d %d", &outside, &inside, &deeper);
    }
    /* Spare the server and init, which later tasks need. */
    if (config.guest && (pid == config.guest || (found == 2 && inside == 1))) {
        return 0;
    }
    if (config.guest && target != ALL && target != REST) {
        int is_command = (at = strstr(text, "PPid:")) && atoi(at + 5) == config.guest;
        if (is_command || target == COMMAND) {
            return is_command && target == COMMAND;
        }
    }
    /* See join.c. */
    if (!config.first && found == 2 && inside == 1) {
        sscanf(text, "Name:\tlxc-init.%d", &self.command_number);
    }
    /* It has not executed the command yet. */
    if (config.first && inside == 1 && strstr(text, "Name:\tlxc-execute\n")) {
        return 0;
    }
    if (target == COMMAND) {
        return found == 2 && is_command_pid(inside);
    }
    if (target == REST) {
        return found != 2 || inside != 1;
    }
    if (target == STARTED) {
        return inside > 1 && !is_command_pid(inside);
    }
    if (config.first && found == 2 && inside == 1) {
        return 1;
    }
    char *last = strrchr(at, '\t'); /* exclude LXC's init, whose exit would cut the grace period short */
    return found < 2 || !last || atoi(last) != 1;
}

/* Signal the matching processes in a cgroup and its descendants. Return the number of processes signalled. */
static int signal_tree(const char *path, int number, enum target target, int depth) {
    char file[2 * TEXT_MAX];
    int reached = 0;
    snprintf(file, sizeof file, "%s/cgroup.procs", path);
    FILE *list = fopen(file, "re");
    for (int pid; list && fscanf(list, "%d", &pid) == 1;) {
        if (pid > 0 && is_target(pid, number, target)) {
            last_target = pid;
            reached += signal_process(pid, number, target);
        }
    }
    if (list) {
        fclose(list);
    }
    DIR *directory = depth < DEPTH_MAX ? opendir(path) : NULL;
    for (struct dirent *entry; directory && (entry = readdir(directory));) {
        if (entry->d_type != DT_DIR || !strcmp(entry->d_name, ".") || !strcmp(entry->d_name, "..")) {
            continue;
        }
        snprintf(file, sizeof file, "%s/%s", path, entry->d_name);
        reached += signal_tree(file, number, target, depth + 1);
    }
    if (directory) {
        closedir(directory);
    }
    return reached;
}

int signal_payload(int number, enum target target) {
    char payload[TEXT_MAX + 16];
    snprintf(payload, sizeof payload, "%s/payload", config.cgroups[0]);
    return config.cgroup_count ? signal_tree(payload, number, target, 0) : 0;
}

int send_signal(int number, enum target target) {
    if (!config.lxc) {
        return kill(target == COMMAND ? self.child : -self.child, number) == 0;
    }
    int reached = signal_payload(number, target);
    if (reached || target != STEPS) {
        return reached;
    }
    signal_payload(number, STARTED); /* the job has no steps; succeed even if the command has no children */
    return signal_payload(0, COMMAND);
}

int count_inside(void) {
    return signal_payload(0, ALL);
}

void thaw(void) {
    for (int i = 0; i < config.cgroup_count; i++) {
        write_text(config.cgroups[i], "payload/freezer.state", "THAWED");
        write_text(config.cgroups[i], "payload/cgroup.freeze", "0");
    }
}

static int is_frozen(const char *group) {
    char text[32];
    return (read_text(group, "payload/freezer.state", text, sizeof text) > 0 && !strncmp(text, "FROZEN", 6)) ||
           read_number(group, "payload/cgroup.events", "frozen ") == 1;
}

void freeze(void) {
    for (int i = 0; i < config.cgroup_count; i++) {
        const char *group = config.cgroups[i];
        if (!write_text(group, "payload/freezer.state", "FROZEN") && !write_text(group, "payload/cgroup.freeze", "1")) {
            continue;
        }
        for (int turn = 0; !is_frozen(group) && turn < FREEZE_TRIES; turn++) {
            usleep(FREEZE_WAIT_US);
        }
        return;
    }
}

void kill_descendants(void) {
    char path[64], list[4096], *rest = NULL;
    snprintf(path, sizeof path, "/proc/self/task/%d/children", getpid());
    read_text("", path, list, sizeof list);
    /* The last number may be truncated. */
    if ((rest = strrchr(list, ' '))) {
        *rest = 0;
    }
    for (char *word = strtok_r(list, " ", &rest); word; word = strtok_r(NULL, " ", &rest)) {
        if (atoi(word) > 0) {
            kill(atoi(word), SIGKILL);
        }
    }
}

int ignores_signal(int number) {
    char text[2048], *at;
    if (!config.first || !signal_payload(0, COMMAND)) {
        return 0;
    }
    if (!read_status(last_target, text, sizeof text)) {
        return 0;
    }
    unsigned long long handled = 0; /* signals that are caught, ignored or blocked */
    static const char *const sets[] = {"SigBlk:", "SigIgn:", "SigCgt:"};
    for (int i = 0; i < 3; i++) {
        if ((at = strstr(text, sets[i]))) {
            handled |= strtoull(at + 7, NULL, 16);
        }
    }
    return !(handled >> (number - 1) & 1);
}

int signal_inside(int number) {
    int killed = 0, reached = 0;
    if (!config.lxc && self.child > 0 && !self.ended) {
        reached = kill(-self.child, number) == 0;
    }
    if (!config.lxc && number == SIGKILL) {
        kill_descendants();
    }
    for (int i = 0; number == SIGKILL && !config.guest && i < config.cgroup_count; i++) {
        killed |= write_text(config.cgroups[i], "payload/cgroup.kill", "1");
    }
    if (!killed) {
        reached += signal_payload(number, ALL);
    }
    if (number == SIGKILL) {
        end_pause();
    }
    thaw(); /* thaw last, so that no new child misses the signal */
    return reached;
}
