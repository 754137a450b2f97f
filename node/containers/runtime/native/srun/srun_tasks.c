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
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "srun_binding.h"
#include "srun_files.h"
#include "srun_pmi.h"
#include "srun_signals.h"
#include "srun_steps.h"
#include "srun_streams.h"
#include "srun_support.h"
#include "step_marks.h"
#include "ulimits.h"

#define WRAPPER_VARIABLE "FOFOCA_TASK_WRAPPER"
#define STARTS_DAEMONS_VARIABLE "FOFOCA_STARTS_DAEMONS"

enum { KILL_DELAY_MS = 2000, ABORT_MS = 1000, DRAIN_MS = 500, RANKS_LENGTH = 512 };

struct local_step self = {.input = "all", .output = "all", .errors = ""};

int overlaps;

/* After an MPI program has failed, its tasks have this long to exit by themselves. The longer time applies after a
 * termination signal, because a rank that has saved its state often exits while the others still save theirs. */
enum { MPI_FAILURE_DELAY_MS = 500, MPI_CHECKPOINT_DELAY_MS = 60000 };

static struct mpi_failure mpi_failure;

static int64_t mpi_failed_at_ms;

/* Whether that failure decides the exit code. */
static int has_mpi_failed;

/* A step that reaches its time limit fails, even if its tasks handle the signal and exit with 0. */
static int has_timed_out;

/* Execute the command. On failure, print Slurm's error message and return Slurm's exit code. */
static int exec_command(void) {
    char directory[PATH_LENGTH];
    execvp(self.command[0], self.command);
    int error = errno, is_below = *self.command[0] == '.' && getcwd(directory, sizeof directory);
    dprintf(2, "slurmstepd: error: execve(): %s%s%s: %s\n", is_below ? directory : "", is_below ? "/" : "",
            self.command[0], strerror(error));
    return error == ENOENT ? 2 : 13;
}

/* Return the number of pipes through which srun copies a task's output. A single one preserves the streams' order. */
static int count_output_pipes(const struct task *task) {
    if (self.label) {
        return 2;
    }
    if (!self.shares_file || self.tasks == 1) {
        return 0;
    }
    return task->to[0] == task->to[1] ? 1 : 2;
}

static void start(struct task *task, int local) {
    int pipes[3][2] = {{-1, -1}, {-1, -1}, {-1, -1}}, input = task->from, output_pipes = count_output_pipes(task);
    if (input < 0 && pipe2(pipes[0], O_CLOEXEC) < 0) {
        fail("cannot create a pipe");
    }
    for (int each = 1; each <= output_pipes; each++) {
        if (pipe2(pipes[each], O_CLOEXEC) < 0) {
            fail("cannot create a pipe");
        }
    }
    task->input = pipes[0][1];
    if (task->input >= 0) {
        fcntl(task->input, F_SETFL, O_NONBLOCK);
    }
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
    /* A shell ignores SIGINT and SIGQUIT for `srun ... &`, but Slurm's tasks inherit no disposition from srun. */
    for (int number = 1; number < NSIG; number++) {
        signal(number, SIG_DFL);
    }
    prctl(PR_SET_PDEATHSIG, SIGKILL); /* a task must not outlive its srun */
    setsid();                         /* a signal to the process group then reaches the task's children */
    set_number("SLURM_PROCID", task->rank);
    set_number("SLURM_LOCALID", local);
    set_number("SLURM_TASK_PID", getpid());
    const char *gpus = getenv("FOFOCA_GPU");
    if (gpus) { /* step_gpus.py narrows the list if the step has only some of the job's GPUs */
        setenv("SLURM_STEP_GPUS", gpus, 1);
    }
    dup2(input < 0 ? pipes[0][0] : input, 0);
    dup2(output_pipes ? pipes[1][1] : task->to[0], 1);
    dup2(output_pipes ? pipes[output_pipes][1] : task->to[1], 2);
    message_mark = "";
    if (self.directory && chdir(self.directory) < 0) {
        print_message("error: cannot change to %s on %s: %s%s. Pass --chdir with a directory that every node has",
                      self.directory, self.node_name, strerror(errno),
                      strncmp(self.directory, "/tmp/", 5) ? "" : " (a job has its own /tmp on each node)");
        _exit(1);
    }
    int pmi_file = connect_task_to_pmi(task->rank, local);
    bind_task(task->rank, local);
    if (self.limits) {
        set_soft_limits(self.limits);
    }
    /* As in Slurm, a task inherits no other files of the script. An MPI rank needs those of its launcher. */
    if (self.record) {
        if (pmi_file > 3) {
            syscall(SYS_close_range, 3, pmi_file - 1, 0);
        }
        syscall(SYS_close_range, pmi_file + 1, ~0U, 0);
    }
    _exit(exec_command());
}

