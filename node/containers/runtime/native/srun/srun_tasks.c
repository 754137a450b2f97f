#include "srun_tasks.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "kept_output.h"
#include "srun_binding.h"
#include "srun_steps.h"
#include "srun_support.h"
#include "ulimits.h"
#include "writer.h"

struct local_step self = {.input = "all", .output = "all", .errors = ""};

int overlaps;

/* Expand a file name pattern as described in srun(1). Numeric fields accept a width. */
static void expand(char *path, const char *pattern, struct task *task) {
    char *end = path + PATH_LENGTH - 1, word[64];
    const char *job = getenv("SLURM_JOB_ID"), *array = getenv("SLURM_ARRAY_JOB_ID"),
               *index = getenv("SLURM_ARRAY_TASK_ID");
    for (; *pattern && path < end; pattern++) {
        if (*pattern != '%') {
            *path++ = *pattern;
            continue;
        }
        int width = strtol(pattern + 1, (char **)&pattern, 10), number = -1;
        const char *text = "";
        switch (*pattern) {
            case 't':
                number = task->rank;
                break;
            case 'n':
                number = self.node;
                break;
            case 's':
                number = self.step;
                break;
            case 'N':
                text = self.node_name;
                break;
            case 'j':
                text = job;
                break;
            case 'A':
                text = array ? array : job;
                break;
            case 'a':
                text = index ? index : "4294967294";
                break;
            case 'u':
                text = getenv("USER");
                break;
            case 'x':
                text = getenv("SLURM_JOB_NAME");
                break;
            case 'J':
                snprintf(word, sizeof word, "%s.%d", job ? job : "0", self.step);
                text = word;
                break;
            case '%':
                text = "%";
                break;
            case 0:
                pattern--;
                text = "%";
                break;
        }
        if (number >= 0) {
            snprintf(word, sizeof word, "%0*d", width > 10 ? 10 : width, number);
            text = word;
        }
        for (; text && *text && path < end; text++) {
            *path++ = *text;
        }
    }
    *path = 0;
}

static int is_rank(const char *text, int *rank) {
    char *end;
    *rank = strtol(text, &end, 10);
    return *text && !*end;
}

/* Open the expansion of a pattern. As in Slurm, a name that differs between tasks or nodes is relative to the tasks'
 * directory, and any other name to srun's. */
static int open_expanded(const char *path, const char *pattern, int flags) {
    int is_remote = 0, directory = AT_FDCWD;
    for (const char *at = pattern; (at = strchr(at, '%')) && *(at += 1 + strspn(at + 1, "0123456789")); at++) {
        is_remote |= !!strchr("tnN", *at);
    }
    if (is_remote && self.directory && *path != '/' && (directory = open(self.directory, O_PATH | O_CLOEXEC)) < 0) {
        directory = AT_FDCWD; /* the task reports its missing directory */
    }
    int fd = flags & O_WRONLY ? open_output_file(directory, path, flags, 1) : openat(directory, path, flags);
    if (fd < 0) {
        fail(path);
    }
    if (directory >= 0) {
        close(directory);
    }
    return fd;
}

/* Return the descriptor for a task's output: srun's own stream, /dev/null or a file. Tasks share a file of the same
 * name. */
static int open_output(struct task *task, const char *pattern, int own) {
    static char *names[2 * TASKS_MAX]; /* the open files, so that each is truncated only once */
    static int files[2 * TASKS_MAX], count;
    char path[PATH_LENGTH];
    int rank, flags = O_WRONLY | O_CREAT | O_CLOEXEC | O_APPEND;
    if (!strcmp(pattern, "all")) {
        return own;
    }
    if (is_rank(pattern, &rank)) {
        return rank == task->rank ? own : open("/dev/null", O_WRONLY | O_CLOEXEC);
    }
    if (!strcmp(pattern, "none")) {
        return open("/dev/null", O_WRONLY | O_CLOEXEC);
    }
    expand(path, pattern, task);
    for (int each = 0; each < count; each++) {
        if (!strcmp(names[each], path)) {
            return files[each];
        }
    }
    int fd = open_expanded(path, pattern, flags | (self.append ? 0 : O_TRUNC));
    if (!(names[count] = strdup(path))) {
        fail(path);
    }
    files[count++] = fd;
    return fd;
}

