/* The `srun` command inside a job. It starts a step's tasks on this node and maintains the job's step table.
 *
 *   srun [OPTION...] COMMAND...
 *       Run a simple single-node step. All other steps are delegated to fofoca-slurm in the same directory.
 *   srun --part
 *       Run this node's tasks of a step that was started elsewhere. Reads directives, then task input, from stdin.
 *   srun --rank [DIRECTIVE...] -- COMMAND...
 *       Run one task under an MPI launcher, with the rank that the launcher assigned.
 *   srun --claim OVERLAPS NODES TASKS CPUS GPUS NAME [NODE...]
 *       Reserve resources for a step. Prints "ID GPUS NODE...", then reads the step's result from stdin.
 *   srun --signal STEP NUMBER
 *       Send a signal to a running step.
 *   srun --hold
 *       The main process of an interactive allocation. Waits until the controller exits.
 *   srun --keep
 *       The allocation's controller. Reads the allocation's exit code from stdin.
 *
 * This program runs as the job's user, so it guards only against mistakes and is not a security boundary. As in
 * Slurm, steps wait for free cores on the job's nodes. They coordinate through the file STEPS, which
 * node/containers/runtime/steps.py reads for sacct. One lock protects the table. A second lock selects the next step, so only
 * one waiting step polls, even if thousands wait. If an srun process dies, its resources become free. */
#define _GNU_SOURCE
#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <getopt.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#ifndef STEPS
#define STEPS "/run/job/steps"
#endif
#ifndef CPU_DIRECTORY
#define CPU_DIRECTORY "/sys/devices/system/cpu"
#endif
#define FULL_SRUN "fofoca-slurm"
#define LAUNCHER_VARIABLE "FOFOCA_MPI_LAUNCHER"           /* set for the launcher of `srun --mpi`, whose daemons belong to that step */
enum { STEPS_MAX = 1024, NODES_MAX = 1024, TASKS_MAX = 4096, POLL_MS = 5, REPORT_DELAY_MS = 300, CONTROLLER_TIMEOUT_S = 90, PATH_LENGTH = 4096, DIRECTIVE_BYTES_MAX = 32 << 20 };
enum { LIST, NEXT, CONTROLLER, STEP };                 /* lock offsets: the table, the next step, the controller, and one per step */

/* ---- the step table ---- */

struct step {                                      /* node/containers/runtime/steps.py depends on this layout */
    uint32_t id, srun_pid, tasks, cpus;                /* srun_pid is 0 after the step finishes; cpus is per node */
    int32_t code, node_count;
    int64_t started_ms, ended_ms, cpu_ms, peak_kb;
    char name[56];
    uint64_t gpus;                                 /* a bit mask of the GPUs that the step reserves on each of its nodes */
    unsigned char nodes[NODES_MAX / 8];
};

struct list {
    uint32_t next, has_code, code, unused;             /* the next step ID; whether an allocation has an exit code, and that code */
    struct step steps[STEPS_MAX];
};

static struct list *list;
static int list_file = -1;

static int64_t now_ms(void) {
    struct timespec t;
    clock_gettime(CLOCK_REALTIME, &t);
    return (int64_t)t.tv_sec * 1000 + t.tv_nsec / 1000000;
}

static void print_message(const char *format, ...) {
    char text[1024] = "srun: ";
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text + 6, sizeof text - 8, format, arguments);
    va_end(arguments);
    strcat(text, "\n");
    if (write(2, text, strlen(text)) < 0) { /* stderr is closed */ }
}

static void fail(const char *what) {
    print_message("error: %s: %s", what, strerror(errno));
    _exit(1);
}

static int env_number(const char *name, int otherwise) {
    const char *text = getenv(name);
    return text && atoi(text) > 0 ? atoi(text) : otherwise;
}

/* Map the step table. Without it, steps have no unique IDs and do not wait for resources. */
static void open_list(void) {
    list_file = open(STEPS, O_RDWR | O_CLOEXEC);
    if (list_file < 0 || ftruncate(list_file, sizeof *list) < 0) return;
    list = mmap(NULL, sizeof *list, PROT_READ | PROT_WRITE, MAP_SHARED, list_file, 0);
    if (list == MAP_FAILED) list = NULL;
}

/* Acquire or release a lock. The kernel releases it when the process exits for any reason. */
static void lock(int which, int kind) {
    struct flock range = {.l_type = kind, .l_whence = SEEK_SET, .l_start = which, .l_len = 1};
    while (fcntl(list_file, F_OFD_SETLKW, &range) < 0 && errno == EINTR) {}
}

/* Return whether another process holds the lock. */
static int is_locked(int which) {
    struct flock range = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = which, .l_len = 1};
    return fcntl(list_file, F_OFD_GETLK, &range) == 0 && range.l_type != F_UNLCK;
}

/* Return the job's node count. SLURM_JOB_NUM_NODES is not used, because inside a step it may be the step's count. */
static int count_nodes(void) {
    int count = 1;
    for (const char *at = getenv("FOFOCA_NODES"); at && *at; at++) count += *at == ',';
    return count < NODES_MAX ? count : NODES_MAX;
}

