#include "srun_remote.h"

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "srun_binding.h"
#include "srun_steps.h"
#include "srun_support.h"
#include "srun_tasks.h"

/* The agent sets these variables in the job's containers, so an srun outside the job does not pass them on. */
static const char *const MPI_DEFAULT_NAMES[] = {"OMPI_MCA_btl_tcp_disable_family", "OMPI_MCA_hwloc_base_binding_policy",
                                                "UCX_TCP_AF_PRIO"};

enum { DIRECTIVE_BYTES_MAX = 32 << 20, MPI_DEFAULTS = sizeof MPI_DEFAULT_NAMES / sizeof *MPI_DEFAULT_NAMES };

/* Return whether a variable is node-specific. The local value then overrides the step's value. */
static int is_node_variable(const char *variable) {
    const char *names[] = {"FOFOCA_",     "SLURMD_",     "CUDA_VISIBLE", "ROCR_VISIBLE",
                           "HIP_VISIBLE", "ZE_AFFINITY", "HOSTNAME=",    "CUDA_DEVICE_ORDER="};
    for (size_t each = 0; each < sizeof names / sizeof *names; each++) {
        if (!strncmp(variable, names[each], strlen(names[each]))) {
            return 1;
        }
    }
    return 0;
}

/* Find this node's index in the step. `positions` lists the step's nodes as indexes into the job's nodes. */
static void find_node_index(char *positions) {
    int own = env_number("FOFOCA_NODE_PLACE", 0);
    for (int each = 0; *positions; positions += *positions == ',', each++) {
        if ((int)strtol(positions, &positions, 10) == own) {
            self.node = each;
            return;
        }
    }
}

/* The highest number of MPI ranks on one node. */
static int tasks_per_node;

/* Apply one directive. Its first letter identifies the field. */
static void apply_directive(char *at) {
    switch (*at) {
        case 'V':
            putenv(at + 1);
            break;
        case 'd':
            self.directory = at + 1;
            break;
        case 'C':
            if (chdir(at + 1) < 0) {
                break; /* a node that lacks srun's directory uses the job's */
            }
            break;
        case 'i':
            self.input = at + 1;
            break;
        case 'o':
            self.output = at + 1;
            break;
        case 'e':
            self.errors = at + 1;
            break;
        case 'a':
            self.append = 1;
            break;
        case 'F':
            self.shares_file = 1;
            message_mark = self.events_file == STDERR_FILENO ? "\036message " : "";
            break;
        case 'j':
            self.joins_errors = 1;
            break;
        case 'l':
            self.label = 1;
            break;
        case 'U':
            self.unbuffered = 1;
            break;
        case 'q':
            self.quiet = 1;
            break;
        case 'k':
            self.kill_on_bad_exit = 1;
            break;
        case 'u':
            umask(strtol(at + 1, NULL, 8));
            break;
        case 'w':
            self.wait_s = atoi(at + 1);
            break;
        case 't':
            self.limit_at_ms = monotonic_ms() + atoi(at + 1) * 1000LL;
            break;
        case 'n':
            self.tasks = atoi(at + 1);
            break;
        case 's':
            self.step = atoi(at + 1);
            break;
        case 'N':
            self.node = atoi(at + 1);
            break;
        case 'm':
            find_node_index(at + 1);
            break;
        case 'R':
            self.limits = at + 1;
            break;
        case 'b':
            binding.option = at + 1;
            break;
        case 'h':
            binding.hint = at + 1;
            break;
        case 'x':
            binding.exact = 1;
            break;
        case 'c':
            binding.per_task = atoi(at + 1);
            break;
        case 'T':
            binding.threads_per_core = atoi(at + 1);
            break;
        case 'M':
            self.reports_usage = 1;
            break;
        case 'O':
            overlaps = 1;
            break;
        case 'P':
            self.pmi_description = at + 1;
            break;
        case 'Z':
            self.pmi_description = "";
            break;
        case 'L':
            tasks_per_node = atoi(at + 1);
            break;
    }
}

/* Read a length line and NUL-terminated directives from stdin. W is a command argument, and r is a local task's
 * rank. */
