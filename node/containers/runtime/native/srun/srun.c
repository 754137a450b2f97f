/* The `srun` command inside a job. It starts a step's tasks on this node and maintains the job's step table.
 *
 *   srun [OPTION...] COMMAND...
 *       Run a simple single-node step. All other steps are delegated to fofoca-slurm in the same directory.
 *   srun --part [EVENTS_DESCRIPTOR]
 *       Run this node's tasks of a step that was started elsewhere. Reads directives, then task input, from stdin.
 *   srun --rank [DIRECTIVE...] -- COMMAND...
 *       Run one task under an MPI launcher, with the rank that the launcher assigned.
 *   srun --claim OVERLAPS[,MEMORY_MB,LIMIT_S[/DIVISION]] NODES TASKS CPUS GPUS NAME [NODE...]
 *       Reserve resources for a step. Prints "ID GPUS NODE...", then reads the step's result from stdin.
 *       With the optional values, the line starts with "events", and the step's events follow it.
 *       DIVISION has the numbers of `struct division`, and then ",TASKS:GPUS" for each node. Each NODE of the response
 *       is then followed by ":TASKS:GPUS". The response's GPUS are bit masks.
 *   srun --sample STEP
 *       Print the usage so far of the step's tasks on this node.
 *   srun --signal STEP NUMBER
 *       Send a signal to a running step.
 *   srun --limit STEP SECONDS
 *       Change the time limit of a running step. 0 removes it.
 *   srun --request STEP REQUEST
 *       Send a request of step_marks.h to the step's launchers on this node.
 *   srun --hold
 *       The main process of an interactive allocation. Waits until the controller exits.
 *   srun --keep
 *       The allocation's controller. Reads the allocation's exit code from stdin.
 *
 * This program runs as the job's user, so it guards only against mistakes and is not a security boundary. As in
 * Slurm, steps wait for free cores on the job's nodes. They coordinate through the file STEPS, which
 * node/containers/runtime/steps.py reads for sacct. One lock protects the table. A second lock selects the next step,
 * so only one waiting step polls, even if thousands wait. If an srun process dies, its resources become free. */

#include <errno.h>
#include <fcntl.h>
#include <getopt.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include "srun_binding.h"
#include "srun_control.h"
#include "srun_pmi.h"
#include "srun_remote.h"
#include "srun_signals.h"
#include "srun_steps.h"
#include "srun_support.h"
#include "srun_tasks.h"

enum { CONTROLLER_TIMEOUT_S = 90 };

#define FULL_SRUN "fofoca-slurm"

enum { IGNORED = 1000, OTHER, OVERLAP, MPI, EXACT, CPU_BIND, HINT, THREADS_PER_CORE, EXPORT, MEMORY, MEMORY_PER_CPU };

/* Any other option is delegated to fofoca-slurm. */
static const struct option options[] = {{"ntasks", 1, 0, 'n'},
                                        {"nodes", 1, 0, 'N'},
                                        {"cpus-per-task", 1, 0, 'c'},
                                        {"label", 0, 0, 'l'},
                                        {"unbuffered", 0, 0, 'u'},
                                        {"output", 1, 0, 'o'},
                                        {"error", 1, 0, 'e'},
                                        {"input", 1, 0, 'i'},
                                        {"kill-on-bad-exit", 2, 0, 'K'},
                                        {"wait", 1, 0, 'W'},
                                        {"job-name", 1, 0, 'J'},
                                        {"quiet", 0, 0, 'Q'},
                                        {"chdir", 1, 0, 'D'},
                                        {"open-mode", 1, 0, OTHER},
                                        {"overlap", 2, 0, OVERLAP},
                                        {"oversubscribe", 0, 0, 's'},
                                        {"exact", 0, 0, EXACT},
                                        {"exclusive", 2, 0, EXACT},
                                        {"mpi", 1, 0, MPI},
                                        {"cpu-bind", 1, 0, CPU_BIND},
                                        {"cpu_bind", 1, 0, CPU_BIND},
                                        {"mem-bind", 1, 0, IGNORED},
                                        {"hint", 1, 0, HINT},
                                        {"distribution", 1, 0, 'm'},
                                        {"export", 1, 0, EXPORT},
                                        {"mem", 1, 0, MEMORY},
                                        {"mem-per-cpu", 1, 0, MEMORY_PER_CPU},
                                        {"threads-per-core", 1, 0, THREADS_PER_CORE},
                                        {"ntasks-per-core", 1, 0, IGNORED},
                                        {"immediate", 2, 0, 'I'},
                                        {"verbose", 0, 0, 'v'},
                                        {"disable-status", 0, 0, 'X'},
                                        {"no-kill", 2, 0, 'k'},
                                        {"overcommit", 0, 0, 'O'},
                                        {"partition", 1, 0, 'p'},
                                        {"account", 1, 0, 'A'},
                                        {"comment", 1, 0, IGNORED},
                                        {0, 0, 0, 0}};