/* Fill in each node's CPU count from SLURM_JOB_CPUS_PER_NODE, such as "4(x3),2". */
static void count_cpus(int *cpus, int nodes) {
    const char *text = getenv("SLURM_JOB_CPUS_PER_NODE");
    char *next = (char *)(text ? text : "1");
    for (int node = 0, count = 1; node < nodes;) {
        int times = nodes;
        if (*next) count = strtol(next, &next, 10), times = 1;
        if (!strncmp(next, "(x", 2)) times = strtol(next + 2, &next, 10), next += *next == ')';
        next = *next == ',' ? next + 1 : (char *)"";
        for (int each = 0; node < nodes && each < times; each++) cpus[node++] = count > 0 ? count : 1;
    }
}

static int is_on(const struct step *step, int node) { return step->nodes[node / 8] >> node % 8 & 1; }

static uint64_t first_gpus(uint64_t of, int count) { return count > 0 && of ? (of & -of) | first_gpus(of & (of - 1), count - 1) : 0; }

/* Select `count` nodes with enough free resources, store them in `nodes`, and return whether enough were found. If
 * `wanted` is set, only those nodes are considered. `gpus` is narrowed to the GPUs that are free on all selected
 * nodes. */
static int choose_nodes(int *nodes, int count, int cpus, const int *wanted, int all, int gpu_count, uint64_t *gpus) {
    int capacity[NODES_MAX], used[NODES_MAX] = {0}, found = 0;
    uint64_t taken[NODES_MAX] = {0};
    count_cpus(capacity, all);
    for (int each = 0; each < STEPS_MAX; each++) {
        struct step *step = &list->steps[each];
        if (step->srun_pid && !is_locked(STEP + each)) step->srun_pid = 0, step->code = 137, step->ended_ms = now_ms();
        for (int node = 0; step->srun_pid && node < all; node++)
            if (is_on(step, node)) used[node] += step->cpus, taken[node] |= step->gpus;
    }
    for (int each = 0; found < count && each < (wanted ? count : all); each++) {
        int node = wanted ? wanted[each] : each, need = cpus < capacity[node] ? cpus : capacity[node];  /* an oversized step needs an idle node */
        if (capacity[node] - used[node] < need || __builtin_popcountll(*gpus & ~taken[node]) < gpu_count) continue;
        nodes[found++] = node, *gpus &= ~taken[node];
    }
    return found == count;
}

static struct step *claim(int *nodes, int count, int tasks, int cpus, const int *wanted, int overlaps, const char *name, int gpu_count) {
    int all = count_nodes(), slot = 0;
    uint64_t gpus;
    static struct step unlisted;
    for (int each = 0; overlaps && each < count; each++) nodes[each] = wanted ? wanted[each] : each;
    if (overlaps && getenv(LAUNCHER_VARIABLE)) return unlisted.id = env_number("SLURM_STEP_ID", 0), &unlisted;
    if (!overlaps) lock(NEXT, F_WRLCK);
    for (;; usleep(POLL_MS * 1000)) {
        lock(LIST, F_WRLCK), gpus = first_gpus(~0ULL, env_number("SLURM_GPUS_ON_NODE", 0));
        if (overlaps || choose_nodes(nodes, count, cpus, wanted, all, gpu_count, &gpus)) break;
        lock(LIST, F_UNLCK);
    }
    for (int each = 1; each < STEPS_MAX; each++) {      /* reuse the slot of the step that finished first */
        struct step *step = &list->steps[each], *best = &list->steps[slot];
        if (!step->srun_pid && (best->srun_pid || step->ended_ms < best->ended_ms)) slot = each;
    }
    struct step *step = &list->steps[slot];
    *step = (struct step){.id = list->next++, .srun_pid = getpid(), .tasks = tasks, .cpus = overlaps ? 0 : cpus, .node_count = count, .started_ms = now_ms(),
        .gpus = overlaps ? 0 : first_gpus(gpus, gpu_count)};
    snprintf(step->name, sizeof step->name, "%s", name);
    for (int each = 0; each < count; each++) step->nodes[nodes[each] / 8] |= 1 << nodes[each] % 8;
    lock(STEP + slot, F_WRLCK), lock(LIST, F_UNLCK);
    if (!overlaps) lock(NEXT, F_UNLCK);
    return step;
}

static void end_step(struct step *step, int code, int64_t cpu_ms, int64_t peak_kb) {
    if (!step) return;
    lock(LIST, F_WRLCK);
    step->code = code, step->cpu_ms = cpu_ms, step->peak_kb = peak_kb, step->ended_ms = now_ms(), step->srun_pid = 0;
    lock(LIST, F_UNLCK);
}

/* Remove a step from the table, as if it had never been claimed. */
static void cancel_claim(struct step *step) {
    lock(LIST, F_WRLCK);
    if (list->next == step->id + 1) list->next--;
    memset(step, 0, sizeof *step);
    lock(LIST, F_UNLCK);
}

/* ---- the tasks of this node ---- */

struct task { pid_t pid; int rank, ended, unreported, status, fds[2], to[2], input, begun[2]; };       /* fds: output pipes for --label */

static struct {
    int step, node, tasks, local, label, quiet, kill_on_bad_exit, wait_s, limit_s, first_end, killed, is_part, append, first_local;
    const char *directory, *input, *output, *errors, *node_name;
    char *limits;                                    /* the soft resource limits of the srun that started the step */
    char **command;
    struct task *here;
    int signals;
    int64_t report_at_ms;                            /* when to report failed tasks; 0 if there are none */
} self = {.input = "all", .output = "all", .errors = ""};

#include "srun_binding.c"
#include "ulimits.c"

static void set_number(const char *name, int value) {
    char text[16];
    snprintf(text, sizeof text, "%d", value);
    setenv(name, text, 1);
}

