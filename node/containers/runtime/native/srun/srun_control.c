#include "srun_control.h"

#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/signalfd.h>
#include <unistd.h>

#include "srun_signals.h"
#include "srun_steps.h"
#include "srun_support.h"
#include "step_marks.h"

/* Differs from the code 1 of lxc-attach, whose command dies if the cancelled step ends the job. */
enum { EXIT_NO_STEP = 3 };

/* Resume a stopped srun if it must deliver a signal that ends its step. */
static void resume_for(pid_t pid, int number) {
    if (pid > 1 && (number == SIGKILL || is_termination(number))) {
        kill(pid, SIGCONT);
    }
}

/* Print the step's events, one per line, until its result arrives on stdin. */
static void report_events(struct step *step, int signals) {
    struct pollfd sources[] = {{0, POLLIN, 0}, {signals, POLLIN, 0}};
    while (!sources[0].revents) {
        poll(sources, 2, timeout_until(step_deadline(step), -1));
        for (struct signalfd_siginfo info; read(signals, &info, sizeof info) == sizeof info;) {
            if (info.ssi_signo == REQUEST_SIGNAL && info.ssi_int == REQUEST_JOB_ENDING) {
                dprintf(1, "ending\n");
            } else if (info.ssi_signo == REQUEST_SIGNAL && info.ssi_int < REQUEST_STATUS) {
                dprintf(1, "signal %d\n", info.ssi_int);
                resume_for(getppid(), info.ssi_int);
            }
        }
        if (!sources[0].revents && is_due(step_deadline(step))) {
            step->timed_out = 1;
            dprintf(1, "timeout\n");
            resume_for(getppid(), SIGTERM);
        }
    }
}

/* Parse the part of a claim's first argument that follows "/". Return NULL if there is none or it is incomplete. */
static const struct division *parse_division(const char *terms, int node_count) {
    static struct division division;
    const char *at = strchr(terms, '/');
    int length = 0;
    if (!at || sscanf(at, "/%d,%d,%d,%u,%d%n", &division.is_flexible, &division.task_cpus, &division.task_gpus,
                      &division.task_memory_mb, &division.total_gpus, &length) != 5) {
        return NULL;
    }
    for (int position = 0; position < node_count; position++) {
        at += length;
        if (sscanf(at, ",%d:%d%n", &division.tasks[position], &division.gpus[position], &length) != 2) {
            return NULL;
        }
    }
    return &division;
}

int hold_claim(int count, char **words) {
    static struct share shares[NODES_MAX];
    static int wanted[NODES_MAX];
    int named = count - 6;
    struct demand demand = {.node_count = atoi(words[1]),
                            .tasks = atoi(words[2]),
                            .cpus = atoi(words[3]),
                            .gpus = atoi(words[4]),
                            .name = words[5],
                            .wanted_count = named,
                            .wanted = named ? wanted : NULL};
    demand.takes_requests = sscanf(words[0], "%d,%u,%u", &demand.overlaps, &demand.memory_mb, &demand.limit_s) == 3;
    open_list();
    if (demand.node_count < 1 || demand.node_count > NODES_MAX || named > NODES_MAX ||
        (named && named < demand.node_count)) {
        return 2;
    }
    for (int index = 0; index < named; index++) {
        wanted[index] = atoi(words[6 + index]) % NODES_MAX;
    }
    demand.division = parse_division(words[0], demand.node_count);
    if (!list) {
        fail("cannot open the job's step table");
    }
    mask_requests(SIG_BLOCK);
    struct step *step = claim(shares, &demand);
    int64_t oom_kills = count_oom_kills();
    int signals = open_signals(); /* this process must survive the step's signals to record its result */
    if (demand.takes_requests) {
        mark_process(step->id, 0);
        printf("events ");
    } else if (getppid() > 1) {
        step->srun_pid = getppid();
    }
    printf("%u %llu", step->id, (unsigned long long)shares->gpus);
    for (int index = 0; index < demand.node_count; index++) {
        printf(" %d", shares[index].node);
        if (demand.division) {
            printf(":%d:%llu", shares[index].tasks, (unsigned long long)shares[index].gpus);
        }
    }
    putchar('\n');
    fflush(stdout);
    if (demand.takes_requests) {
        report_events(step, signals);
    }
    int code, oom_ruled_out = 0;
    struct usage usage = {0};
    /* Only the srun of earlier releases reads the second and third number. */
    if (scanf("%d %*d %*d %d", &code, &oom_ruled_out) < 1) {
        code = 128 + SIGKILL; /* the calling srun has died */
        oom_ruled_out = has_no_oom_kill_since(oom_kills);
    }
    if (!scan_usage(&usage)) {
        usage = (struct usage){0};
    }
    step->oom_ruled_out = oom_ruled_out != 0;
    end_step(step, code, &usage);
    return 0;
}

/* Return a running step, or exit. The table stays locked, so that the step cannot finish meanwhile. */
static struct step *lock_running_step(unsigned id) {
    open_list();
    lock(LIST, F_WRLCK);
    for (int slot = 0; list && slot < STEPS_MAX; slot++) {
        if (list->steps[slot].srun_pid && list->steps[slot].id == id && is_locked(STEP + slot)) {
            return &list->steps[slot];
        }
    }
    print_message("error: step %u is not running", id);
    exit(EXIT_NO_STEP);
}

int signal_step(unsigned id, int number) {
    struct step *step = lock_running_step(id);
    resume_for(step->srun_pid, number);
    return step->takes_requests ? !send_request(step->srun_pid, number) : kill(step->srun_pid, number) < 0;
}

int limit_step(unsigned id, unsigned limit_s) {
    struct step *step = lock_running_step(id);
    if (!step->takes_requests) {
        print_message("error: step %u uses --pty, or was started by an older release", id);
        return 1;
    }
    step->running.limit_s = limit_s;
    return !send_request(step->srun_pid, REQUEST_NEW_LIMIT);
}

/* Call `visit` for a step's launchers whose process IDs are in a range. Return the sum of its results. */
static int visit_launchers(unsigned id, int (*visit)(pid_t, void *), void *argument, pid_t first, pid_t last) {
    struct mark mark = find_mark(first, last);
    if (!mark.flags) {
        return 0;
    }
    int result = mark.step == id && (mark.flags & MARK_LAUNCHER) && visit(mark.pid, argument);
    return result + visit_launchers(id, visit, argument, first, mark.pid - 1) +
           visit_launchers(id, visit, argument, mark.pid + 1, last);
}

static int request_launcher(pid_t pid, void *request) {
    return send_request(pid, *(int *)request);
}

int request_launchers(unsigned id, int request) {
    open_list();
    return !visit_launchers(id, request_launcher, &request, 1, PID_MAX);
}

static int measure_launcher(pid_t pid, void *usage) {
    sample_launcher(pid, usage);
    return 1;
}

int print_step_usage(unsigned id) {
    struct usage usage = {0};
    open_list();
    visit_launchers(id, measure_launcher, &usage, 1, PID_MAX);
    return puts(format_usage(&usage)) < 0;
}