static int cpus, cpus_given, exact, nodes_requested, overcommit, is_memory_per_cpu;

static int64_t memory_mb;

static const char *step_name, *distribution, *export_list, *mpi_type;

/* Whether each option was given although it has no effect. */
static char ignored[sizeof options / sizeof *options];

static void note_ignored(int found, int index) {
    if (index < 0) {
        for (index = 0; options[index].val != found;) {
            index++;
        }
    }
    ignored[index] = 1;
}

/* Return a size such as 500, 500M or 2G in megabytes, or -1 for any other spelling. */
static int64_t parse_megabytes(const char *text) {
    size_t digits = strspn(text, "0123456789");
    const char *unit = text + digits;
    if (!digits || digits > 6) {
        return -1;
    }
    if (!strcasecmp(unit, "G") || !strcasecmp(unit, "GB")) {
        return atoi(text) * 1024;
    }
    return !*unit || !strcasecmp(unit, "M") || !strcasecmp(unit, "MB") ? atoi(text) : -1;
}

/* Return whether --export is ALL, followed only by unquoted NAME=VALUE for variables that srun does not use. */
static int is_simple_export(const char *text) {
    static const char *const reserved[] = {"SLURM", "SRUN_", "FOFOCA_", "PATH=", NULL};
    if (strcspn(text, ",") != 3 || strncmp(text, "ALL", 3) || strpbrk(text, "'\"")) {
        return 0;
    }
    for (const char *comma = strchr(text, ','); comma; comma = strchr(comma + 1, ',')) {
        const char *name = comma + 1;
        if (*name == '=' || name[strcspn(name, ",=")] != '=') {
            return 0;
        }
        for (const char *const *prefix = reserved; *prefix; prefix++) {
            if (!strncmp(name, *prefix, strlen(*prefix))) {
                return 0;
            }
        }
    }
    return !strstr(text, "_DEVICE"); /* such as CUDA_VISIBLE_DEVICES */
}

static void set_exported_variables(void) {
    for (const char *comma = strchr(export_list, ','); comma; comma = strchr(comma + 1, ',')) {
        char *variable = strndup(comma + 1, strcspn(comma + 1, ","));
        if (!variable || putenv(variable)) {
            fail("cannot set the variables of --export");
        }
    }
}

/* Return whether a variable requests the library's launcher, or is one of its settings. mpi.py makes the decision. */
static int may_prefer_launcher(void) {
    const char *prefixes[] = {"SRUN_USE_MPIRUN=", "OMPI_MCA_rmaps_", "OMPI_MCA_orte_", "OMPI_MCA_mca_base_env_list",
                              "PRTE_MCA_rmaps_"};
    for (char **variable = environ; *variable; variable++) {
        for (size_t each = 0; each < sizeof prefixes / sizeof *prefixes; each++) {
            if (!strncmp(*variable, prefixes[each], strlen(prefixes[each]))) {
                return 1;
            }
        }
    }
    return 0;
}

/* Describe the step for its PMI server. Return 0 if its type may select a launcher, or is less common. */
static int choose_mpi(void) {
    static char description[512];
    const char *type = mpi_type ? mpi_type : env_text("SLURM_MPI_TYPE", "");
    if (*type ? !strcmp(type, "none") : self.tasks == 1) {
        return 1;
    }
    snprintf(description, sizeof description, "- - - %s 0-%d", env_text("SLURMD_NODENAME", "localhost"),
             self.tasks - 1);
    self.pmi_description = description;
    return !*type || ((!strcmp(type, "pmix") || !strcmp(type, "pmi2")) && !may_prefer_launcher() && can_serve_pmi());
}