/* Expand a file name pattern as described in srun(1). Numeric fields accept a width. */
static void expand(char *path, const char *pattern, struct task *task) {
    char *end = path + PATH_LENGTH - 64, word[64];
    const char *job = getenv("SLURM_JOB_ID"), *array = getenv("SLURM_ARRAY_JOB_ID"), *index = getenv("SLURM_ARRAY_TASK_ID");
    for (; *pattern && path < end; pattern++) {
        if (*pattern != '%') { *path++ = *pattern; continue; }
        int width = strtol(pattern + 1, (char **)&pattern, 10), number = -1;
        const char *text = "";
        switch (*pattern) {
            case 't': number = task->rank; break;
            case 'n': number = self.node; break;
            case 's': number = self.step; break;
            case 'N': text = self.node_name; break;
            case 'j': text = job; break;
            case 'A': text = array ? array : job; break;
            case 'a': text = index ? index : "4294967294"; break;
            case 'u': text = getenv("USER"); break;
            case 'x': text = getenv("SLURM_JOB_NAME"); break;
            case 'J': snprintf(word, sizeof word, "%s.%d", job ? job : "0", self.step), text = word; break;
            case '%': text = "%"; break;
            case 0: pattern--; text = "%"; break;
        }
        if (number >= 0) snprintf(word, sizeof word, "%0*d", width > 10 ? 10 : width, number), text = word;
        path += snprintf(path, 60, "%s", text ? text : "");
    }
    *path = 0;
}

static int is_rank(const char *text, int *rank) {
    char *end;
    *rank = strtol(text, &end, 10);
    return *text && !*end;
}

/* Return the descriptor for a task's output: srun's own stream, /dev/null or a file. Tasks share a file of the same
 * name. */
static int open_output(struct task *task, const char *pattern, int own) {
    static char names[2 * TASKS_MAX][64];          /* the last 63 bytes of each path, so that a file is truncated only once */
    static int files[2 * TASKS_MAX], count;
    char path[PATH_LENGTH];
    int rank, flags = O_WRONLY | O_CREAT | O_CLOEXEC | O_APPEND;
    if (!strcmp(pattern, "all")) return own;
    if (is_rank(pattern, &rank)) return rank == task->rank ? own : open("/dev/null", O_WRONLY | O_CLOEXEC);
    if (!strcmp(pattern, "none")) return open("/dev/null", O_WRONLY | O_CLOEXEC);
    expand(path, pattern, task);
    const char *tail = strlen(path) < 64 ? path : path + strlen(path) - 63;
    for (int each = 0; each < count; each++) if (!strcmp(names[each], tail)) return files[each];
    int fd = open(path, flags | (self.append ? 0 : O_TRUNC), 0666);
    if (fd < 0) fail(path);
    strcpy(names[count], tail), files[count++] = fd;
    return fd;
}

/* Return the descriptor for a task's input, or -1 if srun must copy its stdin to several tasks through pipes. */
static int open_input(struct task *task) {
    char path[PATH_LENGTH];
    int rank, alone = self.tasks == 1;
    if (!strcmp(self.input, "all")) return alone ? 0 : -1;
    if (is_rank(self.input, &rank)) return rank == task->rank ? 0 : open("/dev/null", O_RDONLY | O_CLOEXEC);
    if (!strcmp(self.input, "none")) return open("/dev/null", O_RDONLY | O_CLOEXEC);
    expand(path, self.input, task);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) fail(path);
    return fd;
}

/* Execute the command. On failure, print Slurm's error message and return Slurm's exit code. */
static int exec_command(void) {
    char directory[PATH_LENGTH];
    execvp(self.command[0], self.command);
    int error = errno, is_below = *self.command[0] == '.' && getcwd(directory, sizeof directory);
    dprintf(2, "slurmstepd: error: execve(): %s%s%s: %s\n", is_below ? directory : "", is_below ? "/" : "", self.command[0], strerror(error));
    return error == ENOENT ? 2 : 13;
}

static void start(struct task *task, int local) {
    int pipes[3][2] = {{-1, -1}, {-1, -1}, {-1, -1}}, input = open_input(task);
    const char *errors = *self.errors ? self.errors : self.output;
    int both = strcmp(self.output, "all") && !*self.errors;
    task->to[0] = open_output(task, self.output, 1);
    task->to[1] = both ? task->to[0] : open_output(task, errors, 2);
    if (input < 0 && pipe2(pipes[0], O_CLOEXEC) < 0) fail("cannot create a pipe");
    for (int each = 1; self.label && each < 3; each++) if (pipe2(pipes[each], O_CLOEXEC) < 0) fail("cannot create a pipe");
    task->input = pipes[0][1], task->fds[0] = pipes[1][0], task->fds[1] = pipes[2][0];
    if ((task->pid = fork()) < 0) fail("cannot start a task");
    if (task->pid) {
        for (int each = 0; each < 3; each++) if (pipes[each][each ? 1 : 0] >= 0) close(pipes[each][each ? 1 : 0]);
        return;
    }
    sigset_t none;
    sigemptyset(&none), sigprocmask(SIG_SETMASK, &none, NULL), signal(SIGPIPE, SIG_DFL);
    prctl(PR_SET_PDEATHSIG, SIGKILL);              /* a task must not outlive its srun */
    setsid();                                      /* a signal to the process group then reaches the task's children */
    set_number("SLURM_PROCID", task->rank), set_number("SLURM_LOCALID", local), set_number("SLURM_TASK_PID", getpid());
    dup2(input < 0 ? pipes[0][0] : input, 0);
    dup2(self.label ? pipes[1][1] : task->to[0], 1), dup2(self.label ? pipes[2][1] : task->to[1], 2);
    if (self.directory && chdir(self.directory) < 0) print_message("error: cannot change to %s: %s; going to /tmp instead", self.directory, strerror(errno));
    bind_task(task->rank, local);
    if (self.limits) set_soft_limits(self.limits);
    _exit(exec_command());
}