/* Send a signal to the tasks, and SIGKILL a little later. */
static void terminate(int number) {
    if (self.killed++) {
        return;
    }
    signal_tasks(number, 0);
    signal_tasks(SIGCONT, 0);
    self.kill_at_ms = monotonic_ms() + KILL_DELAY_MS;
}

/* Describe the selected tasks, such as "tasks 0-3,7", and deselect them. A long list takes several calls. Return NULL
 * if no task is selected. */
static const char *take_ranks(char *selected) {
    static char text[RANKS_LENGTH + 8];
    char ranks[RANKS_LENGTH];
    int length = 0, count = 0;
    for (int index = 0; index < self.local && length < RANKS_LENGTH - 32; index++) {
        if (!selected[index]) {
            continue;
        }
        int first = self.here[index].rank, last = first;
        selected[index] = 0;
        while (index + 1 < self.local && selected[index + 1] && self.here[index + 1].rank == last + 1) {
            selected[++index] = 0;
            last++;
        }
        length += sprintf(ranks + length, last > first ? ",%d-%d" : ",%d", first, last);
        count += last - first + 1;
    }
    if (!count) {
        return NULL;
    }
    snprintf(text, sizeof text, "%s %s", count > 1 ? "tasks" : "task", ranks + 1);
    return text;
}

/* Print one line for all unreported tasks with this exit status. */
static void report_same_status(int status) {
    char selected[TASKS_MAX];
    for (int index = 0; index < self.local; index++) {
        selected[index] = self.here[index].unreported && self.here[index].status == status;
        self.here[index].unreported &= !selected[index];
    }
    for (const char *tasks; (tasks = take_ranks(selected));) {
        if (WIFSIGNALED(status)) {
            queue_message("error: %s: %s: %s", self.node_name, tasks, strsignal(WTERMSIG(status)));
        } else {
            queue_message("error: %s: %s: Exited with exit code %d", self.node_name, tasks, WEXITSTATUS(status));
        }
    }
}

static void report_failures(void) {
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        if (task->unreported) {
            report_same_status(task->status);
        }
    }
    self.report_at_ms = 0;
}

static const char *step_id(void) {
    static char text[64];
    snprintf(text, sizeof text, "%s.%d", env_text("SLURM_JOB_ID", "0"), self.step);
    return text;
}

static void report_states(void) {
    char selected[TASKS_MAX];
    for (int ended = 0; ended < 2; ended++) {
        for (int index = 0; index < self.local; index++) {
            selected[index] = self.here[index].ended == ended;
        }
        for (const char *tasks; (tasks = take_ranks(selected));) {
            queue_message("StepId=%s %s: %s", step_id(), tasks, ended ? "exited" : "running");
        }
    }
}

static void on_task_exit(struct task *task, int status) {
    if (self.running-- == self.local && self.wait_s > 0) {
        self.wait_until_ms = monotonic_ms() + self.wait_s * 1000LL;
        report_event("first-exit");
    }
    task->ended = 1;
    task->status = status;
    if (exit_code(task) == 128 + SIGKILL && !self.has_sent_kill) {
        /* An MPI launcher also reports the kills of other hosts. */
        self.suspects_oom |= getenv(LAUNCHER_VARIABLE) || !has_no_oom_kill_since(self.oom_kills);
    }
    task->unreported = status && !self.quiet && !task->is_aborted;
    report_exit_to_pmi(task - self.here, self.is_job_ending ? JOB_ENDING : exit_code(task));
    close_file(&task->input);
    untie_task(task);
    signal_spared_workers(task);
    if (task->unreported && !self.report_at_ms) {
        self.report_at_ms = monotonic_ms() + REPORT_DELAY_MS;
    }
    if (self.kill_on_bad_exit && status) {
        terminate(SIGTERM);
    }
}

static void reap(void) {
    int status;
    for (pid_t pid; (pid = reap_measured(&status, &self.usage)) > 0;) {
        for (struct task *task = self.here; task < self.here + self.local; task++) {
            if (task->pid == pid) {
                on_task_exit(task, status);
            }
        }
    }
}

/* Handle Ctrl-C as Slurm does. fofoca_cli/slurm/commands/step_control.py does the same for a step on several nodes. */
static void on_interrupt(void) {
    static int64_t abort_until_ms;
    int aborts = monotonic_ms() < abort_until_ms;
    abort_until_ms = monotonic_ms() + ABORT_MS;
    if (!aborts && !self.disable_status) {
        queue_message("interrupt (one more within 1 sec to abort)");
        report_states();
        return;
    }
    queue_message("sending Ctrl-C to StepId=%s", step_id());
    if (aborts) {
        queue_message("forcing job termination");
    }
    signal_tasks(aborts ? SIGKILL : SIGINT, 0);
}

