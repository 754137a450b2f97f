#include "srun_binding.h"

#include <ctype.h>
#include <fcntl.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <unistd.h>

#include "srun_steps.h"
#include "srun_support.h"
#include "srun_tasks.h"

#ifndef CPU_DIRECTORY
#define CPU_DIRECTORY "/sys/devices/system/cpu"
#endif

struct cpu_mask {
    unsigned long bits[CPUS_MAX / (8 * sizeof(long))];
};

struct binding binding = {.per_task = 1, .locks = -1};

static int has_cpu(const struct cpu_mask *mask, int cpu) {
    return mask->bits[cpu / (8 * sizeof(long))] >> cpu % (8 * sizeof(long)) & 1;
}

static void add_cpu(struct cpu_mask *mask, int cpu) {
    mask->bits[cpu / (8 * sizeof(long))] |= 1UL << cpu % (8 * sizeof(long));
}

static int read_topology(int cpu, const char *name, int otherwise) {
    char text[128];
    snprintf(text, sizeof text, CPU_DIRECTORY "/cpu%d/topology/%s", cpu, name);
    int file = open(text, O_RDONLY | O_CLOEXEC), size = file < 0 ? 0 : read(file, text, sizeof text - 1);
    if (file >= 0) {
        close(file);
    }
    if (size <= 0) {
        return otherwise;
    }
    text[size] = 0;
    return atoi(text);
}

static int read_memory_node(int cpu) {
    char path[128];
    for (int node = 0; node < 64; node++) {
        snprintf(path, sizeof path, CPU_DIRECTORY "/cpu%d/node%d", cpu, node);
        if (access(path, F_OK) == 0) {
            return node;
        }
    }
    return 0;
}

static int compare_cpus(const void *left, const void *right) {
    const struct cpu *a = left, *b = right;
    return a->socket != b->socket ? a->socket - b->socket
           : a->core != b->core   ? a->core - b->core
                                  : a->number - b->number;
}

/* List the CPUs that this process may use, with the threads of each physical core next to each other. */
static void read_cpus(void) {
    struct cpu_mask own = {0};
    if (sched_getaffinity(0, sizeof own, (cpu_set_t *)&own) < 0) {
        fail("cannot read the job's CPUs");
    }
    for (int cpu = 0; cpu < CPUS_MAX; cpu++) {
        if (has_cpu(&own, cpu)) {
            binding.cpus[binding.count++] = (struct cpu){cpu, read_topology(cpu, "thread_siblings_list", cpu),
                                                         read_topology(cpu, "physical_package_id", 0),
                                                         binding.unit == MEMORY_NODES ? read_memory_node(cpu) : 0};
        }
    }
    qsort(binding.cpus, binding.count, sizeof *binding.cpus, compare_cpus);
}

/* Parse --cpu-bind, and return whether it names a binding type. Exit if it is invalid. */
static int parse_binding(const char *text) {
    static const struct {
        const char *name;
        enum unit unit;
    } types[] = {{"no", UNBOUND},      {"none", UNBOUND},       {"rank", THREADS},       {"thread", THREADS},
                 {"threads", THREADS}, {"core", CORES},         {"cores", CORES},        {"socket", SOCKETS},
                 {"sockets", SOCKETS}, {"ldom", MEMORY_NODES},  {"ldoms", MEMORY_NODES}, {"rank_ldom", MEMORY_NODES},
                 {"map_cpu", CPU_MAP}, {"mask_cpu", CPU_MASKS}, {NULL, UNBOUND}};

    int has_type = 0;
    for (size_t length; *text; text += length + (text[length] != 0)) {
        int each = 0;
        length = strcspn(text, ",:=");
        if (!strncmp(text, "verbose", length)) {
            binding.verbose = length > 0;
            continue;
        }
        if (!strncmp(text, "quiet", length)) {
            binding.verbose = 0;
            continue;
        }
        while (types[each].name &&
               (strlen(types[each].name) != length || strncasecmp(text, types[each].name, length))) {
            each++;
        }
        if (!types[each].name) {
            print_message("error: unrecognized --cpu-bind argument \"%.*s\". Use none, threads, cores, sockets, ldoms, "
                          "map_cpu:LIST or mask_cpu:LIST",
                          (int)length, text);
            _exit(1);
        }
        binding.unit = types[each].unit;
        has_type = 1;
        if (binding.unit < CPU_MAP) {
            continue;
        }
        binding.list = text + length + (text[length] != 0);
        /* The list ends before the next word. */
        for (length = binding.list - text; isxdigit(text[length]); length++) {
            length += strcspn(text + length, ",");
            if (!text[length] || !isxdigit(text[length + 1])) {
                break;
            }
        }
    }
    return has_type;
}