static void signal_tasks(int number) {
    for (int each = 0; each < self.local; each++) {
        pid_t pid = self.here[each].ended ? 0 : self.here[each].pid;
        if (pid > 0 && kill(-pid, number) < 0) kill(pid, number);  /* the task has not called setsid() yet */
    }
}

/* Send SIGTERM to the tasks, and SIGKILL two seconds later. */
static void terminate(void) {
    if (self.killed++) return;
    signal_tasks(SIGTERM), signal_tasks(SIGCONT), alarm(2);
}

static void write_all(int fd, const char *data, ssize_t count) {
    while (count > 0) {
        ssize_t done = write(fd, data, count);
        if (done < 0 && errno == EINTR) continue;
        if (done <= 0) return;
        data += done, count -= done;
    }
}

/* Copy a task's output, and prefix each line with the rank: "3: text". */
static void copy_labelled(struct task *task, int which) {
    static char text[1 << 16], line[(1 << 16) + 32];
    char label[24];
    ssize_t count = read(task->fds[which], text, sizeof text);
    if (count < 0 && errno == EINTR) return;
    if (count <= 0) { close(task->fds[which]), task->fds[which] = -1; return; }
    int digits = snprintf(NULL, 0, "%d", self.tasks - 1), width = snprintf(label, sizeof label, "%*d: ", digits, task->rank);
    for (char *at = text, *end; at < text + count; at = end) {
        end = memchr(at, '\n', text + count - at), end = end ? end + 1 : text + count;
        int before = task->begun[which] ? 0 : width;
        memcpy(line, label, before), memcpy(line + before, at, end - at);
        write_all(task->to[which], line, before + (end - at));
        task->begun[which] = end[-1] != '\n';
    }
}

static void copy_input(void) {
    static char text[1 << 16];
    ssize_t count = read(0, text, sizeof text);
    if (count < 0 && errno == EINTR) return;
    for (int each = 0; each < self.local; each++) {
        struct task *task = &self.here[each];
        if (task->input < 0) continue;
        if (count > 0) write_all(task->input, text, count);
        else close(task->input), task->input = -1;
    }
}

/* Print one line for all tasks with the same exit status as `first`, such as "tasks 0-3,7". */
static void report_same_status(struct task *first) {
    char ranks[512];
    int length = 0, count = 0, status = first->status;
    for (struct task *task = first, *end = self.here + self.local; task < end && length < (int)sizeof ranks - 32; task++) {
        if (!task->unreported || task->status != status) continue;
        int from = task->rank;
        for (task->unreported = 0; task + 1 < end && task[1].unreported && task[1].status == status && task[1].rank == task->rank + 1;) (++task)->unreported = 0;
        length += sprintf(ranks + length, task->rank > from ? ",%d-%d" : ",%d", from, task->rank), count += task->rank - from + 1;
    }
    const char *tasks = count > 1 ? "tasks" : "task";
    if (WIFSIGNALED(status)) print_message("error: %s: %s %s: %s", self.node_name, tasks, ranks + 1, strsignal(WTERMSIG(status)));
    else print_message("error: %s: %s %s: Exited with exit code %d", self.node_name, tasks, ranks + 1, WEXITSTATUS(status));
}

static void report_failures(void) {
    for (int each = 0; each < self.local; each++) if (self.here[each].unreported) report_same_status(&self.here[each]);
    self.report_at_ms = 0;
}

static void reap(void) {
    int status;
    for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG)) > 0;)
        for (int each = 0; each < self.local; each++) {
            struct task *task = &self.here[each];
            if (task->pid != pid) continue;
            task->ended = 1, task->status = status, task->unreported = status && !self.quiet;
            if (task->unreported && !self.report_at_ms) self.report_at_ms = now_ms() + REPORT_DELAY_MS;
            if (self.kill_on_bad_exit && status) terminate();
            if (!self.first_end++ && self.wait_s && !self.killed) alarm(self.wait_s);
        }
}

/* Handle pending signals. Signals from outside the container are not forwarded, because the tasks also received
 * them. */
static void on_signals(void) {
    struct signalfd_siginfo info;
    while (read(self.signals, &info, sizeof info) == sizeof info) {
        if (info.ssi_signo == SIGCHLD) reap();
        else if (info.ssi_signo == SIGALRM && !info.ssi_pid) {
            if (self.first_end && self.wait_s && !self.killed) print_message("First task exited %ds ago", self.wait_s);
            self.killed ? signal_tasks(SIGKILL) : terminate();
        }
        else if (self.is_part || info.ssi_pid || info.ssi_code > 0) signal_tasks(info.ssi_signo);
    }
}

/* Return the number of tasks that are running or have open output pipes. Set `ended` if all have exited. */
static int count_active(int *ended) {
    int open_ones = 0;
    *ended = 1;
    for (int each = 0; each < self.local; each++) {
        *ended &= self.here[each].ended;
        open_ones += !self.here[each].ended || self.here[each].fds[0] >= 0 || self.here[each].fds[1] >= 0;
    }
    return open_ones;
}

