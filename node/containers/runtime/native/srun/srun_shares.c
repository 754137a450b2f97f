#include "srun_shares.h"

#include "srun_support.h"

/* The job's resources on each node, and what its running steps use of them. */
static struct job_node {
    int cpus, gpu_count, free_cpus;
    uint64_t free_gpus;
    int64_t used_mb;
} job_nodes[NODES_MAX];

static uint64_t first_gpus(uint64_t of, int count) {
    return count > 0 && of ? (of & -of) | first_gpus(of & (of - 1), count - 1) : 0;
}

static int smaller(int first, int second) {
    return first < second ? first : second;
}

static void load_job_nodes(void) {
    int count = count_nodes(), cpus[NODES_MAX], gpus[NODES_MAX];
    count_cpus(cpus, count);
    count_gpus(gpus, count);
    for (int node = 0; node < count; node++) {
        job_nodes[node] = (struct job_node){cpus[node], gpus[node], cpus[node], first_gpus(~0ULL, gpus[node]), 0};
    }
    for (const struct step *step = list->steps; step < list->steps + STEPS_MAX; step++) {
        for (int node = 0; step->srun_pid && node < count; node++) {
            if (step->nodes[node / 8] >> node % 8 & 1) {
                job_nodes[node].free_cpus -= step->cpus;
                job_nodes[node].used_mb += step->running.memory_mb;
                job_nodes[node].free_gpus &= __builtin_popcountll(step->gpus) > gpus[node] ? 0 : ~step->gpus;
            }
        }
    }
}

static int candidate_count(const struct demand *demand) {
    return demand->wanted ? demand->wanted_count : count_nodes();
}

static int candidate(const struct demand *demand, int index) {
    return demand->wanted ? demand->wanted[index] : index;
}

/* Return whether a node has memory for another step. An oversized step runs alone. */
static int has_memory(const struct job_node *node, int64_t needed_mb) {
    if (!node->used_mb || !needed_mb) {
        return 1;
    }
    int64_t total_mb = env_number("SLURM_MEM_PER_NODE", 0);
    if (!total_mb) {
        total_mb = (int64_t)env_number("SLURM_MEM_PER_CPU", 0) * node->cpus;
    }
    if (!total_mb) {
        total_mb = (int64_t)env_number("SLURM_MEM_PER_GPU", 0) * env_number("SLURM_GPUS_ON_NODE", 0);
    }
    return !total_mb || node->used_mb + needed_mb <= total_mb;
}

static struct share share_of(const struct demand *demand, int tasks, int gpu_count) {
    const struct division *division = demand->division;
    int64_t memory_mb = division->task_memory_mb ? (int64_t)tasks * division->task_memory_mb : demand->memory_mb;
    return (struct share){.tasks = tasks,
                          .cpus = division->task_cpus ? tasks * division->task_cpus : demand->cpus,
                          .gpu_count = gpu_count,
                          .memory_mb = memory_mb < UINT32_MAX ? memory_mb : UINT32_MAX};
}

struct share planned_share(const struct demand *demand, int position) {
    if (!demand->division) {
        return (struct share){.cpus = demand->cpus, .gpu_count = demand->gpus, .memory_mb = demand->memory_mb};
    }
    return share_of(demand, demand->division->tasks[position], demand->division->gpus[position]);
}

/* Give each planned share to the next candidate that has it free. Return whether all shares have a node. */
static int follow_plan(const struct demand *demand, struct share *shares) {
    int count = demand->node_count, candidates = candidate_count(demand), found = 0, with_cpus = 0, with_gpus = 0;
    uint64_t common_gpus = ~0ULL;
    for (int index = 0; index < candidates; index++) {
        const struct job_node *node = &job_nodes[candidate(demand, index)];
        with_gpus += node->gpu_count >= demand->gpus;
        with_cpus += node->gpu_count >= demand->gpus && node->cpus >= demand->cpus;
    }
    /* If too few nodes are large enough, the step takes all cores or GPUs of a smaller one. */
    for (int index = 0; found < count && index < candidates; index++) {
        const struct job_node *node = &job_nodes[candidate(demand, index)];
        struct share share = planned_share(demand, found);
        int needed_cpus = with_cpus >= count ? share.cpus : smaller(share.cpus, node->cpus);
        int takes_all_gpus = with_gpus < count && node->gpu_count < share.gpu_count;
        int has_gpus = takes_all_gpus ? node->free_gpus == first_gpus(~0ULL, node->gpu_count)
                                      : __builtin_popcountll(common_gpus & node->free_gpus) >= share.gpu_count;
        if (node->free_cpus < needed_cpus || !has_gpus || !has_memory(node, share.memory_mb)) {
            continue;
        }
        share.node = candidate(demand, index);
        shares[found++] = share;
        if (!demand->division && !takes_all_gpus) {
            common_gpus &= node->free_gpus;
        }
    }
    for (struct share *share = shares; share < shares + found; share++) {
        share->gpus = first_gpus(demand->division ? job_nodes[share->node].free_gpus : common_gpus, share->gpu_count);
    }
    return found == count;
}

