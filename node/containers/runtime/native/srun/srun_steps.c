#include "srun_steps.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include "srun_support.h"
#include "step_marks.h"

struct list *list;

static int list_file = -1;

static int64_t claimed_at_ms;

void open_list(void) {
    if (list) {
        return;
    }
    /* The table is not the user's file, so their soft limit on file size must not apply to it. */
    struct rlimit own;
    getrlimit(RLIMIT_FSIZE, &own);
    setrlimit(RLIMIT_FSIZE, &(struct rlimit){own.rlim_max, own.rlim_max});
    void (*handler)(int) = signal(SIGXFSZ, SIG_IGN);
    list_file = open(STEPS, O_RDWR | O_CLOEXEC);
    int is_open = list_file >= 0 && ftruncate(list_file, sizeof *list) == 0;
    signal(SIGXFSZ, handler);
    setrlimit(RLIMIT_FSIZE, &own);
    if (!is_open) {
        return;
    }
    list = mmap(NULL, sizeof *list, PROT_READ | PROT_WRITE, MAP_SHARED, list_file, 0);
    if (list == MAP_FAILED) {
        list = NULL;
    }
}

void lock(int which, int kind) {
    struct flock range = {.l_type = kind, .l_whence = SEEK_SET, .l_start = which, .l_len = 1};
    while (fcntl(list_file, F_OFD_SETLKW, &range) < 0 && errno == EINTR) {
    }
}

int is_locked(int which) {
    struct flock range = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = which, .l_len = 1};
    return fcntl(list_file, F_OFD_GETLK, &range) == 0 && range.l_type != F_UNLCK;
}

static int64_t mark_offset(pid_t pid) {
    return ((int64_t)MARK_TAG << MARK_TAG_SHIFT) + ((int64_t)pid << MARK_PID_SHIFT);
}

void mark_process(unsigned step, int flags) {
    flags |= MARKED | (is_compatible() ? MARK_COMPATIBLE : 0);
    int64_t offset = mark_offset(getpid()) + ((int64_t)step << MARK_STEP_SHIFT) + flags;
    struct flock range = {.l_type = F_RDLCK, .l_whence = SEEK_SET, .l_start = offset, .l_len = 1};
    open_list();
    fcntl(list_file, F_SETLK, &range);
}

struct mark find_mark(pid_t first, pid_t last) {
    int64_t start = mark_offset(first);
    struct flock range = {
        .l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = start, .l_len = mark_offset(last + 1) - start};
    if (first > last || fcntl(list_file, F_GETLK, &range) < 0 || range.l_type == F_UNLCK || range.l_len != 1) {
        return (struct mark){0};
    }
    return (struct mark){.pid = range.l_start >> MARK_PID_SHIFT & PID_MAX,
                         .step = range.l_start >> MARK_STEP_SHIFT,
                         .flags = range.l_start % (1 << MARK_STEP_SHIFT)};
}

int is_marked(pid_t pid) {
    return find_mark(pid, pid).flags != 0;
}

int count_nodes(void) {
    int count = 1;
    for (const char *at = getenv("FOFOCA_NODES"); at && *at; at++) {
        count += *at == ',';
    }
    return count < NODES_MAX ? count : NODES_MAX;
}

/* Parse a count for each node from a text such as "4(x3),2". */
static void parse_counts(const char *text, int *counts, int nodes, int minimum) {
    char *next = (char *)text;
    for (int node = 0, count = minimum; node < nodes;) {
        int times = nodes;
        if (*next) {
            count = strtol(next, &next, 10);
            times = 1;
        }
        if (!strncmp(next, "(x", 2)) {
            times = strtol(next + 2, &next, 10);
            next += *next == ')';
        }
        next = *next == ',' ? next + 1 : (char *)"";
        for (int each = 0; node < nodes && each < times; each++) {
            counts[node++] = count > minimum ? count : minimum;
        }
    }
}

void count_cpus(int *cpus, int nodes) {
    parse_counts(env_text("SLURM_JOB_CPUS_PER_NODE", "1"), cpus, nodes, 1);
}

enum { STEP_IDS_PER_NODE = 1000000 };

static int is_on(const struct step *step, int node) {
    return step->nodes[node / 8] >> node % 8 & 1;
}

static uint64_t first_gpus(uint64_t of, int count) {
    return count > 0 && of ? (of & -of) | first_gpus(of & (of - 1), count - 1) : 0;
}

/* Return whether a node with `cpus` of the job's cores has memory for another step. An oversized step runs alone. */
static int has_memory(int cpus, int64_t used_mb, int64_t needed_mb) {
    if (!used_mb || !needed_mb) {
        return 1;
    }
    int64_t total_mb = env_number("SLURM_MEM_PER_NODE", 0);
    if (!total_mb) {
        total_mb = (int64_t)env_number("SLURM_MEM_PER_CPU", 0) * cpus;
    }
    if (!total_mb) {
        total_mb = (int64_t)env_number("SLURM_MEM_PER_GPU", 0) * env_number("SLURM_GPUS_ON_NODE", 0);
    }
    return !total_mb || used_mb + needed_mb <= total_mb;
}

/* Select nodes with enough free resources, store them in `nodes`, and return whether enough were found. `gpus` is
 * narrowed to the GPUs that are free on all selected nodes. */