/* Parse the options, and return whether this program can run the step without fofoca-slurm. */
static int is_simple(int count, char **arguments) {
    int verbose = 0, passed = 0;
    opterr = 0;
    self.tasks = env_number("SLURM_NTASKS", 0);
    cpus = env_number("SLURM_CPUS_PER_TASK", 1);
    for (int found, index;
         index = -1,
         (found = getopt_long(count, arguments, "+n:N:c:luo:e:i:K::W:J:QD:sm:I::vXk::Op:A:", options, &index)) != -1;) {
        switch (found) {
            case 'n':
                self.tasks = atoi(optarg);
                break;
            case 'N':
                nodes_requested = atoi(optarg);
                if (strchr(optarg, '-')) {
                    return 0;
                }
                break;
            case 'c':
                cpus = atoi(optarg);
                cpus_given = exact = 1;
                break;
            case 'l':
                self.label = 1;
                break;
            case 'o':
                self.output = optarg;
                break;
            case 'e':
                self.errors = optarg;
                break;
            case 'i':
                self.input = optarg;
                break;
            case 'K':
                self.kill_on_bad_exit = !optarg || atoi(optarg);
                break;
            case 'W':
                self.wait_s = atoi(optarg);
                break;
            case 'J':
                step_name = optarg;
                break;
            case 'Q':
                self.quiet = 1;
                break;
            case 'D':
                self.directory = optarg;
                break;
            case 's':
            case OVERLAP:
                overlaps = 1;
                break;
            case MPI:
                mpi_type = optarg;
                break;
            case OTHER:
            case '?':
            case ':':
                return 0;
            case 'v':
                verbose = 1;
                break;
            case EXACT:
                exact = passed = 1;
                break;
            case CPU_BIND:
                binding.option = optarg;
                break;
            case THREADS_PER_CORE:
                if ((binding.threads_per_core = atoi(optarg)) < 1) {
                    return 0;
                }
                break;
            case HINT:
                if (strstr(optarg, "multithread") || !strcmp(optarg, "compute_bound")) {
                    binding.hint = optarg;
                } else {
                    note_ignored(found, index);
                }
                break;
            case 'm':
                if (strcmp(optarg, "block") && strcmp(optarg, "cyclic")) {
                    return 0;
                }
                distribution = optarg;
                break;
            case 'O':
                overcommit = passed = 1;
                break;
            case EXPORT:
                if (!is_simple_export(optarg)) {
                    return 0;
                }
                export_list = optarg;
                passed = 1;
                break;
            case MEMORY:
            case MEMORY_PER_CPU:
                passed = 1;
                is_memory_per_cpu = found == MEMORY_PER_CPU;
                if ((memory_mb = parse_megabytes(optarg)) < 0) {
                    return 0;
                }
                break;
            case 'X':
                self.disable_status = passed = 1;
                break;
            case 'u':
                self.unbuffered = passed = 1;
                break;
            default:
                note_ignored(found, index);
                passed = 1;
        }
    }
    /* Start as many tasks as fit. */
    if (!self.tasks && cpus_given && cpus > 0) {
        if (count_nodes() > 1) {
            return 0;
        }
        count_cpus(&self.tasks, 1);
        self.tasks /= cpus;
    }
    if (!self.tasks) {
        self.tasks = nodes_requested ? nodes_requested : count_nodes();
    }
    int first_node_cpus;
    count_cpus(&first_node_cpus, 1);
    if (!overcommit && !getenv("SLURM_OVERCOMMIT") && (int64_t)self.tasks * cpus > first_node_cpus) {
        return 0; /* fofoca-slurm finds a larger node, or rejects the step */
    }
    /* Follow the job's mode, to preserve output from before a requeue. */
    const char *mode = getenv("SLURM_OPEN_MODE");
    self.append = mode && *mode == 'a';
    const char *variables[] = {"SRUN_EXPORT_ENV",     "SLURM_EXPORT_ENV",  "SLURM_GPUS_PER_TASK", "SLURM_GPU_BIND",
                               "SLURM_TRES_PER_TASK", "FOFOCA_COMPONENTS", "SLURM_KILL_BAD_EXIT", "SRUN_CONTAINER"};
    for (size_t each = 0; each < sizeof variables / sizeof *variables; each++) {
        const char *value = getenv(variables[each]);
        int is_overridden = export_list && strstr(variables[each], "_EXPORT_ENV");
        if (value && !is_overridden && strcmp(value, "ALL") && strcmp(value, "none")) {
            return 0;
        }
    }
    for (int each = optind; each < count; each++) {
        if (!strcmp(arguments[each], ":")) {
            return 0;
        }
    }
    return !(verbose && passed) && optind < count && self.tasks > 0 && self.tasks <= TASKS_MAX && cpus > 0 &&
           choose_mpi();
}

