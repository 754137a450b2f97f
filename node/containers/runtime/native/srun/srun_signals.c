#include "srun_signals.h"

#include <fcntl.h>
#include <glob.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/wait.h>
#include <unistd.h>

#include "srun_steps.h"
#include "srun_support.h"
#include "step_marks.h"

enum { DEPTH_MAX = 32, SPARED_MAX = 4096, SPARE_FILES = 64 };

/* The latest warning, and the workers that did not receive it. */
static struct {
    int number, count;
    pid_t pids[SPARED_MAX];
} spared;

int open_signals(void) {
    const int numbers[] = {SIGCHLD, SIGINT,  SIGTERM,  SIGHUP,  SIGQUIT, SIGUSR1,
                           SIGUSR2, SIGCONT, SIGWINCH, SIGTSTP, SIGTTIN, REQUEST_SIGNAL};
    sigset_t caught;
    sigemptyset(&caught);
    for (size_t index = 0; index < sizeof numbers / sizeof *numbers; index++) {
        sigaddset(&caught, numbers[index]);
    }
    sigprocmask(SIG_BLOCK, &caught, NULL);
    signal(SIGPIPE, SIG_IGN);
    int signals = signalfd(-1, &caught, SFD_CLOEXEC | SFD_NONBLOCK);
    if (signals < 0) {
        fail("cannot receive signals");
    }
    return signals;
}

void mask_requests(int how) {
    sigset_t requests;
    sigemptyset(&requests);
    sigaddset(&requests, REQUEST_SIGNAL);
    sigprocmask(how, &requests, NULL);
}

int send_request(pid_t pid, int request) {
    return sigqueue(pid, REQUEST_SIGNAL, (union sigval){.sival_int = request}) == 0;
}

int is_termination(int number) {
    return number == SIGTERM || number == SIGINT || number == SIGHUP || number == SIGQUIT;
}

static int is_warning(int number, int to_all_steps) {
    if (is_termination(number)) {
        return to_all_steps; /* as in --signal=TERM@60 */
    }
    return number != SIGKILL && number != SIGSTOP && number != SIGTSTP && number != SIGCONT && number != SIGWINCH;
}

pid_t *list_children(pid_t parent, size_t *count) {
    char pattern[64];
    glob_t threads;
    pid_t *children = NULL;
    snprintf(pattern, sizeof pattern, "/proc/%d/task/*/children", parent);
    if (glob(pattern, GLOB_NOSORT, NULL, &threads)) {
        return NULL;
    }
    for (size_t thread = 0; thread < threads.gl_pathc; thread++) {
        FILE *file = fopen(threads.gl_pathv[thread], "re");
        if (!file) {
            continue;
        }
        for (pid_t child; fscanf(file, "%d", &child) == 1;) {
            children = realloc(children, (*count + 1) * sizeof *children);
            if (!children) {
                fail("cannot list a task's processes");
            }
            children[(*count)++] = child;
        }
        fclose(file);
    }
    globfree(&threads);
    return children;
}

/* Signal a process and its descendants. `depth` is 0 for a task's program, and -1 for a shell that wraps it. */
static void signal_tree(pid_t pid, int depth, int number, int to_all_steps) {
    int is_nested_step = is_marked(pid);
    if (is_nested_step && to_all_steps) {
        return;
    }
    /* List the children first, because they get another parent if the signal kills this one. */
    size_t count = 0;
    pid_t *children = is_nested_step || depth == DEPTH_MAX ? NULL : list_children(pid, &count);
    if (depth == 0 || !is_warning(number, to_all_steps)) {
        kill(pid, number);
    } else if (spared.count < SPARED_MAX) {
        spared.pids[spared.count++] = pid;
    }
    for (size_t index = 0; index < count; index++) {
        signal_tree(children[index], depth + 1, number, to_all_steps);
    }
    free(children);
}

void signal_tasks(int number, int to_all_steps) {
    if (number < 1 || number >= NSIG) {
        return;
    }
    self.has_sent_kill |= number == SIGKILL;
    self.is_ending |= is_termination(number) || number == SIGKILL;
    if (is_warning(number, to_all_steps)) {
        spared.number = number;
        spared.count = 0;
    }
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        if (task->ended) {
            continue;
        }
        if (to_all_steps || is_warning(number, to_all_steps)) {
            signal_tree(task->pid, self.is_wrapped ? -1 : 0, number, to_all_steps);
        } else if (kill(-task->pid, number) < 0) {
            kill(task->pid, number); /* the task has not called setsid() yet */
        }
    }
}

void signal_spared_workers(const struct task *task) {
    if (exit_code(task) != 128 + spared.number) {
        return;
    }
    for (int index = 0; index < spared.count; index++) {
        if (getsid(spared.pids[index]) == task->pid) {
            kill(spared.pids[index], spared.number);
        }
    }
}

/* When one end of a pipe closes, the kernel sends the other end's I/O signal to its owner. This needs no watchdog
 * process. A task for which no descriptors remain has only PR_SET_PDEATHSIG, which does not reach its children. */
void tie_task(struct task *task) {
    struct rlimit files;
    getrlimit(RLIMIT_NOFILE, &files);
    if (pipe2(task->tie, O_CLOEXEC) < 0) {
        return;
    }
    if ((rlim_t)task->tie[1] + SPARE_FILES > files.rlim_cur) {
        untie_task(task);
        return;
    }
    for (int end = 0; end < 2; end++) {
        fcntl(task->tie[end], F_SETOWN, -task->pid);
        fcntl(task->tie[end], F_SETSIG, SIGKILL);
        fcntl(task->tie[end], F_SETFL, O_ASYNC);
    }
}

void untie_task(struct task *task) {
    if (task->tie[0] < 0) {
        return;
    }
    fcntl(task->tie[0], F_SETFL, 0);
    fcntl(task->tie[1], F_SETFL, 0);
    close_file(&task->tie[0]);
    close_file(&task->tie[1]);
}