static void on_request(int request) {
    if (request == REQUEST_STATUS) {
        report_states();
    } else if (request == REQUEST_JOB_ENDING) {
        self.is_ending = self.is_job_ending = 1;
    } else if (request == REQUEST_STOP) {
        if (!self.is_job_ending) {
            signal_tasks(SIGTERM, 0);
        }
        self.is_job_ending = 1;
    } else if (request == REQUEST_WAIT_EXPIRED) {
        self.wait_until_ms = monotonic_ms();
    } else if (request != REQUEST_NEW_LIMIT) {
        signal_tasks(request & ~REQUEST_ALL_STEPS, request & REQUEST_ALL_STEPS);
    }
}

static void on_signal(const struct signalfd_siginfo *info) {
    /* A supervisor that sends a plain signal also sends it to the tasks. A part's signals come from its session. */
    int is_from_supervisor = !self.is_part && !info->ssi_pid && info->ssi_code <= 0;
    if (info->ssi_signo == SIGCHLD) {
        reap();
    } else if (info->ssi_signo == REQUEST_SIGNAL) {
        on_request(info->ssi_int);
    } else if (is_from_supervisor || info->ssi_signo == SIGTTIN) {
        return;
    } else if (info->ssi_signo == SIGINT && self.record) {
        on_interrupt();
    } else {
        signal_tasks(info->ssi_signo, 0);
    }
}

static int64_t limit_deadline(void) {
    if (self.killed || !self.running) {
        return 0;
    }
    return self.record ? step_deadline(self.record) : self.limit_at_ms;
}

static int64_t wait_deadline(void) {
    return self.killed || !self.running ? 0 : self.wait_until_ms;
}

/* While the job stops, every task has its whole grace period. */
static int64_t mpi_deadline(void) {
    if (!mpi_failed_at_ms || self.killed || !self.running || self.is_job_ending) {
        return 0;
    }
    return mpi_failed_at_ms + (self.is_ending ? MPI_CHECKPOINT_DELAY_MS : MPI_FAILURE_DELAY_MS);
}

static void report_mpi_failure(void) {
    has_mpi_failed = 1;
    report_failures();
    queue_message("error: %s: The MPI program has failed, because %s", self.node_name, mpi_failure.reason);
}

static void abort_mpi_tasks(void) {
    report_mpi_failure();
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        task->is_aborted = !task->ended;
    }
    terminate(SIGTERM);
}

static void on_time_limit(void) {
    char when[32];
    time_t now = time(NULL);
    strftime(when, sizeof when, "%Y-%m-%dT%H:%M:%S", localtime(&now));
    queue_message("error: *** STEP %s ON %s CANCELLED AT %s DUE TO TIME LIMIT ***", step_id(), self.node_name, when);
    has_timed_out = 1;
    if (self.record) {
        self.record->timed_out = 1;
    }
    terminate(SIGTERM);
}

void handle_events(void) {
    for (struct signalfd_siginfo info; read(self.signals, &info, sizeof info) == sizeof info;) {
        on_signal(&info);
    }
    if (is_due(self.report_at_ms)) {
        report_failures();
    }
    if (receive_mpi_failure(&mpi_failure)) {
        mpi_failed_at_ms = monotonic_ms();
    }
    if (is_due(mpi_deadline())) {
        abort_mpi_tasks();
    }
    if (is_due(limit_deadline())) {
        on_time_limit();
    }
    if (is_due(wait_deadline())) {
        queue_message("First task exited %ds ago", self.wait_s);
        report_states();
        terminate(SIGKILL);
    }
    if (is_due(self.kill_at_ms)) {
        self.kill_at_ms = 0;
        signal_tasks(SIGKILL, 0);
    }
}

static int has_open_output(void) {
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        if (task->fds[0] >= 0 || task->fds[1] >= 0) {
            return 1;
        }
    }
    return 0;
}

static int poll_timeout_ms(void) {
    /* A background process can hold a pipe open forever, so stop when the pipes of exited tasks are idle. */
    if (!self.running) {
        return DRAIN_MS;
    }
    const int64_t deadlines[] = {self.report_at_ms, limit_deadline(), wait_deadline(), mpi_deadline(), self.kill_at_ms};
    int timeout_ms = -1;
    for (size_t index = 0; index < sizeof deadlines / sizeof *deadlines; index++) {
        timeout_ms = timeout_until(deadlines[index], timeout_ms);
    }
    return timeout_ms;
}