/* Return a node with the most tasks and GPUs that it could run now. It has 0 tasks if the step cannot use it. */
static struct share free_share(const struct demand *demand, int index) {
    const struct division *division = demand->division;
    const struct job_node *node = &job_nodes[candidate(demand, index)];
    int gpus = __builtin_popcountll(node->free_gpus), tasks = node->free_cpus / division->task_cpus;
    if (division->task_gpus) {
        tasks = smaller(tasks, gpus / division->task_gpus);
    } else if (gpus < (division->total_gpus ? 1 : demand->gpus)) {
        tasks = 0;
    }
    while (tasks > 0 && !has_memory(node, share_of(demand, tasks, 0).memory_mb)) {
        tasks--;
    }
    return (struct share){.node = candidate(demand, index), .tasks = smaller(tasks, TASKS_MAX), .gpu_count = gpus};
}

/* Divide `total` as evenly as the limits allow. Return whether all of it was assigned. */
static int divide(int total, const int *limits, int *parts, int count) {
    for (int position = 0; position < count; position++) {
        parts[position] = 0;
    }
    for (int before = -1; total && total != before;) {
        before = total;
        for (int position = 0; total && position < count; position++) {
            int takes_one = parts[position] < limits[position];
            parts[position] += takes_one;
            total -= takes_one;
        }
    }
    return !total;
}

/* Return the position of the share that adds least to the step's tasks and to its total of GPUs. */
static int least_useful(const struct demand *demand, const struct share *shares) {
    int least = 0, total_gpus = demand->division->total_gpus;
    int64_t lowest = INT64_MAX;
    for (int position = 0; position <= demand->node_count; position++) {
        int64_t tasks = smaller(shares[position].tasks, demand->tasks);
        int64_t gpus = smaller(shares[position].gpu_count, total_gpus);
        int64_t value = total_gpus ? tasks * total_gpus + gpus * demand->tasks : tasks;
        if (value <= lowest) {
            lowest = value;
            least = position;
        }
    }
    return least;
}

/* Divide the step among the candidates that have the most free, in their order. Return whether it fits. */
static int use_free_resources(const struct demand *demand, struct share *shares) {
    static struct share best[NODES_MAX + 1];
    const struct division *division = demand->division;
    int count = demand->node_count, found = 0, candidates = candidate_count(demand);
    int task_limits[NODES_MAX], gpu_limits[NODES_MAX], tasks[NODES_MAX], gpus[NODES_MAX];
    for (int index = 0; index < candidates; index++) {
        best[found] = free_share(demand, index);
        found += best[found].tasks > 0;
        if (found > count) {
            for (int position = least_useful(demand, best); position < count; position++) {
                best[position] = best[position + 1];
            }
            found--;
        }
    }
    for (int position = 0; position < found; position++) {
        task_limits[position] = best[position].tasks;
        gpu_limits[position] = best[position].gpu_count;
    }
    if (found < count || !divide(demand->tasks, task_limits, tasks, count) ||
        !divide(division->total_gpus, gpu_limits, gpus, count)) {
        return 0;
    }
    for (int position = 0; position < count; position++) {
        int gpu_count = division->total_gpus ? gpus[position] : demand->gpus;
        if (division->task_gpus) {
            gpu_count = tasks[position] * division->task_gpus;
        }
        shares[position] = share_of(demand, tasks[position], gpu_count);
        shares[position].node = best[position].node;
        shares[position].gpus = first_gpus(job_nodes[best[position].node].free_gpus, gpu_count);
    }
    return 1;
}

int choose_shares(const struct demand *demand, struct share *shares) {
    load_job_nodes();
    if (follow_plan(demand, shares)) {
        return 1;
    }
    const struct division *division = demand->division;
    return division && division->is_flexible && division->task_cpus && use_free_resources(demand, shares);
}