/* Return the descriptor for a task's input, or -1 if srun must copy its stdin to several tasks through pipes. */
static int open_input(struct task *task) {
    char path[PATH_LENGTH];
    int rank, alone = self.tasks == 1;
    if (!strcmp(self.input, "all")) {
        return alone ? 0 : -1;
    }
    if (is_rank(self.input, &rank)) {
        return rank == task->rank ? 0 : open("/dev/null", O_RDONLY | O_CLOEXEC);
    }
    if (!strcmp(self.input, "none")) {
        return open("/dev/null", O_RDONLY | O_CLOEXEC);
    }
    expand(path, self.input, task);
    return open_expanded(path, self.input, O_RDONLY | O_CLOEXEC);
}

int exec_command(void) {
    char directory[PATH_LENGTH];
    execvp(self.command[0], self.command);
    int error = errno, is_below = *self.command[0] == '.' && getcwd(directory, sizeof directory);
    dprintf(2, "slurmstepd: error: execve(): %s%s%s: %s\n", is_below ? directory : "", is_below ? "/" : "",
            self.command[0], strerror(error));
    return error == ENOENT ? 2 : 13;
}

static void start(struct task *task, int local) {
    int pipes[3][2] = {{-1, -1}, {-1, -1}, {-1, -1}}, input = open_input(task);
    const char *errors = *self.errors ? self.errors : self.output;
    int both = strcmp(self.output, "all") && !*self.errors;
    task->to[0] = open_output(task, self.output, 1);
    task->to[1] = both ? task->to[0] : open_output(task, errors, 2);
    if (input < 0 && pipe2(pipes[0], O_CLOEXEC) < 0) {
        fail("cannot create a pipe");
    }
    for (int each = 1; self.label && each < 3; each++) {
        if (pipe2(pipes[each], O_CLOEXEC) < 0) {
            fail("cannot create a pipe");
        }
    }
    task->input = pipes[0][1];
    task->fds[0] = pipes[1][0];
    task->fds[1] = pipes[2][0];
    if ((task->pid = fork()) < 0) {
        fail("cannot start a task");
    }
    if (task->pid) {
        for (int each = 0; each < 3; each++) {
            if (pipes[each][each ? 1 : 0] >= 0) {
                close(pipes[each][each ? 1 : 0]);
            }
        }
        return;
    }
    sigset_t none;
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    signal(SIGPIPE, SIG_DFL);
    prctl(PR_SET_PDEATHSIG, SIGKILL); /* a task must not outlive its srun */
    setsid();                         /* a signal to the process group then reaches the task's children */
    set_number("SLURM_PROCID", task->rank);
    set_number("SLURM_LOCALID", local);
    set_number("SLURM_TASK_PID", getpid());
    dup2(input < 0 ? pipes[0][0] : input, 0);
    dup2(self.label ? pipes[1][1] : task->to[0], 1);
    dup2(self.label ? pipes[2][1] : task->to[1], 2);
    if (self.directory && chdir(self.directory) < 0) {
        print_message("error: cannot change to %s: %s%s; going to /tmp instead", self.directory, strerror(errno),
                      strncmp(self.directory, "/tmp/", 5) ? "" : " (a job has its own /tmp on each node)");
        if (chdir("/tmp") < 0) {
            fail("/tmp");
        }
    }
    bind_task(task->rank, local);
    if (self.limits) {
        set_soft_limits(self.limits);
    }
    _exit(exec_command());
}

static void signal_tasks(int number) {
    for (int each = 0; each < self.local; each++) {
        pid_t pid = self.here[each].ended ? 0 : self.here[each].pid;
        /* The task has not called setsid() yet. */
        if (pid > 0 && kill(-pid, number) < 0) {
            kill(pid, number);
        }
    }
}