static void wait_for_tasks(void) {
    struct pollfd *fds = calloc(2 * self.local + 2, sizeof *fds);
    int reads = 0, ended;
    for (int each = 0; each < self.local; each++) reads |= self.here[each].input >= 0;
    while (count_active(&ended)) {
        fds[0] = (struct pollfd){self.signals, POLLIN, 0};
        fds[1] = (struct pollfd){reads && !ended ? 0 : -1, POLLIN, 0};
        for (int each = 0; each < 2 * self.local; each++) fds[each + 2] = (struct pollfd){self.here[each / 2].fds[each % 2], POLLIN, 0};
        /* A background process can hold a pipe open forever. After all tasks exit, stop when the pipes are idle for
         * 500 ms. */
        int ready = poll(fds, 2 * self.local + 2, ended ? 500 : self.report_at_ms ? POLL_MS : -1);
        if (ready == 0 && ended) break;
        if (self.report_at_ms && now_ms() >= self.report_at_ms) report_failures();
        if (fds[0].revents) on_signals();
        if (fds[1].revents) {
            copy_input(), reads = 0;
            for (int each = 0; each < self.local; each++) reads |= self.here[each].input >= 0;
        }
        for (int each = 0; ready > 0 && each < 2 * self.local; each++)
            if (fds[each + 2].revents) copy_labelled(&self.here[each / 2], each % 2);
    }
}

static int highest_code(void) {
    int highest = 0;
    for (int each = 0; each < self.local; each++) {
        int status = self.here[each].status, code = WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
        if (code > highest) highest = code;
    }
    return highest;
}

static int run(const int *ranks) {
    sigset_t caught;
    sigemptyset(&caught);
    int passed[] = {SIGCHLD, SIGALRM, SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGCONT, SIGWINCH, SIGTSTP};
    for (size_t each = 0; each < sizeof passed / sizeof *passed; each++) sigaddset(&caught, passed[each]);
    sigprocmask(SIG_BLOCK, &caught, NULL), signal(SIGPIPE, SIG_IGN);
    self.signals = signalfd(-1, &caught, SFD_CLOEXEC | SFD_NONBLOCK);
    self.here = calloc(self.local, sizeof *self.here);
    if (!self.here || self.signals < 0) fail("cannot monitor the tasks");
    if (self.limit_s) alarm(self.limit_s);
    for (int each = 0; each < self.local; each++)
        self.here[each] = (struct task){.rank = ranks ? ranks[each] : each, .input = -1, .fds = {-1, -1}}, start(&self.here[each], self.first_local + each);
    wait_for_tasks(), release_cpus(), report_failures();
    return highest_code();
}

/* ---- single-node steps ---- */

enum { IGNORED = 1000, OTHER, OVERLAP, MPI, EXACT, CPU_BIND, HINT, THREADS_PER_CORE };

static const struct option options[] = {           /* any other option is delegated to fofoca-slurm */
    {"ntasks", 1, 0, 'n'}, {"nodes", 1, 0, 'N'}, {"cpus-per-task", 1, 0, 'c'}, {"label", 0, 0, 'l'}, {"unbuffered", 0, 0, 'u'},
    {"output", 1, 0, 'o'}, {"error", 1, 0, 'e'}, {"input", 1, 0, 'i'}, {"kill-on-bad-exit", 2, 0, 'K'}, {"wait", 1, 0, 'W'},
    {"job-name", 1, 0, 'J'}, {"quiet", 0, 0, 'Q'}, {"chdir", 1, 0, 'D'}, {"open-mode", 1, 0, OTHER}, {"overlap", 2, 0, OVERLAP},
    {"oversubscribe", 0, 0, 's'}, {"exact", 0, 0, EXACT}, {"exclusive", 2, 0, EXACT}, {"mpi", 1, 0, MPI}, {"cpu-bind", 1, 0, CPU_BIND},
    {"cpu_bind", 1, 0, CPU_BIND}, {"mem-bind", 1, 0, IGNORED}, {"hint", 1, 0, HINT}, {"distribution", 1, 0, 'm'}, {"mem", 1, 0, IGNORED},
    {"mem-per-cpu", 1, 0, IGNORED}, {"threads-per-core", 1, 0, THREADS_PER_CORE}, {"ntasks-per-core", 1, 0, IGNORED},
    {"immediate", 2, 0, 'I'}, {"verbose", 0, 0, 'v'}, {"disable-status", 0, 0, 'X'}, {"no-kill", 2, 0, 'k'}, {"overcommit", 0, 0, 'O'},
    {"partition", 1, 0, 'p'}, {"account", 1, 0, 'A'}, {"comment", 1, 0, IGNORED}, {0, 0, 0, 0}};

#define ELF_NAMES_WITHIN (4 << 20)
static int overlaps, cpus, cpus_given, exact, nodes_requested, mpi_given;
static const char *step_name;
static char ignored[sizeof options / sizeof *options];      /* whether each option was given although it has no effect */

static void note_ignored(int found, int index) {
    if (index < 0) for (index = 0; options[index].val != found;) index++;
    ignored[index] = 1;
}

