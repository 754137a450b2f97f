#include "command_context.h"

#include <fcntl.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { GET_KEYRING_ID = 0, SESSION_KEYRING = -3, IO_PRIORITY_OF_PROCESS = 1 };

static const char *const STATUS_FIELDS[] = {"Uid:", "Gid:", "Groups:", "Cap", "NoNewPrivs:", "Seccomp", NULL};
static const char *const FILES[] = {"cgroup", "attr/current", "loginuid", "sessionid", NULL};
static const char *const LINKS[] = {"root",   "ns/cgroup", "ns/ipc",  "ns/mnt", "ns/net",
                                    "ns/pid", "ns/time",   "ns/user", "ns/uts", NULL};

/* The prefixes of the variables that libraries read only once. */
static const char *const STARTUP_VARIABLES[] = {"LANG", "LC_", "LOCPATH=", "LD_", "TZ", "OPENSSL_", "KRB5", NULL};

/* Tasks without containers have equal contexts, but each one's processes are killed when it exits. */
static const char *const TASK_VARIABLES[] = {
    "FOFOCA_JOB_ID=", "FOFOCA_TASK_INDEX=", "FOFOCA_ATTEMPT=", "SLURM_STEP_ID=", NULL};

static int has_prefix(const char *text, const char *const *prefixes) {
    for (; *prefixes; prefixes++) {
        if (!strncmp(text, *prefixes, strlen(*prefixes))) {
            return 1;
        }
    }
    return 0;
}

int read_text(int directory, const char *path, char *text, size_t capacity) {
    size_t length = 0;
    ssize_t count = -1;
    int file = openat(directory, path, O_RDONLY | O_CLOEXEC);
    if (file >= 0) {
        while ((count = read(file, text + length, capacity - 1 - length)) > 0) {
            length += count;
        }
        close(file);
    }
    text[length] = 0;
    return count == 0 && length < capacity - 1;
}

static void append_line(char *context, const char *line) {
    size_t length = strlen(context);
    snprintf(context + length, CONTEXT_BYTES - length, "%s\n", line);
}

static int describe_process(int process, char *context) {
    static char text[CONTEXT_BYTES];
    struct stat root;
    if (fstatat(process, "root", &root, 0) || !read_text(process, "status", text, sizeof text)) {
        return 0;
    }
    snprintf(context, CONTEXT_BYTES, "%ju %ju\n", (uintmax_t)root.st_dev, (uintmax_t)root.st_ino);
    for (char *line = strtok(text, "\n"); line; line = strtok(NULL, "\n")) {
        if (has_prefix(line, STATUS_FIELDS)) {
            append_line(context, line);
        }
    }
    /* A feature that the kernel lacks results in an empty line. */
    for (const char *const *name = FILES; *name; name++) {
        read_text(process, *name, text, sizeof text);
        append_line(context, text);
    }
    for (const char *const *name = LINKS; *name; name++) {
        ssize_t length = readlinkat(process, *name, text, sizeof text - 1);
        text[length < 0 ? 0 : length] = 0;
        append_line(context, text);
    }
    return strlen(context) < CONTEXT_BYTES - 1;
}

int read_context(pid_t pid, char *context) {
    char path[32];
    snprintf(path, sizeof path, "/proc/%d", (int)pid);
    int process = open(path, O_PATH | O_CLOEXEC);
    if (process < 0) {
        return 0;
    }
    int is_complete = describe_process(process, context);
    close(process);
    return is_complete;
}

/* FNV-1a. */
static uint64_t hash(const void *data, size_t size) {
    const unsigned char *bytes = data;
    uint64_t value = 0xcbf29ce484222325;
    for (size_t index = 0; index < size; index++) {
        value = (value ^ bytes[index]) * 0x100000001b3;
    }
    return value;
}

uint64_t server_key(const char *context, const char *installation) {
    static struct {
        struct rlimit limits[RLIM_NLIMITS];
        cpu_set_t cpus;
        long niceness, policy, io_priority, keyring;
    } inherited;

    for (int kind = 0; kind < RLIM_NLIMITS; kind++) {
        getrlimit(kind, &inherited.limits[kind]);
    }
    sched_getaffinity(0, sizeof inherited.cpus, &inherited.cpus);
    inherited.niceness = getpriority(PRIO_PROCESS, 0);
    /* A filter may kill the process for unusual system calls. */
    if (strstr(context, "\nSeccomp:\t0")) {
        inherited.policy = syscall(SYS_sched_getscheduler, 0);
        inherited.io_priority = syscall(SYS_ioprio_get, IO_PRIORITY_OF_PROCESS, 0);
        inherited.keyring = syscall(SYS_keyctl, GET_KEYRING_ID, SESSION_KEYRING, 0); /* AFS and Kerberos use it */
    }
    uint64_t key = hash(&inherited, sizeof inherited);
    key += hash(context, strlen(context));
    key += hash(installation, strlen(installation));
    for (char **variable = environ; *variable; variable++) {
        if (has_prefix(*variable, STARTUP_VARIABLES) || has_prefix(*variable, TASK_VARIABLES)) {
            key += hash(*variable, strlen(*variable));
        }
    }
    return key;
}