/* Send SIGTERM to the tasks, and SIGKILL two seconds later. */
static void terminate(void) {
    if (self.killed++) {
        return;
    }
    signal_tasks(SIGTERM);
    signal_tasks(SIGCONT);
    alarm(2);
}

/* Copy a task's output, and prefix each line with the rank: "3: text". */
static void copy_labelled(struct task *task, int which) {
    static char text[1 << 16], line[(1 << 16) + 32];
    char label[24];
    ssize_t count = read(task->fds[which], text, sizeof text);
    if (count < 0 && errno == EINTR) {
        return;
    }
    if (count <= 0) {
        close(task->fds[which]);
        task->fds[which] = -1;
        return;
    }
    int digits = snprintf(NULL, 0, "%d", self.tasks - 1),
        width = snprintf(label, sizeof label, "%*d: ", digits, task->rank);
    for (char *at = text, *end; at < text + count; at = end) {
        end = memchr(at, '\n', text + count - at);
        end = end ? end + 1 : text + count;
        int before = task->begun[which] ? 0 : width;
        memcpy(line, label, before);
        memcpy(line + before, at, end - at);
        write_all(task->to[which], line, before + (end - at));
        task->begun[which] = end[-1] != '\n';
    }
}

static void copy_input(void) {
    static char text[1 << 16];
    ssize_t count = read(0, text, sizeof text);
    if (count < 0 && errno == EINTR) {
        return;
    }
    for (int each = 0; each < self.local; each++) {
        struct task *task = &self.here[each];
        if (task->input < 0) {
            continue;
        }
        if (count > 0) {
            write_all(task->input, text, count);
        } else {
            close(task->input);
            task->input = -1;
        }
    }
}

/* Print one line for all tasks with the same exit status as `first`, such as "tasks 0-3,7". */
static void report_same_status(struct task *first) {
    char ranks[512];
    int length = 0, count = 0, status = first->status;
    for (struct task *task = first, *end = self.here + self.local; task < end && length < (int)sizeof ranks - 32;
         task++) {
        if (!task->unreported || task->status != status) {
            continue;
        }
        int from = task->rank;
        for (task->unreported = 0;
             task + 1 < end && task[1].unreported && task[1].status == status && task[1].rank == task->rank + 1;) {
            (++task)->unreported = 0;
        }
        length += sprintf(ranks + length, task->rank > from ? ",%d-%d" : ",%d", from, task->rank);
        count += task->rank - from + 1;
    }
    const char *tasks = count > 1 ? "tasks" : "task";
    if (WIFSIGNALED(status)) {
        print_message("error: %s: %s %s: %s", self.node_name, tasks, ranks + 1, strsignal(WTERMSIG(status)));
    } else {
        print_message("error: %s: %s %s: Exited with exit code %d", self.node_name, tasks, ranks + 1,
                      WEXITSTATUS(status));
    }
}

static void report_failures(void) {
    for (int each = 0; each < self.local; each++) {
        if (self.here[each].unreported) {
            report_same_status(&self.here[each]);
        }
    }
    self.report_at_ms = 0;
}

static void reap(void) {
    int status;
    for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG)) > 0;) {
        for (int each = 0; each < self.local; each++) {
            struct task *task = &self.here[each];
            if (task->pid != pid) {
                continue;
            }
            task->ended = 1;
            task->status = status;
            task->unreported = status && !self.quiet;
            if (task->unreported && !self.report_at_ms) {
                self.report_at_ms = now_ms() + REPORT_DELAY_MS;
            }
            if (self.kill_on_bad_exit && status) {
                terminate();
            }
            if (!self.first_end++ && self.wait_s && !self.killed) {
                alarm(self.wait_s);
            }
        }
    }
}

/* Handle pending signals. Signals from outside the container are not forwarded, because the tasks also received
 * them. */