/* Execute fofoca-slurm, which can contact other nodes. */
static void exec_full_srun(char **arguments) {
    char *path = sibling_program(FULL_SRUN);
    size_t count = 0;
    while (arguments[count]) {
        count++;
    }
    char **words = calloc(count + 2, sizeof *words);
    if (!words) {
        fail("cannot copy the arguments");
    }
    words[0] = path;
    words[1] = "srun";
    memcpy(words + 2, arguments + 1, count * sizeof *words);
    execv(path, words);
    fail(errno == ENOENT ? "multi-node steps and this option require a job that runs on the host's file system" : path);
}

/* Set the environment variables that all tasks of the step share. */
static void set_step_environment(void) {
    set_number("SLURM_STEP_ID", self.step);
    set_number("SLURM_STEPID", self.step);
    set_number("SLURM_NODEID", 0);
    set_number("SLURM_STEP_NUM_TASKS", self.tasks);
    set_number("SLURM_NTASKS", self.tasks);
    set_number("SLURM_NPROCS", self.tasks);
    set_number("SLURM_STEP_NUM_NODES", 1);
    set_number("SLURM_NNODES", 1);
    if (cpus_given) {
        set_number("SLURM_CPUS_PER_TASK", cpus);
    }
    if (exact) {
        set_number("SLURM_CPUS_ON_NODE", self.tasks * cpus);
    }
    set_number("SLURM_TASKS_PER_NODE", self.tasks);
    set_number("SLURM_STEP_TASKS_PER_NODE", self.tasks);
    setenv("SLURM_STEP_NODELIST", self.node_name, 1);
    set_local_ranks(NULL, 0, self.tasks);
    setenv("SLURM_LAUNCH_NODE_IPADDR", "127.0.0.1", 1);
    setenv("SLURM_SRUN_COMM_HOST", "127.0.0.1", 1);
    set_number("SLURM_SRUN_COMM_PORT", 0);
    set_number("SLURM_STEP_LAUNCHER_PORT", 0);
    char text[8];
    mode_t mask = umask(0);
    umask(mask);
    snprintf(text, sizeof text, "%04o", mask & 0777);
    setenv("SLURM_UMASK", text, 1);
    set_number("SLURM_PRIO_PROCESS", getpriority(PRIO_PROCESS, 0));
    setenv("SRUN_DEBUG", "3", 1);
    if (step_name) {
        setenv("SLURM_JOB_NAME", step_name, 1);
    }
    if (self.label) {
        set_number("SLURM_LABELIO", 1);
    }
    if (overcommit) {
        set_number("SLURM_OVERCOMMIT", 1);
    }
    setenv("SLURM_DISTRIBUTION", distribution ? distribution : "block", distribution != NULL);
}

/* Return whether this process runs in the job that its Slurm variables describe. A command of salloc does not. */
static int is_inside_job(void) {
    const char *own = getenv("FOFOCA_JOB_ID"), *job = getenv("SLURM_JOB_ID"), *array = getenv("SLURM_ARRAY_JOB_ID");
    const char *original = getenv("FOFOCA_ORIGINAL_JOB_ID"); /* a rerun has the Slurm variables of its first job */
    return own && job && !strcmp(original ? original : own, array ? array : job) && access(STEPS, F_OK) == 0;
}