/* Choose `needed` CPUs, preferring those that no other step has locked. With `spread`, use one thread of each core
 * before any second thread. */
static void choose_cpus(int needed, int spread, int uses_locks) {
    static char taken[CPUS_MAX];
    if (uses_locks) {
        binding.locks = open(STEPS, O_RDWR | O_CLOEXEC);
    }
    for (int pass = !spread; pass < 3; pass++) {
        for (int each = 0; each < binding.count && binding.chosen_count < needed; each++) {
            struct cpu *cpu = &binding.cpus[each];
            struct flock range = {
                .l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = CPU_LOCKS + cpu->number, .l_len = 1};
            if (taken[each] || (pass == 0 && each && cpu[-1].core == cpu->core)) {
                continue;
            }
            if (pass < 2 && binding.locks >= 0 && fcntl(binding.locks, F_OFD_SETLK, &range) < 0) {
                continue;
            }
            taken[each] = 1;
            binding.chosen[binding.chosen_count++] = cpu;
        }
    }
}

static const char *const VARIABLES[] = {"SLURM_CPU_BIND_VERBOSE", "SLURM_CPU_BIND_TYPE", "SLURM_CPU_BIND_LIST",
                                        "SLURM_CPU_BIND", NULL};

void plan_binding(int tasks, int uses_locks, int is_first) {
    /* The variables of an enclosing step describe its CPUs, and are not a request. */
    const char *masks = getenv("SLURM_CPU_BIND_LIST"), *request = getenv("SLURM_CPU_BIND");
    int is_inherited = masks && *masks && request && strstr(request, masks);
    for (int each = 0; is_inherited && VARIABLES[each]; each++) {
        unsetenv(VARIABLES[each]);
    }
    const char *option = binding.option ? binding.option : getenv("SLURM_CPU_BIND"),
               *hint = binding.hint ? binding.hint : getenv("SLURM_HINT");
    int has_type = option && parse_binding(option), threads = binding.threads_per_core;
    if (!getenv("FOFOCA_DEDICATED_CORES")) {
        const char *name = binding.unit || binding.verbose ? "cpu-bind"
                           : binding.hint                  ? "hint"
                           : threads                       ? "threads-per-core"
                                                           : NULL;
        if (name && is_first && !self.quiet) {
            print_message("--%s is ignored: the job has no dedicated cores on %s", name, self.node_name);
        }
        binding.unit = UNBOUND;
        binding.verbose = 0;
        return;
    }
    if (!threads && !binding.hint) {
        threads = env_number("SLURM_THREADS_PER_CORE", 0);
    }
    int spread = threads ? threads == 1 : hint && (!strcmp(hint, "nomultithread") || !strcmp(hint, "compute_bound"));
    long needed = (long)tasks * binding.per_task;
    read_cpus();
    if (!has_type && (binding.exact || binding.hint || binding.threads_per_core || needed == binding.count)) {
        binding.unit = THREADS;
    }
    if (binding.unit && binding.unit < CPU_MAP) {
        choose_cpus(needed < CPUS_MAX ? needed : CPUS_MAX, spread || (binding.unit == CORES && binding.per_task == 1),
                    uses_locks);
    }
    if (spread && binding.unit == CORES) {
        binding.unit = THREADS;
    }
}

void release_cpus(void) {
    if (binding.locks >= 0) {
        close(binding.locks);
        binding.locks = -1;
    }
}

/* Return the item of a map_cpu or mask_cpu list for a local task. The list repeats, and `ITEM*N` counts N times. */
static const char *list_item(int local) {
    for (const char *item = binding.list;;) {
        size_t length = strcspn(item, ",*");
        int times = item[length] == '*' && atoi(item + length + 1) > 0 ? atoi(item + length + 1) : 1;
        if ((local -= times) < 0) {
            return item;
        }
        item += strcspn(item, ",");
        item = *item && isxdigit(item[1]) ? item + 1 : binding.list;
    }
}