static int choose_nodes(int *nodes, const struct demand *demand, uint64_t *gpus) {
    int all = count_nodes(), count = demand->node_count, cpus = demand->cpus;
    const int *wanted = demand->wanted;
    int64_t used_mb[NODES_MAX] = {0};
    int capacity[NODES_MAX] = {0}, gpu_counts[NODES_MAX] = {0}, used[NODES_MAX] = {0}, found = 0;
    uint64_t taken[NODES_MAX] = {0};
    count_cpus(capacity, all);
    parse_counts(env_text("SLURM_FOFOCA_GPUS_PER_NODE", env_text("SLURM_GPUS_ON_NODE", "0")), gpu_counts, all, 0);
    for (int each = 0; each < STEPS_MAX; each++) {
        struct step *step = &list->steps[each];
        if (step->srun_pid && !is_locked(STEP + each)) {
            step->srun_pid = 0;
            step->code = 137;
            step->oom_ruled_out = 1;
            step->ended_ms = now_ms();
        }
        for (int node = 0; step->srun_pid && node < all; node++) {
            if (is_on(step, node)) {
                used[node] += step->cpus;
                used_mb[node] += step->running.memory_mb;
                taken[node] |= __builtin_popcountll(step->gpus) > gpu_counts[node] ? ~0ULL : step->gpus;
            }
        }
    }
    int candidates = wanted ? demand->wanted_count : all, with_cpus = 0, with_gpus = 0;
    for (int index = 0; index < candidates; index++) {
        int node = wanted ? wanted[index] : index;
        with_gpus += gpu_counts[node] >= demand->gpus;
        with_cpus += gpu_counts[node] >= demand->gpus && capacity[node] >= cpus;
    }
    /* If too few nodes are large enough, the step takes all cores or GPUs of a smaller one. */
    for (int index = 0; found < count && index < candidates; index++) {
        int node = wanted ? wanted[index] : index;
        int needed_cpus = with_cpus >= count || cpus < capacity[node] ? cpus : capacity[node];
        int takes_all_gpus = with_gpus < count && gpu_counts[node] < demand->gpus;
        uint64_t own_gpus = first_gpus(~0ULL, gpu_counts[node]), free_gpus = own_gpus & ~taken[node];
        int has_gpus = takes_all_gpus ? free_gpus == own_gpus : __builtin_popcountll(*gpus & free_gpus) >= demand->gpus;
        if (capacity[node] - used[node] < needed_cpus || !has_gpus ||
            !has_memory(capacity[node], used_mb[node], demand->memory_mb)) {
            continue;
        }
        nodes[found++] = node;
        if (!takes_all_gpus) {
            *gpus &= free_gpus;
        }
    }
    return found == count;
}

struct step *claim(int *nodes, const struct demand *demand) {
    int count = demand->node_count, overlaps = demand->overlaps, slot = 0;
    const int *wanted = demand->wanted;
    uint64_t gpus;
    static struct step unlisted;
    for (int each = 0; overlaps && each < count; each++) {
        nodes[each] = wanted ? wanted[each] : each;
    }
    if (overlaps && getenv(LAUNCHER_VARIABLE)) {
        unlisted.id = env_number("SLURM_STEP_ID", 0);
        return &unlisted;
    }
    if (!overlaps) {
        lock(NEXT, F_WRLCK);
    }
    for (;; usleep(POLL_MS * 1000)) {
        lock(LIST, F_WRLCK);
        gpus = ~0ULL;
        if (overlaps || choose_nodes(nodes, demand, &gpus)) {
            break;
        }
        lock(LIST, F_UNLCK);
    }
    /* Reuse the slot of the step that finished first. */
    for (int each = 1; each < STEPS_MAX; each++) {
        struct step *step = &list->steps[each], *best = &list->steps[slot];
        if (!step->srun_pid && (best->srun_pid || step->ended_ms < best->ended_ms)) {
            slot = each;
        }
    }
    /* Each node has a list, because a step can start further steps there. Their ids must not collide. */
    if (!list->next) {
        list->next = env_number("FOFOCA_NODE_PLACE", 0) * STEP_IDS_PER_NODE;
    }
    struct step *step = &list->steps[slot];
    *step = (struct step){.id = list->next++,
                          .srun_pid = getpid(),
                          .tasks = demand->tasks,
                          .cpus = overlaps ? 0 : demand->cpus,
                          .takes_requests = demand->takes_requests,
                          .running = {demand->limit_s, overlaps ? 0 : demand->memory_mb},
                          .node_count = count,
                          .started_ms = now_ms(),
                          .gpus = overlaps ? 0 : first_gpus(gpus, demand->gpus)};
    snprintf(step->name, sizeof step->name, "%s", demand->name);
    claimed_at_ms = monotonic_ms();
    for (int each = 0; each < count; each++) {
        step->nodes[nodes[each] / 8] |= 1 << nodes[each] % 8;
    }
    lock(STEP + slot, F_WRLCK);
    lock(LIST, F_UNLCK);
    if (!overlaps) {
        lock(NEXT, F_UNLCK);
    }
    return step;
}

int64_t step_deadline(const struct step *step) {
    return step->running.limit_s && !step->timed_out ? claimed_at_ms + step->running.limit_s * 1000LL : 0;
}

void end_step(struct step *step, int code, int64_t cpu_ms, int64_t peak_kb) {
    if (!step) {
        return;
    }
    lock(LIST, F_WRLCK);
    step->code = code;
    step->cpu_ms = cpu_ms;
    step->peak_kb = peak_kb;
    step->ended_ms = now_ms();
    step->srun_pid = 0;
    lock(LIST, F_UNLCK);
}

void cancel_claim(struct step *step) {
    lock(LIST, F_WRLCK);
    if (list->next == step->id + 1) {
        list->next--;
    }
    memset(step, 0, sizeof *step);
    lock(LIST, F_UNLCK);
}