static int run_here(int count, char **arguments) {
    int all = count_nodes(), here = env_number("FOFOCA_NODE_PLACE", 0);
    struct share share = {.node = here};
    /* fofoca-slurm refuses a step that every member of a gang would start. */
    if (getenv("FOFOCA_SAME_COMMAND") || !is_inside_job() || !is_simple(count, arguments)) {
        exec_full_srun(arguments);
    }
    if (all > 1 && (nodes_requested > 1 || (!nodes_requested && self.tasks > 1))) {
        exec_full_srun(arguments);
    }
    open_list();
    overlaps |= getenv("SLURM_STEP_ID") != NULL; /* a nested step uses its parent's cores */
    self.command = arguments + optind;
    self.local = self.tasks;
    const char *base = strrchr(self.command[0], '/'), *name = step_name ? step_name : base ? base + 1 : self.command[0];
    if (is_memory_per_cpu) {
        memory_mb *= self.tasks * cpus;
    }
    struct demand demand = {.node_count = 1,
                            .tasks = self.tasks,
                            .cpus = self.tasks * cpus,
                            .memory_mb = memory_mb < UINT32_MAX ? memory_mb : UINT32_MAX,
                            .overlaps = overlaps,
                            .takes_requests = 1,
                            .wanted = overlaps ? &here : NULL,
                            .name = name};
    mask_requests(SIG_BLOCK);
    struct step *step = list ? claim(&share, &demand) : NULL;
    if (share.node != here) {
        cancel_claim(step);
        mask_requests(SIG_UNBLOCK);
        exec_full_srun(arguments);
    }
    self.record = step;
    self.step = step ? step->id : 0;
    if (export_list) {
        set_exported_variables();
    }
    adapt_to_node();
    set_step_environment();
    for (size_t each = 0; each < sizeof ignored; each++) {
        if (ignored[each] && !self.quiet) {
            print_message("--%s is ignored: a step uses its job's settings", options[each].name);
        }
    }
    binding.per_task = cpus;
    binding.exact = exact;
    /* An MPI launcher's daemons stay unbound. */
    if (!getenv(LAUNCHER_VARIABLE)) {
        plan_binding(self.tasks, !overlaps, 1);
    }
    int code = run(NULL);
    end_step(step, code, &self.usage);
    return code;
}

static int control_allocation(void) {
    int code;
    open_list();
    if (!list) {
        fail("cannot open the allocation's step table");
    }
    lock(CONTROLLER, F_WRLCK);
    list->was_attached = 1; /* the lock alone could come and go between two polls of `--hold` */
    if (scanf("%d", &code) == 1) {
        list->code = code;
        list->has_code = 1;
    }
    return 0;
}

static int hold_allocation(void) {
    open_list();
    if (!list) {
        fail("cannot open " STEPS);
    }
    for (int turns = CONTROLLER_TIMEOUT_S * 20; !list->was_attached && !list->has_code && !is_locked(CONTROLLER);
         usleep(50000)) {
        if (!turns--) {
            print_message("error: timed out waiting for a client to attach to this allocation");
            return 1;
        }
    }
    lock(CONTROLLER, F_WRLCK);
    if (!list->has_code) {
        print_message("error: the client that requested this allocation has disconnected");
    }
    return list->has_code ? list->code : 1;
}

int main(int count, char **arguments) {
    if (count == 1) {
        print_message("fatal: No command given to execute.");
        return 2;
    }
    if (!strcmp(arguments[1], "--part")) {
        self.events_file = count > 2 ? atoi(arguments[2]) : 0;
        if (self.events_file > STDERR_FILENO) {
            fcntl(self.events_file, F_SETFD, FD_CLOEXEC);
        }
        return run_part();
    }
    if (!strcmp(arguments[1], "--rank")) {
        return run_rank(arguments + 2);
    }
    if (!strcmp(arguments[1], "--keep")) {
        return control_allocation();
    }
    if (!strcmp(arguments[1], "--hold")) {
        return hold_allocation();
    }
    if (!strcmp(arguments[1], "--signal") && count == 4) {
        return signal_step(atoi(arguments[2]), atoi(arguments[3]));
    }
    if (!strcmp(arguments[1], "--sample") && count == 3) {
        return print_step_usage(atoi(arguments[2]));
    }
    if (!strcmp(arguments[1], "--limit") && count == 4) {
        return limit_step(atoi(arguments[2]), atoll(arguments[3]));
    }
    if (!strcmp(arguments[1], "--request") && count == 4) {
        return request_launchers(atoi(arguments[2]), atoi(arguments[3]));
    }
    if (!strcmp(arguments[1], "--claim") && count > 7) {
        return hold_claim(count - 2, arguments + 2);
    }
    return run_here(count, arguments);
}