/* Return whether the program links to libmpi. MPI steps need a launcher, so fofoca-slurm runs them. */
static int links_mpi(const char *name) {
    static char path[PATH_LENGTH];
    const char *at = strchr(name, '/') || !getenv("PATH") ? "" : getenv("PATH");
    struct stat status;
    for (int length, there = 0; !there; at += length + (at[length] == ':')) {
        length = strcspn(at, ":");
        snprintf(path, sizeof path, "%.*s%s%s", length, at, length ? "/" : "", name);
        there = access(path, X_OK) == 0 || !at[length];
    }
    int file = open(path, O_RDONLY | O_CLOEXEC), found = 0;
    if (file >= 0 && fstat(file, &status) == 0 && S_ISREG(status.st_mode) && status.st_size > 4) {
        size_t size = status.st_size < ELF_NAMES_WITHIN ? status.st_size : ELF_NAMES_WITHIN;
        char *text = mmap(NULL, size, PROT_READ, MAP_PRIVATE, file, 0);
        found = text != MAP_FAILED && !memcmp(text, "\177ELF", 4) && memmem(text, size, "\0libmpi", 7);
        if (text != MAP_FAILED) munmap(text, size);
    }
    if (file >= 0) close(file);
    return found;
}

/* Parse the options, and return whether this program can run the step without fofoca-slurm. */
static int is_simple(int count, char **arguments) {
    int verbose = 0, passed = 0;
    opterr = 0, self.tasks = env_number("SLURM_NTASKS", 0), cpus = env_number("SLURM_CPUS_PER_TASK", 1);
    for (int found, index; index = -1, (found = getopt_long(count, arguments, "+n:N:c:luo:e:i:K::W:J:QD:sm:I::vXk::Op:A:", options, &index)) != -1;)
        switch (found) {
            case 'n': self.tasks = atoi(optarg); break;
            case 'N': nodes_requested = atoi(optarg); if (strchr(optarg, '-')) return 0; break;
            case 'c': cpus = atoi(optarg), cpus_given = exact = 1; break; case 'l': self.label = 1; break;
            case 'o': self.output = optarg; break; case 'e': self.errors = optarg; break;
            case 'i': self.input = optarg; break; case 'K': self.kill_on_bad_exit = !optarg || atoi(optarg); break;
            case 'W': self.wait_s = atoi(optarg); break; case 'J': step_name = optarg; break;
            case 'Q': self.quiet = 1; break; case 'D': self.directory = optarg; break;
            case 's': case OVERLAP: overlaps = 1; break; case MPI: if (strcmp(optarg, "none")) return 0; mpi_given = 1; break;
            case OTHER: case '?': case ':': return 0;
            case 'v': verbose = 1; break; case EXACT: exact = passed = 1; break;
            case CPU_BIND: binding.option = optarg; break;
            case THREADS_PER_CORE: if ((binding.threads_per_core = atoi(optarg)) < 1) return 0; break;
            case HINT: if (strstr(optarg, "multithread") || !strcmp(optarg, "compute_bound")) binding.hint = optarg; else note_ignored(found, index); break;
            case 'm': if (strcmp(optarg, "block") && strcmp(optarg, "cyclic") && strcmp(optarg, "block:block")) note_ignored(found, index); break;
            case 'u': case 'X': case 'O': passed = 1; break;       /* a step always behaves this way */
            default: note_ignored(found, index), passed = 1;
        }
    if (!self.tasks && cpus_given && cpus > 0) {    /* start as many tasks as fit */
        if (count_nodes() > 1) return 0;
        count_cpus(&self.tasks, 1), self.tasks /= cpus;
    }
    if (!self.tasks) self.tasks = nodes_requested ? nodes_requested : count_nodes();
    const char *mode = getenv("SLURM_OPEN_MODE");  /* follow the job's mode, to preserve output from before a requeue */
    self.append = mode && *mode == 'a';
    const char *variables[] = {"SRUN_EXPORT_ENV", "SLURM_EXPORT_ENV", "SLURM_MPI_TYPE", "SLURM_GPUS_PER_TASK", "SLURM_GPU_BIND", "SLURM_TRES_PER_TASK", "FOFOCA_COMPONENTS"};
    for (int each = 0; each < 7; each++) {
        const char *value = getenv(variables[each]);
        if (value && strcmp(value, "ALL") && strcmp(value, "none")) return 0;
    }
    for (int each = optind; each < count; each++) if (!strcmp(arguments[each], ":")) return 0;
    if (self.tasks > 1 && optind < count && !mpi_given && !getenv("SLURM_MPI_TYPE") && links_mpi(arguments[optind])) return 0;
    return !(verbose && passed) && optind < count && self.tasks > 0 && self.tasks <= TASKS_MAX && cpus > 0;
}

/* Execute fofoca-slurm, which can contact other nodes. */
static void exec_full_srun(char **arguments) {
    static char path[PATH_LENGTH], *words[1 << 16];
    ssize_t length = readlink("/proc/self/exe", path, sizeof path - sizeof FULL_SRUN);
    if (length < 0) fail("/proc/self/exe");
    path[length] = 0, strcpy(strrchr(path, '/') + 1, FULL_SRUN);
    words[0] = path, words[1] = "srun";
    for (int each = 1; arguments[each] && each < (1 << 16) - 2; each++) words[each + 1] = arguments[each];
    execv(path, words);
    fail(errno == ENOENT ? "multi-node steps and this option require a job that runs on the host's file system" : path);
}