/* Wait for an event, and copy the streams that are ready. Return 0 after a timeout. */
static int poll_streams(void) {
    static struct pollfd fds[3 * TASKS_MAX + 3];
    static struct task *owners[3 * TASKS_MAX + 3];
    int count = 3, timeout_ms = poll_timeout_ms();
    fds[0] = (struct pollfd){self.signals, POLLIN, 0};
    fds[1] = (struct pollfd){needs_input() ? 0 : -1, POLLIN, 0};
    fds[2] = (struct pollfd){pmi_source(), POLLIN, 0};
    if (fds[1].fd == 0 && is_in_background()) {
        fds[1].fd = -1;
        timeout_ms = TICK_MS;
    }
    /* List only open pipes, because poll() rejects more entries than the limit on open files. */
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        const int pipes[] = {has_unsent_input(task) ? task->input : -1, task->fds[0], task->fds[1]};
        for (int stream = 0; stream < 3; stream++) {
            if (pipes[stream] >= 0) {
                owners[count] = task;
                fds[count++] = (struct pollfd){pipes[stream], stream ? POLLIN : POLLOUT, 0};
            }
        }
    }
    int ready = poll(fds, count, timeout_ms);
    if (fds[1].revents) {
        read_input();
    }
    for (int index = 3; index < count; index++) {
        if (fds[index].revents && fds[index].events == POLLOUT) {
            send_input(owners[index]);
        } else if (fds[index].revents) {
            copy_output(owners[index], fds[index].fd == owners[index]->fds[1]);
        }
    }
    return ready;
}

/* A rank can outlive its task, which is a wrapper script that a termination signal has killed. */
static void wait_for_pmi_server(void) {
    stop_pmi_server();
    for (int64_t began_ms = monotonic_ms(); pmi_source() >= 0; flush_messages()) {
        int may_save = self.is_ending && !self.killed && !self.has_sent_kill;
        if (!self.is_job_ending && is_due(began_ms + (may_save ? MPI_CHECKPOINT_DELAY_MS : KILL_DELAY_MS))) {
            break;
        }
        poll_streams();
        handle_events();
    }
    if (mpi_failed_at_ms && !self.is_ending) {
        report_mpi_failure();
    }
}

static void wait_for_tasks(void) {
    while (self.running || has_open_output()) {
        if (!poll_streams() && !self.running) {
            break;
        }
        handle_events();
        flush_messages();
    }
    wait_for_pmi_server();
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        close_output(task, 0);
        close_output(task, 1);
    }
}

int exit_code(const struct task *task) {
    return WIFEXITED(task->status) ? WEXITSTATUS(task->status) : 128 + WTERMSIG(task->status);
}

static int highest_code(void) {
    int highest = self.has_lost_output || has_timed_out;
    for (struct task *task = self.here; task < self.here + self.local; task++) {
        /* Other ranks fail in turn when they lose their peer. A kill remains visible, because it may be an OOM kill. */
        int was_killed = exit_code(task) == 128 + SIGKILL && !task->is_aborted;
        int code = has_mpi_failed && !was_killed ? mpi_failure.code : exit_code(task);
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
    self.here = calloc(self.local, sizeof *self.here);
    if (!self.here) {
        fail("cannot monitor the tasks");
    }
    /* Opening a named pipe can block, so signals keep their default action until all files are open. */
    for (int index = 0; index < self.local; index++) {
        self.here[index] = (struct task){.rank = ranks ? ranks[index] : index, .tie = {-1, -1}};
        open_task_files(&self.here[index]);
    }
    self.signals = open_signals();
    prepare_pmi();
    prepare_streams();
    /* An MPI launcher and its daemons are not tasks. Each rank has an `srun --rank` as its launcher. */
    int has_tasks = !getenv(LAUNCHER_VARIABLE);
    mark_process(self.step, has_tasks ? MARK_LAUNCHER : MARK_MPI_LAUNCHER);
    self.is_wrapped = has_tasks && getenv(WRAPPER_VARIABLE);
    unsetenv(WRAPPER_VARIABLE);
    int starts_daemons = getenv(STARTS_DAEMONS_VARIABLE) != NULL;
    unsetenv(STARTS_DAEMONS_VARIABLE);
    self.oom_kills = count_oom_kills();
    for (; self.running < self.local; self.running++) {
        start(&self.here[self.running], self.first_local + self.running);
    }
    for (int index = 0; index < self.local; index++) {
        tie_task(&self.here[index]);
    }
    wait_for_tasks();
    release_cpus();
    if (!has_tasks) {
        /* mpirun can exit before the srun of its daemons. */
        self.reports_usage &= !starts_daemons || await_daemons(self.step);
        self.usage = take_rank_usage(self.step);
    }
    if (self.reports_usage) {
        char event[192];
        snprintf(event, sizeof event, "usage %s", format_usage(&self.usage));
        report_event(event);
    }
    if (highest_code() == 128 + SIGKILL && !self.suspects_oom) {
        report_event("oom-ruled-out");
        if (self.record) {
            self.record->oom_ruled_out = 1;
        }
    }
    report_failures();
    flush_messages();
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
