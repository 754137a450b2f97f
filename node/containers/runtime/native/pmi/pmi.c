/* The server through which the MPI libraries of a step's tasks find each other. One runs on each of the step's nodes.
 *
 *   fofoca-pmi --serve FIRST_RANK TEMPORARY_DIRECTORY
 *       Serve PMIx, PMI-1 and PMI-2 to the tasks on the node that has FIRST_RANK. stdout is the socket of
 *       pmi_control.h. stdin has "ID KEY RELAY_HOST RELAY_PORT", and then "NAME RANKS" for each node, as in "n1 0-3,8".
 *       MPI's ranks omit those that no node has, which belong to a component with --mpi=none.
 *   fofoca-pmi --relay
 *       Print "KEY PORT", and pass messages between the servers until stdin is closed.
 *
 * It is separate from srun, which is linked statically and must start quickly. It runs as the job's user. */

#include "pmi.h"

#include <errno.h>
#include <ftw.h>
#include <poll.h>
#include <signal.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#include "sockets.h"

#define INDEPENDENT_TASKS "Pass --mpi=none for tasks or components that are not part of one MPI program"

enum { CONTROL = STDOUT_FILENO, RANKS_MAX = NODES_MAX * 4096, FIXED_SOURCES = 4 };

struct step step;

int pmix_listener;

/* The first reason for which the step cannot finish as an MPI program. */
static struct mpi_failure failure;

static _Atomic int has_reported_failure;

/* The directory exists once OpenPMIx has started. */
static char *directory, *directory_pattern;

static int remove_entry(const char *path, const struct stat *status, int type, struct FTW *position) {
    (void)status, (void)type, (void)position;
    remove(path);
    return 0;
}

static void remove_directory(void) {
    if (directory) {
        nftw(directory, remove_entry, 16, FTW_DEPTH | FTW_PHYS);
    }
}

void fail(const char *what) {
    fprintf(stderr, "srun: error: PMI server: %s%s%s\n", what, errno ? ": " : "", errno ? strerror(errno) : "");
    remove_directory();
    _exit(1);
}

/* Append bytes, or only add space if `bytes` is NULL. */
void append(struct buffer *buffer, const void *bytes, size_t length) {
    if (!(buffer->bytes = realloc(buffer->bytes, buffer->length + length + 1))) {
        fail("cannot store a message");
    }
    if (bytes) {
        memcpy(buffer->bytes + buffer->length, bytes, length);
    }
    buffer->length += length;
}

/* The library's start takes longer than most short steps, so it waits for the first request. */
void require_pmix(void) {
    if (directory) {
        return;
    }
    if (!(directory = mkdtemp(directory_pattern))) {
        fail("cannot create a directory in TMPDIR");
    }
    start_pmix(directory);
}

/* A code that would read as success, as in MPI_Abort(comm, 0), becomes 1. */
void report_failure(int code, const char *format, ...) {
    struct mpi_failure report = {.code = code & 0xff ? code & 0xff : 1};
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(report.reason, sizeof report.reason, format, arguments);
    va_end(arguments);
    has_reported_failure = 1;
    broadcast(FAILURE, &report, sizeof report);
}

void on_message(enum kind kind, const char *bytes, size_t length) {
    if (kind == PMI_BARRIER) {
        receive_barrier(bytes, length);
    } else if (kind != FAILURE) {
        on_modex_message(kind, bytes, length);
    } else if (length == sizeof failure && !*failure.reason) {
        memcpy(&failure, bytes, length - 1);
    }
}

static int uses_mpi(void) {
    for (int local = 0; local < step.local; local++) {
        if (step.tasks[local].state != UNUSED) {
            return 1;
        }
    }
    return 0;
}

/* Notify srun of a failure once a task on this node uses MPI. Other tasks do not depend on each other. */
static void check_failure(void) {
    static int is_notified;
    if (*failure.reason && !is_notified && uses_mpi()) {
        is_notified = write(CONTROL, &failure, sizeof failure) > 0;
    }
}

/* Return whether the server is needed although all tasks have exited. */
static int is_still_needed(void) {
    for (int local = 0; local < step.local; local++) {
        if (step.tasks[local].state == INITIALIZED && step.tasks[local].stream) {
            return 1; /* a rank has outlived its wrapper script, and may be saving a checkpoint */
        }
    }
    /* The first failure in the relay's order decides the exit code on all nodes. */
    return has_reported_failure && !*failure.reason && uses_mpi();
}

static void read_step(int first_rank) {
    char id[ID_LENGTH + 1];
    int end = 0, *listed = calloc(RANKS_MAX, sizeof *listed); /* each rank's node, counted from 1 */
    if (!listed || scanf("%8s %40s %ms %ms", id, step.key, &step.relay_host, &step.relay_port) != 4) {
        fail("cannot read the step");
    }
    snprintf(step.name, sizeof step.name, NAMESPACE_PREFIX "%s", id);
    for (; step.nodes < NODES_MAX && scanf("%ms", &step.node_names[step.nodes]) == 1; step.nodes++) {
        for (int rank, last; scanf("%d", &rank) == 1;) {
            last = scanf("-%d", &last) == 1 ? last : rank;
            for (; rank <= last && rank < RANKS_MAX; rank++) {
                listed[rank] = step.nodes + 1;
            }
            end = rank > end ? rank : end;
            if (getchar() != ',') {
                break;
            }
        }
    }
    step.node = listed[first_rank] - 1;
    step.rank_nodes = listed;
    for (int rank = 0; rank < end; rank++) {
        if (listed[rank]) {
            step.rank_nodes[step.size++] = listed[rank] - 1;
        }
    }
    if (!(step.tasks = calloc(step.size, sizeof *step.tasks))) {
        fail("cannot list the tasks");
    }
    for (int rank = 0; rank < step.size; rank++) {
        if (step.rank_nodes[rank] == step.node) {
            step.tasks[step.local++].rank = rank;
        }
    }
}