/* Set the environment variables that all tasks of the step share. */
static void set_step_environment(void) {
    set_number("SLURM_STEP_ID", self.step), set_number("SLURM_STEPID", self.step), set_number("SLURM_NODEID", 0);
    set_number("SLURM_STEP_NUM_TASKS", self.tasks), set_number("SLURM_NTASKS", self.tasks), set_number("SLURM_NPROCS", self.tasks);
    set_number("SLURM_STEP_NUM_NODES", 1), set_number("SLURM_NNODES", 1);
    if (cpus_given) set_number("SLURM_CPUS_PER_TASK", cpus);
    if (exact) set_number("SLURM_CPUS_ON_NODE", self.tasks * cpus);
    set_number("SLURM_TASKS_PER_NODE", self.tasks), set_number("SLURM_STEP_TASKS_PER_NODE", self.tasks);
    setenv("SLURM_STEP_NODELIST", self.node_name, 1);
}

static int run_here(int count, char **arguments) {
    int all = count_nodes(), here = env_number("FOFOCA_NODE_PLACE", 0), node = here;
    if (!getenv("SLURM_JOB_ID") || !is_simple(count, arguments)) exec_full_srun(arguments);
    if (all > 1 && (nodes_requested > 1 || (!nodes_requested && self.tasks > 1))) exec_full_srun(arguments);
    open_list();
    overlaps |= getenv("SLURM_STEP_ID") != NULL;   /* a nested step uses its parent's cores */
    self.command = arguments + optind, self.local = self.tasks;
    const char *base = strrchr(self.command[0], '/'), *name = step_name ? step_name : base ? base + 1 : self.command[0];
    struct step *step = list ? claim(&node, 1, self.tasks, self.tasks * cpus, overlaps ? &here : NULL, overlaps, name, 0) : NULL;
    if (node != here) cancel_claim(step), exec_full_srun(arguments);
    self.step = step ? step->id : 0, self.node_name = getenv("SLURMD_NODENAME") ? getenv("SLURMD_NODENAME") : "localhost";
    set_step_environment();
    for (size_t each = 0; each < sizeof ignored; each++)
        if (ignored[each] && !self.quiet) print_message("--%s is ignored: a step uses its job's settings", options[each].name);
    binding.per_task = cpus, binding.exact = exact;
    if (!getenv(LAUNCHER_VARIABLE)) plan_binding(self.tasks, !overlaps, 1);        /* an MPI launcher's daemons stay unbound */
    int code = run(NULL);
    struct rusage usage;
    getrusage(RUSAGE_CHILDREN, &usage);
    int64_t cpu_us = (usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) * 1000000LL + usage.ru_utime.tv_usec + usage.ru_stime.tv_usec;
    end_step(step, code, cpu_us / 1000, usage.ru_maxrss);
    return code;
}

/* ---- local tasks of steps that were started elsewhere ---- */

/* Return whether a variable is node-specific. The local value then overrides the step's value. */
static int is_node_variable(const char *variable) {
    const char *names[] = {"FOFOCA_", "SLURMD_", "CUDA_VISIBLE", "ROCR_VISIBLE", "HIP_VISIBLE", "ZE_AFFINITY", "HOSTNAME="};
    for (size_t each = 0; each < sizeof names / sizeof *names; each++)
        if (!strncmp(variable, names[each], strlen(names[each]))) return 1;
    return 0;
}

/* Find this node's index in the step. `positions` lists the step's nodes as indexes into the job's nodes. */
static void find_node_index(char *positions) {
    int own = env_number("FOFOCA_NODE_PLACE", 0);
    for (int each = 0; *positions; positions += *positions == ',', each++)
        if ((int)strtol(positions, &positions, 10) == own) { self.node = each; return; }
}

static int tasks_per_node;                         /* the highest number of MPI ranks on one node */

/* Apply one directive. Its first letter identifies the field. */
static void apply_directive(char *at) {
    switch (*at) {
        case 'V': putenv(at + 1); break; case 'd': self.directory = at + 1; break; case 'i': self.input = at + 1; break;
        case 'o': self.output = at + 1; break; case 'e': self.errors = at + 1; break; case 'a': self.append = 1; break;
        case 'l': self.label = 1; break; case 'q': self.quiet = 1; break; case 'k': self.kill_on_bad_exit = 1; break;
        case 'u': umask(strtol(at + 1, NULL, 8)); break; case 'w': self.wait_s = atoi(at + 1); break;
        case 't': self.limit_s = atoi(at + 1); break; case 'n': self.tasks = atoi(at + 1); break;
        case 's': self.step = atoi(at + 1); break; case 'N': self.node = atoi(at + 1); break;
        case 'm': find_node_index(at + 1); break; case 'R': self.limits = at + 1; break;
        case 'b': binding.option = at + 1; break; case 'h': binding.hint = at + 1; break; case 'x': binding.exact = 1; break;
        case 'c': binding.per_task = atoi(at + 1); break; case 'T': binding.threads_per_core = atoi(at + 1); break;
        case 'O': overlaps = 1; break; case 'L': tasks_per_node = atoi(at + 1); break;
    }
}

/* Read a length line and NUL-terminated directives from stdin. W is a command argument, and r is a local task's
 * rank. */
