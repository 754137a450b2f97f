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

struct list *list;

static int list_file = -1;

void open_list(void) {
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

int count_nodes(void) {
    int count = 1;
    for (const char *at = getenv("FOFOCA_NODES"); at && *at; at++) {
        count += *at == ',';
    }
    return count < NODES_MAX ? count : NODES_MAX;
}

void count_cpus(int *cpus, int nodes) {
    const char *text = getenv("SLURM_JOB_CPUS_PER_NODE");
    char *next = (char *)(text ? text : "1");
    for (int node = 0, count = 1; node < nodes;) {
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
            cpus[node++] = count > 0 ? count : 1;
        }
    }
}

enum { STEP_IDS_PER_NODE = 1000000 };

static int is_on(const struct step *step, int node) {
    return step->nodes[node / 8] >> node % 8 & 1;
}

static uint64_t first_gpus(uint64_t of, int count) {
    return count > 0 && of ? (of & -of) | first_gpus(of & (of - 1), count - 1) : 0;
}

/* Select `count` nodes with enough free resources, store them in `nodes`, and return whether enough were found. If
 * `wanted` is set, only those nodes are considered. `gpus` is narrowed to the GPUs that are free on all selected
 * nodes. */
static int choose_nodes(int *nodes, int count, int cpus, const int *wanted, int all, int gpu_count, uint64_t *gpus) {
    int capacity[NODES_MAX], used[NODES_MAX] = {0}, found = 0;
    uint64_t taken[NODES_MAX] = {0};
    count_cpus(capacity, all);
    for (int each = 0; each < STEPS_MAX; each++) {
        struct step *step = &list->steps[each];
        if (step->srun_pid && !is_locked(STEP + each)) {
            step->srun_pid = 0;
            step->code = 137;
            step->ended_ms = now_ms();
        }
        for (int node = 0; step->srun_pid && node < all; node++) {
            if (is_on(step, node)) {
                used[node] += step->cpus;
                taken[node] |= step->gpus;
            }
        }
    }
    int large_enough = 0;
    for (int node = 0; node < all; node++) {
        large_enough += capacity[node] >= cpus;
    }
    int can_fit = !wanted && large_enough >= count;
    for (int each = 0; found < count && each < (wanted ? count : all); each++) {
        /* An oversized step needs an idle node. */
        int node = wanted ? wanted[each] : each, need = can_fit || cpus < capacity[node] ? cpus : capacity[node];
        if (capacity[node] - used[node] < need || __builtin_popcountll(*gpus & ~taken[node]) < gpu_count) {
            continue;
        }
        nodes[found++] = node;
        *gpus &= ~taken[node];
    }
    return found == count;
}

struct step *claim(int *nodes, int count, int tasks, int cpus, const int *wanted, int overlaps, const char *name,
                   int gpu_count) {
    int all = count_nodes(), slot = 0;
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
        gpus = first_gpus(~0ULL, env_number("SLURM_GPUS_ON_NODE", 0));
        if (overlaps || choose_nodes(nodes, count, cpus, wanted, all, gpu_count, &gpus)) {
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
                          .tasks = tasks,
                          .cpus = overlaps ? 0 : cpus,
                          .node_count = count,
                          .started_ms = now_ms(),
                          .gpus = overlaps ? 0 : first_gpus(gpus, gpu_count)};
    snprintf(step->name, sizeof step->name, "%s", name);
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