static void add_task(void) {
    int stream = -1, local;
    receive_fds(CONTROL, &stream, 1, 0);
    if (recv(stream, &local, sizeof local, MSG_WAITALL) != sizeof local || local < 0 || local >= step.local) {
        close(stream);
        return;
    }
    struct task *task = &step.tasks[local];
    FILE *variables = fdopen(dup(stream), "w");
    if (!variables || !(task->stream = fdopen(stream, "r"))) {
        fail("cannot connect to a task");
    }
    fprintf(variables, "PMIX_RANK=%d%c", task->rank, 0);
    /* The libraries' own launchers set these, and wrapper scripts rely on them. */
    const char *names[][2] = {{"PMI_RANK", "OMPI_COMM_WORLD_RANK"},
                              {"PMI_SIZE", "OMPI_COMM_WORLD_SIZE"},
                              {"MPI_LOCALRANKID", "OMPI_COMM_WORLD_LOCAL_RANK"},
                              {"MPI_LOCALNRANKS", "OMPI_COMM_WORLD_LOCAL_SIZE"}};
    const int values[] = {task->rank, step.size, local, step.local};
    for (size_t index = 0; index < sizeof values / sizeof *values; index++) {
        fprintf(variables, "%s=%d%c%s=%d%c", names[index][0], values[index], 0, names[index][1], values[index], 0);
    }
    fputc(0, variables);
    fclose(variables);
}

static void on_task_exit(struct task *task, int code) {
    struct pollfd request = {task->stream ? fileno(task->stream) : -1, POLLIN, 0};
    if (poll(&request, 1, 0) > 0) {
        serve_request(task); /* an abort, for which the task does not wait */
    }
    if (task->state != FINALIZED && code != JOB_ENDING && step.size > 1 && !has_reported_failure) {
        const char *call = task->state == UNUSED ? "MPI_Init. " INDEPENDENT_TASKS : "MPI_Finalize";
        report_failure(code, "task %d exited without calling %s", task->rank, call);
    }
    task->has_exited = 1;
}

/* Handle one message of srun. Return 0 if srun has finished. */
static int read_control(void) {
    struct task_exit report;
    ssize_t length = recv(CONTROL, &report, sizeof report, MSG_PEEK);
    if (length == sizeof report && read(CONTROL, &report, sizeof report) == length) {
        on_task_exit(&step.tasks[report.local], report.code);
    } else if (length > 0) {
        add_task();
    }
    for (struct task *task = step.tasks; length <= 0 && task < step.tasks + step.local; task++) {
        if (!task->has_exited) {
            on_task_exit(task, 128 + SIGKILL); /* with srun */
        }
    }
    return length > 0;
}

static void serve(void) {
    struct pollfd *sources = calloc(FIXED_SOURCES + step.local, sizeof *sources);
    if (!sources) {
        fail("cannot monitor the tasks");
    }
    for (int has_tasks = 1;;) {
        flush_outbox();
        check_failure();
        if (!has_tasks && (!is_still_needed() || sources[0].revents & POLLHUP)) {
            break;
        }
        sources[0] = (struct pollfd){CONTROL, has_tasks ? POLLIN : 0, 0};
        sources[1] = (struct pollfd){outbox_event, POLLIN, 0};
        sources[2] = (struct pollfd){relay, POLLIN, 0};
        sources[3] = (struct pollfd){directory ? -1 : pmix_listener, POLLIN, 0};
        for (int local = 0; local < step.local; local++) {
            FILE *stream = step.tasks[local].stream;
            sources[FIXED_SOURCES + local] = (struct pollfd){stream ? fileno(stream) : -1, POLLIN, 0};
        }
        poll(sources, FIXED_SOURCES + step.local, -1);
        if (sources[3].revents) {
            require_pmix();
        }
        if (sources[2].revents) {
            receive_from_relay();
        }
        for (int local = 0; local < step.local; local++) {
            if (sources[FIXED_SOURCES + local].revents) {
                serve_request(&step.tasks[local]);
            }
        }
        if (has_tasks && sources[0].revents) {
            has_tasks = read_control();
        }
    }
    free(sources);
}

int main(int count, char **arguments) {
    /* The signals of a job are for its tasks, which need the server during their grace period. */
    sigset_t all;
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, NULL);
    struct rlimit files;
    getrlimit(RLIMIT_NOFILE, &files);
    files.rlim_cur = files.rlim_max;
    setrlimit(RLIMIT_NOFILE, &files);
    if (count == 2 && !strcmp(arguments[1], "--relay")) {
        return run_relay();
    }
    if (count != 4 || strcmp(arguments[1], "--serve")) {
        return 2;
    }
    int files_of_srun[2] = {-1, -1};
    dup2(STDIN_FILENO, STDERR_FILENO); /* it is closed, and no other file may get its number */
    receive_fds(CONTROL, files_of_srun, 2, 0);
    pmix_listener = files_of_srun[0];
    dup2(files_of_srun[1], STDERR_FILENO);
    close(files_of_srun[1]);
    read_step(atoi(arguments[2]));
    open_exchange();
    start_wire();
    if (asprintf(&directory_pattern, "%s/fofoca-pmi.XXXXXX", arguments[3]) < 0 || write(CONTROL, "", 1) != 1) {
        fail("cannot start");
    }
    serve();
    if (directory) {
        stop_pmix();
    }
    remove_directory();
    /* srun waits for these files, and must not wait for the network. */
    close(CONTROL);
    close(STDERR_FILENO);
    close_exchange();
    _exit(0);
}