static int read_directives(int *ranks) {
    char size[16] = "", *text;
    int length = 0, words = 0;
    for (int each = 0; each < 15 && read(0, size + each, 1) == 1 && size[each] != '\n'; each++) {
    }
    if ((length = atoi(size)) <= 0 || length > DIRECTIVE_BYTES_MAX || !(text = malloc(length + 1))) {
        return 0;
    }
    for (ssize_t done = 0, count; done < length; done += count) {
        if ((count = read(0, text + done, length - done)) <= 0) {
            return 0;
        }
    }
    text[length] = 0;
    self.command = calloc(length + 1, sizeof(char *));
    const char *mpi_defaults[MPI_DEFAULTS];
    for (size_t index = 0; index < MPI_DEFAULTS; index++) {
        mpi_defaults[index] = getenv(MPI_DEFAULT_NAMES[index]);
    }
    char **own = environ, *none[] = {NULL};
    environ = none;
    setenv("SLURM_NODEID", "0", 1);
    for (char *at = text; at < text + length; at += strlen(at) + 1) {
        if (*at == 'W') {
            self.command[words++] = at + 1;
        } else if (*at != 'r') {
            apply_directive(at);
        } else if (self.local < TASKS_MAX) {
            ranks[self.local++] = atoi(at + 1);
        }
    }
    for (; *own; own++) {
        if (is_node_variable(*own)) {
            putenv(*own);
        }
    }
    for (size_t index = 0; self.pmi_description && index < MPI_DEFAULTS; index++) {
        if (mpi_defaults[index]) {
            setenv(MPI_DEFAULT_NAMES[index], mpi_defaults[index], 0);
        }
    }
    adapt_to_node();
    set_number("SLURM_NODEID", self.node);
    return words && self.local;
}

int run_part(void) {
    static int ranks[TASKS_MAX];
    self.is_part = 1;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (!read_directives(ranks)) {
        return 2;
    }
    if (!getenv(LAUNCHER_VARIABLE)) {
        plan_binding(self.local, !overlaps, 1);
    }
    set_local_ranks(ranks, 0, self.local);
    return run(ranks);
}

/* Return the numeric value of the first of these variables that is set, or 0. */
static int first_env_number(const char **names) {
    for (; *names; names++) {
        if (getenv(*names)) {
            return atoi(getenv(*names));
        }
    }
    return 0;
}

static void die_of(int number) {
    sigset_t others;
    sigfillset(&others);
    sigdelset(&others, number);
    prctl(PR_SET_DUMPABLE, 0); /* a core file would replace the task's */
    signal(number, SIG_DFL);
    sigprocmask(SIG_SETMASK, &others, NULL);
    raise(number);
}

int run_rank(char **directives) {
    const char *ranks[] = {"OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK", NULL};
    const char *locals[] = {"OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", NULL};
    const char *local_counts[] = {"OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", NULL};
    static char own[16];
    int rank = first_env_number(ranks);
    for (; *directives && strcmp(*directives, "--"); directives++) {
        apply_directive(*directives);
    }
    if (!*directives || !directives[1]) {
        return 2;
    }
    unsetenv(LAUNCHER_VARIABLE);
    self.command = directives + 1;
    self.local = 1;
    self.first_local = first_env_number(locals);
    adapt_to_node();
    set_number("SLURM_NODEID", self.node);
    set_number("SLURM_PROCID", rank);
    set_number("SLURM_LOCALID", self.first_local);
    int local_count = first_env_number(local_counts);
    set_local_ranks(NULL, rank - self.first_local, local_count);
    snprintf(own, sizeof own, "%d", rank);
    self.input = own;
    if (tasks_per_node) {
        plan_binding(local_count ? local_count : tasks_per_node, 0, !self.first_local);
    }
    self.step = env_number("SLURM_STEP_ID", 0);
    self.quiet = 1; /* the MPI launcher reports the rank's exit code or signal */
    int code = run(&rank);
    add_rank_usage(self.step, &self.usage);
    if (WIFSIGNALED(self.here->status)) {
        die_of(WTERMSIG(self.here->status));
    }
    return code;
}