static void on_signals(void) {
    struct signalfd_siginfo info;
    while (read(self.signals, &info, sizeof info) == sizeof info) {
        if (info.ssi_signo == SIGCHLD) {
            reap();
        } else if (info.ssi_signo == SIGALRM && !info.ssi_pid) {
            if (self.first_end && self.wait_s && !self.killed) {
                print_message("First task exited %ds ago", self.wait_s);
            } else if (self.limit_s && !self.killed) {
                print_message("error: *** STEP %d ON %s CANCELLED DUE TO TIME LIMIT ***", self.step, self.node_name);
            }
            self.killed ? signal_tasks(SIGKILL) : terminate();
        } else if (self.is_part || info.ssi_pid || info.ssi_code > 0) {
            signal_tasks(info.ssi_signo);
        }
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
    for (int each = 0; each < self.local; each++) {
        reads |= self.here[each].input >= 0;
    }
    while (count_active(&ended)) {
        fds[0] = (struct pollfd){self.signals, POLLIN, 0};
        fds[1] = (struct pollfd){reads && !ended ? 0 : -1, POLLIN, 0};
        for (int each = 0; each < 2 * self.local; each++) {
            fds[each + 2] = (struct pollfd){self.here[each / 2].fds[each % 2], POLLIN, 0};
        }
        /* A background process can hold a pipe open forever. After all tasks exit, stop when the pipes are idle for
         * 500 ms. */
        int ready = poll(fds, 2 * self.local + 2, ended ? 500 : self.report_at_ms ? POLL_MS : -1);
        if (ready == 0 && ended) {
            break;
        }
        if (self.report_at_ms && now_ms() >= self.report_at_ms) {
            report_failures();
        }
        if (fds[0].revents) {
            on_signals();
        }
        if (fds[1].revents) {
            copy_input();
            reads = 0;
            for (int each = 0; each < self.local; each++) {
                reads |= self.here[each].input >= 0;
            }
        }
        for (int each = 0; ready > 0 && each < 2 * self.local; each++) {
            if (fds[each + 2].revents) {
                copy_labelled(&self.here[each / 2], each % 2);
            }
        }
    }
}

static int highest_code(void) {
    int highest = 0;
    for (int each = 0; each < self.local; each++) {
        int status = self.here[each].status, code = WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
        if (code > highest) {
            highest = code;
        }
    }
    return highest;
}

void set_local_ranks(const int *ranks, int first, int count) {
    char *text = malloc(12 * (size_t)count + 2), *end = text;
    if (!text) {
        fail("cannot list the tasks");
    }
    for (int each = 0; each < count; each++) {
        end += sprintf(end, ",%d", ranks ? ranks[each] : first + each);
    }
    setenv("SLURM_GTIDS", count ? text + 1 : "", 1);
    free(text);
}

int run(const int *ranks) {
    sigset_t caught;
    sigemptyset(&caught);
    int passed[] = {SIGCHLD, SIGALRM, SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGCONT, SIGWINCH, SIGTSTP};
    for (size_t each = 0; each < sizeof passed / sizeof *passed; each++) {
        sigaddset(&caught, passed[each]);
    }
    sigprocmask(SIG_BLOCK, &caught, NULL);
    signal(SIGPIPE, SIG_IGN);
    self.signals = signalfd(-1, &caught, SFD_CLOEXEC | SFD_NONBLOCK);
    self.here = calloc(self.local, sizeof *self.here);
    if (!self.here || self.signals < 0) {
        fail("cannot monitor the tasks");
    }
    if (self.limit_s) {
        alarm(self.limit_s);
    }
    for (int each = 0; each < self.local; each++) {
        self.here[each] = (struct task){.rank = ranks ? ranks[each] : each, .input = -1, .fds = {-1, -1}};
        start(&self.here[each], self.first_local + each);
    }
    wait_for_tasks();
    release_cpus();
    report_failures();
    return highest_code();
}

void adapt_to_node(void) {
    self.node_name = getenv("SLURMD_NODENAME") ? getenv("SLURMD_NODENAME") : "localhost";
    setenv("SLURM_TOPOLOGY_ADDR", self.node_name, 1);
    const char *temporary = getenv("TMPDIR");
    if (!temporary || (access(temporary, W_OK | X_OK) < 0 && mkdir(temporary, 0700) < 0)) {
        setenv("TMPDIR", "/tmp", 1);
    }
}
