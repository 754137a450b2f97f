#include "supervise_steps.h"

#include <dirent.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "step_marks.h"
#include "supervise_files.h"
#include "supervise_state.h"

enum { ANCESTORS_MAX = 64, DESCRIPTORS_MAX = 256 };

/* Return the flags of the mark among a descriptor's locks, or 0. */
static int parse_mark(const char *text) {
    for (const char *at = text; (at = strstr(at, "\nlock:")); at++) {
        unsigned long long offset;
        if (sscanf(at, " lock: %*s POSIX %*s %*s %*s %*s %llu", &offset) == 1 && offset >> MARK_TAG_SHIFT == MARK_TAG) {
            return offset % (1 << MARK_STEP_SHIFT);
        }
    }
    return 0;
}

static unsigned long long status_field(const char *status, const char *name, int base) {
    const char *at = strstr(status, name);
    return at ? strtoull(at + strlen(name), NULL, base) : 0;
}

/* Return the flags of a process's mark, or 0, and store its parent. This reads only /proc, because the job's user
 * controls the step table. */
static int read_mark(int pid, int *parent) {
    char path[64], text[2048];
    *parent = 0;
    if (!read_status(pid, text, sizeof text)) {
        return 0;
    }
    *parent = status_field(text, "\nPPid:", 10);
    unsigned long long handled = status_field(text, "\nSigBlk:", 16) | status_field(text, "\nSigCgt:", 16);
    snprintf(path, sizeof path, "/proc/%d/fdinfo", pid);
    DIR *descriptors = handled >> (REQUEST_SIGNAL - 1) & 1 ? opendir(path) : NULL;
    if (!descriptors) {
        return 0;
    }
    int flags = 0;
    struct dirent *entry;
    for (int count = 0; !flags && count < DESCRIPTORS_MAX && (entry = readdir(descriptors)); count++) {
        if (read_text(path, entry->d_name, text, sizeof text) > 0) {
            flags = parse_mark(text);
        }
    }
    closedir(descriptors);
    return flags;
}

/* Return the mark of a process or of its nearest marked ancestor, or 0. */
static int inherited_mark(int pid) {
    int flags = 0;
    for (int depth = 0; !flags && depth < ANCESTORS_MAX && pid > 1 && pid != getpid(); depth++) {
        flags = read_mark(pid, &pid);
    }
    return flags;
}

static int send_request(int pid, int request) {
    return sigqueue(pid, REQUEST_SIGNAL, (union sigval){.sival_int = request}) == 0;
}

int signal_process(int pid, int number, enum target target) {
    if (target != STEPS && (number == 0 || number == SIGKILL || number == SIGSTOP || number == SIGCONT)) {
        return kill(pid, number) == 0;
    }
    int parent;
    int mark = read_mark(pid, &parent);
    if (target == COMMAND) {
        return mark & MARK_LAUNCHER ? send_request(pid, number) : kill(pid, number) == 0;
    }
    /* Every process of a stopping job gets its grace period, so srun must not forward the signal again. */
    if (self.phase == STOPPING) {
        /* mpirun would signal its ranks again, and kill them after two seconds. It exits when they do. */
        if (!mark && (inherited_mark(parent) & MARK_MPI_LAUNCHER)) {
            return 1;
        }
        return mark ? send_request(pid, REQUEST_JOB_ENDING) : kill(pid, number) == 0;
    }
    if (mark & MARK_LAUNCHER) {
        return send_request(pid, REQUEST_ALL_STEPS + number);
    }
    if (target == STEPS) {
        return mark != 0;
    }
    return mark || inherited_mark(parent) || kill(pid, number) == 0;
}