static void add_listed_cpus(struct cpu_mask *mask, const char *item) {
    int is_hexadecimal = !strncasecmp(item, "0x", 2);
    if (binding.unit == CPU_MAP) {
        long cpu = isdigit(*item) ? strtol(item, NULL, is_hexadecimal ? 16 : 10) : CPUS_MAX;
        if (cpu < CPUS_MAX) {
            add_cpu(mask, cpu);
        }
        return;
    }
    item += 2 * is_hexadecimal;
    for (int digits = strspn(item, "0123456789abcdefABCDEF"), cpu = 0; cpu < 4 * digits && cpu < CPUS_MAX; cpu++) {
        int digit = item[digits - 1 - cpu / 4];
        if ((isdigit(digit) ? digit - '0' : tolower(digit) - 'a' + 10) >> cpu % 4 & 1) {
            add_cpu(mask, cpu);
        }
    }
}

static int is_in_unit(const struct cpu *a, const struct cpu *b) {
    if (binding.unit == SOCKETS) {
        return a->socket == b->socket;
    }
    return binding.unit == MEMORY_NODES ? a->memory_node == b->memory_node
           : binding.unit == CORES      ? a->core == b->core
                                        : a == b;
}

static const char *format_mask(const struct cpu_mask *mask) {
    static char text[CPUS_MAX / 4 + 1];
    int length = 0;
    for (int cpu = CPUS_MAX - 4; cpu >= 0; cpu -= 4) {
        int digit = mask->bits[cpu / (8 * sizeof(long))] >> cpu % (8 * sizeof(long)) & 15;
        if (digit || length || !cpu) {
            text[length++] = "0123456789abcdef"[digit];
        }
    }
    text[length] = 0;
    return text;
}

static struct cpu_mask mask_of(int local) {
    struct cpu_mask mask = {0};
    if (binding.unit >= CPU_MAP) {
        add_listed_cpus(&mask, list_item(local));
    }
    for (int turn = 0; binding.chosen_count && turn < binding.per_task && turn < binding.chosen_count; turn++) {
        for (int each = 0; each < binding.count; each++) {
            if (is_in_unit(binding.chosen[((long)local * binding.per_task + turn) % binding.chosen_count],
                           &binding.cpus[each])) {
                add_cpu(&mask, binding.cpus[each].number);
            }
        }
    }
    return mask;
}

/* Describe the binding as Slurm does, with the masks of the node's tasks. */
static void export_binding(void) {
    static char text[1 << 16];
    const char *verbose = binding.verbose ? "verbose" : "quiet";
    size_t start = snprintf(text, sizeof text, "%s,mask_cpu:", verbose), length = start;
    for (int local = 0; local < self.local && length + CPUS_MAX / 4 + 4 < sizeof text; local++) {
        struct cpu_mask mask = mask_of(local);
        length += snprintf(text + length, sizeof text - length, "%s0x%s", local ? "," : "", format_mask(&mask));
    }
    const char *values[] = {verbose, "mask_cpu:", text + start, text};
    for (int each = 0; VARIABLES[each]; each++) {
        setenv(VARIABLES[each], values[each], 1);
    }
}

void bind_task(int rank, int local) {
    int is_inside = 0;
    if (!binding.unit && !binding.verbose) {
        return;
    }
    struct cpu_mask mask = mask_of(local), own = {0};
    for (int each = 0; each < binding.count; each++) {
        add_cpu(&own, binding.cpus[each].number);
    }
    if (!binding.unit) {
        mask = own;
    } else {
        export_binding();
    }
    for (size_t each = 0; each < sizeof mask.bits / sizeof *mask.bits; each++) {
        is_inside |= (mask.bits[each] &= own.bits[each]) != 0;
    }
    if (!is_inside) {
        print_message("error: CPU binding outside of job step allocation, allocated CPUs are: 0x%s.",
                      format_mask(&own));
        _exit(1);
    }
    if (sched_setaffinity(0, sizeof mask, (cpu_set_t *)&mask) < 0) {
        fail("cannot bind a task to its CPUs");
    }
    if (binding.verbose) {
        dprintf(2, "cpu-bind=%s - %s, task %2d %2d [%d]: mask 0x%s%s\n",
                binding.unit == CPU_MAP ? "MAP "
                : binding.unit          ? "MASK"
                                        : "NONE",
                self.node_name, rank, local, getpid(), format_mask(&mask), binding.unit ? " set" : "");
    }
}
