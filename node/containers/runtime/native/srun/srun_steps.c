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

#include "srun_shares.h"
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
    flags |= MARKED;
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

void count_gpus(int *gpus, int nodes) {
    parse_counts(env_text("SLURM_FOFOCA_GPUS_PER_NODE", env_text("SLURM_GPUS_ON_NODE", "0")), gpus, nodes, 0);
}

enum { STEP_IDS_PER_NODE = 1000000, DAEMONS_WAIT_MS = 2000 };

/* The record of the step that starts an MPI launcher's daemons, which belong to the launcher's step. */
static struct step unlisted;

/* The further entries of the uneven step that this process has claimed. */
static struct step *reservations[NODES_MAX];

static int reservation_count;

static void end_abandoned_steps(void) {
    for (int slot = 0; slot < STEPS_MAX; slot++) {
        struct step *step = &list->steps[slot];
        if (step->srun_pid && !is_locked(STEP + slot)) {
            step->srun_pid = 0;
            step->code = 137;
            step->oom_ruled_out = 1;
            step->ended_ms = now_ms();
        }
    }
}

/* Return the entry that finished first, or NULL if all are in use. */
static struct step *oldest_entry(void) {
    struct step *oldest = NULL;
    for (struct step *step = list->steps; step < list->steps + STEPS_MAX; step++) {
        if (!step->srun_pid && (!oldest || step->ended_ms < oldest->ended_ms)) {
            oldest = step;
        }
    }
    return oldest;
}

/* Add an entry that this process holds, for a share's resources. The table must have a free entry. */
static struct step *add_entry(unsigned id, const struct share *share) {
    struct step *step = oldest_entry();
    *step = (struct step){.id = id,
                          .srun_pid = getpid(),
                          .cpus = share->cpus,
                          .running.memory_mb = share->memory_mb,
                          .gpus = share->gpus};
    lock(STEP + (step - list->steps), F_WRLCK);
    return step;
}

static void add_node(struct step *step, int node) {
    step->nodes[node / 8] |= 1 << node % 8;
}

/* Return the position of the first share that has the same resources as the one at `position`. */
static int first_equal(const struct share *shares, int position) {
    const struct share *own = &shares[position], *other = shares;
    while (other->cpus != own->cpus || other->gpus != own->gpus || other->memory_mb != own->memory_mb) {
        other++;
    }
    return other - shares;
}

static int count_distinct(const struct share *shares, int count) {
    int distinct = 0;
    for (int position = 0; position < count; position++) {
        distinct += first_equal(shares, position) == position;
    }
    return distinct;
}

static int has_free_entries(const struct share *shares, int count) {
    int distinct = count_distinct(shares, count), needed = distinct > 1 ? distinct + 1 : 1;
    for (int slot = 0; needed && slot < STEPS_MAX; slot++) {
        needed -= !list->steps[slot].srun_pid;
    }
    return !needed;
}

/* An entry has the same resources on all its nodes, so an uneven step needs one more for each size of share. */
static void reserve_uneven(const struct share *shares, int count) {
    static struct step *entries[NODES_MAX];
    for (int position = 0; position < count; position++) {
        int first = first_equal(shares, position);
        if (first == position) {
            entries[first] = reservations[reservation_count++] = add_entry(UINT32_MAX, &shares[first]);
        }
        add_node(entries[first], shares[position].node);
    }
}