static int read_directives(int *ranks) {
    char size[16] = "", *text;
    int length = 0, words = 0;
    for (int each = 0; each < 15 && read(0, size + each, 1) == 1 && size[each] != '\n'; each++) {}
    if ((length = atoi(size)) <= 0 || length > DIRECTIVE_BYTES_MAX || !(text = malloc(length + 1))) return 0;
    for (ssize_t done = 0, count; done < length; done += count)
        if ((count = read(0, text + done, length - done)) <= 0) return 0;
    text[length] = 0, self.command = calloc(length + 1, sizeof(char *));
    char **own = environ, *none[] = {NULL};
    environ = none, setenv("SLURM_NODEID", "0", 1);
    for (char *at = text; at < text + length; at += strlen(at) + 1) {
        if (*at == 'W') self.command[words++] = at + 1;
        else if (*at != 'r') apply_directive(at);
        else if (self.local < TASKS_MAX) ranks[self.local++] = atoi(at + 1);
    }
    for (; *own; own++) if (is_node_variable(*own)) putenv(*own);
    self.node_name = getenv("SLURMD_NODENAME") ? getenv("SLURMD_NODENAME") : "localhost";
    set_number("SLURM_NODEID", self.node);
    return words && self.local;
}

static int run_part(void) {
    static int ranks[TASKS_MAX];
    self.is_part = 1;
    prctl(PR_SET_PDEATHSIG, SIGTERM);
    if (!read_directives(ranks)) return 2;
    if (!getenv(LAUNCHER_VARIABLE)) plan_binding(self.local, !overlaps, 1);
    return run(ranks);
}

/* Return the numeric value of the first of these variables that is set, or 0. */
static int first_env_number(const char **names) {
    for (; *names; names++) if (getenv(*names)) return atoi(getenv(*names));
    return 0;
}

static int run_rank(char **directives) {               /* --rank DIRECTIVE... -- COMMAND... */
    const char *ranks[] = {"OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK", NULL};
    const char *locals[] = {"OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", NULL};
    static char own[16];
    int rank = first_env_number(ranks);
    for (; *directives && strcmp(*directives, "--"); directives++) apply_directive(*directives);
    if (!*directives || !directives[1]) return 2;
    unsetenv(LAUNCHER_VARIABLE);
    self.command = directives + 1, self.local = 1, self.first_local = first_env_number(locals);
    self.node_name = getenv("SLURMD_NODENAME") ? getenv("SLURMD_NODENAME") : "localhost";
    set_number("SLURM_NODEID", self.node), set_number("SLURM_PROCID", rank), set_number("SLURM_LOCALID", self.first_local);
    snprintf(own, sizeof own, "%d", rank), self.input = own;
    if (tasks_per_node) plan_binding(tasks_per_node, 0, !self.first_local);
    if (self.label || strcmp(self.output, "all") || *self.errors) return run(&rank);
    bind_task(rank, self.first_local);
    if (self.limits) set_soft_limits(self.limits);
    return exec_command();
}

static int hold_claim(int count, char **words) {   /* --claim OVERLAPS NODES TASKS CPUS GPUS NAME [NODE...] */
    static int nodes[NODES_MAX], wanted[NODES_MAX];
    int requested = atoi(words[1]), named = count - 6, code = 137;
    long long cpu_ms = 0, peak_kb = 0;
    open_list();
    if (requested < 1 || requested > NODES_MAX || (named && named != requested)) return 2;
    for (int each = 0; each < named; each++) wanted[each] = atoi(words[6 + each]) % NODES_MAX;
    if (!list) fail("cannot open the job's step table");
    struct step *step = claim(nodes, requested, atoi(words[2]), atoi(words[3]), named ? wanted : NULL, atoi(words[0]), words[5], atoi(words[4]));
    if (getppid() > 1) step->srun_pid = getppid();
    printf("%u %llu", step->id, (unsigned long long)step->gpus);
    for (int each = 0; each < requested; each++) printf(" %d", nodes[each]);
    putchar('\n'), fflush(stdout);
    if (scanf("%d %lld %lld", &code, &cpu_ms, &peak_kb) < 1) code = 137;   /* the calling srun has died */
    end_step(step, code, cpu_ms, peak_kb);
    return 0;
}

static int signal_step(unsigned id, int number) {
    open_list();
    for (int each = 0; list && each < STEPS_MAX; each++)
        if (list->steps[each].srun_pid && list->steps[each].id == id && is_locked(STEP + each))
            return kill(list->steps[each].srun_pid, number) < 0;
    print_message("error: step %u is not running", id);
    return 1;
}

static int control_allocation(void) {
    int code;
    open_list();
    if (!list) fail("cannot open the allocation's step table");
    lock(CONTROLLER, F_WRLCK);
    if (scanf("%d", &code) == 1) list->code = code, list->has_code = 1;
    return 0;
}

static int hold_allocation(void) {
    open_list();
    if (!list) fail("cannot open " STEPS);
    for (int turns = CONTROLLER_TIMEOUT_S * 20; !list->has_code && !is_locked(CONTROLLER); usleep(50000))
        if (!turns--) { print_message("error: timed out waiting for a client to attach to this allocation"); return 1; }
    lock(CONTROLLER, F_WRLCK);
    if (!list->has_code) print_message("error: the client that requested this allocation has disconnected");
    return list->has_code ? list->code : 1;
}

int main(int count, char **arguments) {
    if (count == 1) { print_message("fatal: No command given to execute."); return 2; }
    if (!strcmp(arguments[1], "--part")) return run_part();
    if (!strcmp(arguments[1], "--rank")) return run_rank(arguments + 2);
    if (!strcmp(arguments[1], "--keep")) return control_allocation();
    if (!strcmp(arguments[1], "--hold")) return hold_allocation();
    if (!strcmp(arguments[1], "--signal") && count == 4) return signal_step(atoi(arguments[2]), atoi(arguments[3]));
    if (!strcmp(arguments[1], "--claim") && count > 7) return hold_claim(count - 2, arguments + 2);
    return run_here(count, arguments);
}