struct step *claim(struct share *shares, const struct demand *demand) {
    int count = demand->node_count, overlaps = demand->overlaps;
    for (int each = 0; overlaps && each < count; each++) {
        shares[each] = (struct share){.node = demand->wanted ? demand->wanted[each] : each,
                                      .tasks = planned_share(demand, each).tasks};
    }
    if (overlaps && getenv(LAUNCHER_VARIABLE)) {
        unlisted.id = env_number("SLURM_STEP_ID", 0);
        lock(DAEMONS + unlisted.id, F_RDLCK);
        return &unlisted;
    }
    if (!overlaps) {
        lock(NEXT, F_WRLCK);
    }
    for (;; usleep(POLL_MS * 1000)) {
        lock(LIST, F_WRLCK);
        if (!overlaps || !oldest_entry()) {
            end_abandoned_steps();
        }
        if ((overlaps || choose_shares(demand, shares)) && has_free_entries(shares, count)) {
            break;
        }
        lock(LIST, F_UNLCK);
    }
    /* Each node has a list, because a step can start further steps there. Their ids must not collide. */
    if (!list->next) {
        list->next = env_number("FOFOCA_NODE_PLACE", 0) * STEP_IDS_PER_NODE;
    }
    int is_even = count_distinct(shares, count) == 1;
    struct step *step = add_entry(list->next++, is_even ? shares : &(struct share){0});
    step->tasks = demand->tasks;
    step->takes_requests = demand->takes_requests;
    step->running.limit_s = demand->limit_s;
    step->started_ms = now_ms();
    snprintf(step->name, sizeof step->name, "%s", demand->name);
    claimed_at_ms = monotonic_ms();
    for (int each = 0; each < count; each++) {
        add_node(step, shares[each].node);
    }
    if (!is_even) {
        reserve_uneven(shares, count);
    }
    lock(LIST, F_UNLCK);
    if (!overlaps) {
        lock(NEXT, F_UNLCK);
    }
    return step;
}

int64_t step_deadline(const struct step *step) {
    return step->running.limit_s && !step->timed_out ? claimed_at_ms + step->running.limit_s * 1000LL : 0;
}

static uint16_t fraction(double part, double whole) {
    return part < whole ? part / whole * UINT16_MAX + 0.5 : UINT16_MAX;
}

static void record_usage(struct step *step, const struct usage *usage) {
    step->cpu_ms = usage->cpu_ms;
    step->peak_kb = usage->peak_kb;
    step->has_details = usage->peaks_kb > 0;
    step->fractions.system_cpu = fraction(usage->system_ms, usage->cpu_ms);
    step->fractions.average_peak = fraction(usage->peaks_kb, (double)usage->peak_kb * step->tasks);
    step->peak_node = usage->peak_node;
    step->io.read_bytes = usage->read_bytes;
    step->io.written_bytes = usage->written_bytes;
}

/* Remove an entry that this process holds. Its lock must go too, because the next step can take the entry at once. */
static void remove_entry(struct step *step) {
    memset(step, 0, sizeof *step);
    lock(STEP + (step - list->steps), F_UNLCK);
}

void end_step(struct step *step, int code, const struct usage *usage) {
    if (step == &unlisted) {
        add_rank_usage(step->id, usage);
    }
    if (!step || step == &unlisted) {
        return;
    }
    lock(LIST, F_WRLCK);
    step->code = code;
    step->ended_ms = now_ms();
    step->srun_pid = 0;
    record_usage(step, usage);
    while (reservation_count) {
        remove_entry(reservations[--reservation_count]);
    }
    lock(LIST, F_UNLCK);
}

static struct step *find_rank_usage(unsigned id) {
    for (struct step *entry = list->steps; entry < list->steps + STEPS_MAX; entry++) {
        if (entry->has_rank_usage && entry->id == id) {
            return entry;
        }
    }
    return NULL;
}

void add_rank_usage(unsigned step, const struct usage *usage) {
    if (!list) {
        return;
    }
    lock(LIST, F_WRLCK);
    struct step *entry = find_rank_usage(step);
    if (!entry && (entry = oldest_entry())) {
        *entry = (struct step){.id = step, .has_rank_usage = 1, .ended_ms = now_ms()};
    }
    if (entry) {
        add_usage(&entry->rank_usage, usage);
    }
    lock(LIST, F_UNLCK);
}

int await_daemons(unsigned step) {
    int64_t deadline_ms = monotonic_ms() + DAEMONS_WAIT_MS;
    while (is_locked(DAEMONS + step) && !is_due(deadline_ms)) {
        usleep(POLL_MS * 1000);
    }
    return !is_locked(DAEMONS + step);
}

struct usage take_rank_usage(unsigned step) {
    struct usage usage = {0};
    lock(LIST, F_WRLCK);
    struct step *entry = list ? find_rank_usage(step) : NULL;
    if (entry) {
        usage = entry->rank_usage;
        remove_entry(entry);
    }
    lock(LIST, F_UNLCK);
    return usage;
}

void cancel_claim(struct step *step) {
    lock(LIST, F_WRLCK);
    if (list->next == step->id + 1) {
        list->next--;
    }
    memset(step, 0, sizeof *step);
    lock(LIST, F_UNLCK);
}
