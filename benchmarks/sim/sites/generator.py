"""Draw a site from consecutive weeks of a log. Its load, rules and target depend only on its history."""

from collections import defaultdict
from collections.abc import Sequence
from math import ceil, log
from random import Random
from typing import NamedTuple

from benchmarks.sim.sites.site import FUTURE_WEEKS, HISTORY_WEEKS, PRICE, SIZE_FACTOR_MAX, Offer, Site, wait_s
from benchmarks.sim.sites.true_queue import (
    DAY_S,
    HOUR_S,
    NODE_CORES,
    NODE_GPUS,
    NODE_MEMORY_GIB,
    WEEK_S,
    Closure,
    Job,
    Node,
    Rules,
    TrueQueue,
)
from benchmarks.sim.sites.workloads import LOGS, Submission, sample

KINDS = ("policy", "mixed", "limits", "holds", "maintenance", "reservations", "memory", "gpus", "plain")
SECOND_OFFERS = {
    "gpus": Offer("half", Node(8, 32, 4), 400),
    "memory": Offer("large", Node(16, 192, 0), 1300),
    "plain": Offer("dense", Node(32, 64, 0), 1400),
    "varied": Offer("dense", Node(32, 64, 0), 1400),
}
"""The alternative to today's node type, by the kind of site. Each is cheaper per unit of one resource."""
POLICIES = ("fcfs", "shortest", "largest", "favourites")
ROUND_TARGETS_H = (0.25, 0.5, 1, 2, 3, 4, 6, 8, 12, 18, 24, 36, 48, 72, 96, 168)
HISTORY_S = HISTORY_WEEKS * WEEK_S
ALL_NODES = 1_000_000


class Recipe(NamedTuple):
    """The identity of a site, from which everything else is drawn."""

    log: str
    number: int
    has_choice: bool = False
    """Whether the site can buy a second node type."""

    @property
    def kind(self) -> str:
        kinds = tuple(SECOND_OFFERS) if self.has_choice else KINDS
        return kinds[(2 * list(LOGS).index(self.log) + self.number) % len(kinds)]

    @property
    def history_weeks(self) -> int:
        return LOGS[self.log].history_weeks

    @property
    def name(self) -> str:
        suffix = "-choice" if self.has_choice else ""
        return f"{self.log}-{self.number}-{self.kind}{suffix}"


def generate(recipe: Recipe) -> Site:
    rng = Random(recipe.name)
    nodes = rng.randint(16, 36)
    growth_percent = rng.choice((0, 10, 20, 30, 30, 50))
    node = Node(gpus=NODE_GPUS if recipe.kind == "gpus" else 0)
    offers = [Offer("same", node, PRICE)]
    if recipe.has_choice:
        offers.append(SECOND_OFFERS[recipe.kind])
    jobs = _sized_jobs(recipe, nodes, rng)
    history = [job for job in jobs if job.submit_s < HISTORY_S]
    rules = _rules(recipe, history, nodes, rng)
    metric = rng.choice(("p95_wait", "p95_wait", "mean_wait"))

    queue = TrueQueue(history, [node] * nodes, rules)
    recorded_s = wait_s(queue, history, 0, HISTORY_S, metric)
    ample_queue = TrueQueue(history, [node] * nodes * SIZE_FACTOR_MAX, rules)
    unavoidable_s = wait_s(ample_queue, history, 0, HISTORY_S, metric)
    # Some operators want shorter waits, some want today's waits, and some can accept longer ones.
    wanted_s = max(recorded_s * rng.choice((0.25, 0.5, 1, 1, 2)), 2 * unavoidable_s, HOUR_S / 2)
    target_s = round(HOUR_S * min(ROUND_TARGETS_H, key=lambda hours: abs(log(hours * HOUR_S / wanted_s))))

    later = [job._replace(submit_s=job.submit_s - HISTORY_S) for job in jobs[len(history) :]]
    future = _grown(later, growth_percent / 100, rng)
    return Site(nodes, offers, growth_percent, metric, target_s, history, queue.starts_s, rules, future)


def _sized_jobs(recipe: Recipe, nodes: int, rng: Random) -> list[Job]:
    """Return the log's jobs from a random week, scaled so that the history has a random load."""
    weeks = recipe.history_weeks + FUTURE_WEEKS
    history_s = recipe.history_weeks * WEEK_S
    offset_s = HISTORY_S - history_s  # Histories of all lengths end at the same time.
    begin_s = rng.randint(0, LOGS[recipe.log].weeks - weeks) * WEEK_S
    submissions = [
        job._replace(submit_s=job.submit_s - begin_s + offset_s)
        for job in sample(LOGS[recipe.log])
        if 0 <= job.submit_s - begin_s < weeks * WEEK_S
    ]
    history = [job for job in submissions if job.submit_s < HISTORY_S]
    wanted_core_s = rng.uniform(0.5, 0.85) * nodes * NODE_CORES * history_s
    cores_max = nodes // 2 * NODE_CORES
    scale = wanted_core_s / sum(job.size * job.run_s for job in history)
    for _ in range(5):  # The bound on a job's size makes the load a nonlinear function of the scale.
        scale *= wanted_core_s / sum(min(cores_max, job.size * scale) * job.run_s for job in history)
    held_share = rng.uniform(0.1, 0.3) if recipe.kind in ("holds", "mixed") else 0.0
    mean_hold_s = HOUR_S * rng.uniform(2, 6)

    def sized(source: Submission) -> Job:
        job = _shaped(source, min(cores_max, source.size * scale), recipe.kind)
        if rng.random() < held_share:
            return job._replace(hold_s=round(rng.expovariate(1 / mean_hold_s)))
        return job

    return [sized(job) for job in submissions]


def _shaped(source: Submission, size: float, kind: str) -> Job:
    """Return a job whose share of the site's scarce resource corresponds to `size` cores."""
    nodes = max(1, round(size / NODE_CORES))
    cores = min(NODE_CORES, max(1, round(size)))
    job = Job(source.submit_s, source.run_s, source.limit_s, source.user, nodes, cores, 2 * cores)
    if kind == "memory":
        return job._replace(cores=ceil(cores / (2 + job.user % 3)), memory_gib=cores * NODE_MEMORY_GIB // NODE_CORES)
    if kind == "varied":
        return job._replace(memory_gib=cores * (1 + job.user % 4))
    if kind == "gpus":
        gpus = cores * NODE_GPUS // NODE_CORES
        return job._replace(cores=max(1, gpus), gpus=gpus)
    return job


def _node_s(jobs: Sequence[Job]) -> float:
    """Return the demand in node seconds. Each job counts with the resource of which it uses the largest share."""
    return sum(
        job.run_s * job.nodes * max(job.cores / NODE_CORES, job.memory_gib / NODE_MEMORY_GIB, job.gpus / NODE_GPUS)
        for job in jobs
    )


def _grown(jobs: Sequence[Job], growth: float, rng: Random) -> list[Job]:
    """Add the announced growth to the log's own drift. Random batches of one user and day recur in random weeks."""
    by_user_and_day = defaultdict(list)
    for job in jobs:
        by_user_and_day[job.user, job.submit_s // DAY_S].append(job)
    batches = list(by_user_and_day.values())
    rng.shuffle(batches)
    grown = list(jobs)
    missing_node_s = growth * _node_s(jobs)
    while missing_node_s > 0:
        batch = batches.pop()
        missing_node_s -= _node_s(batch)
        week_s = rng.randrange(FUTURE_WEEKS) * WEEK_S
        grown += [job._replace(submit_s=week_s + job.submit_s % WEEK_S) for job in batch]
    return sorted(grown)


def _rules(recipe: Recipe, history: Sequence[Job], nodes: int, rng: Random) -> Rules:
    kind = recipe.kind
    if kind == "policy":
        return Rules(rng.choice(POLICIES))
    if kind in ("maintenance", "mixed"):
        rules = Rules(rng.choice(POLICIES[1:])) if kind == "mixed" else Rules()
        every_days = rng.choice((14, 21, 28))
        first_s = rng.randrange(3, every_days) * DAY_S + 8 * HOUR_S
        length_s = rng.choice((8, 12, 24)) * HOUR_S
        return rules._replace(closure=Closure(first_s, every_days * DAY_S, length_s, ALL_NODES))
    if kind == "reservations":
        first_s = rng.randrange(4) * DAY_S + 8 * HOUR_S
        length_s = rng.choice((10, 34, 58)) * HOUR_S
        return Rules(closure=Closure(first_s, WEEK_S, length_s, round(nodes * rng.uniform(0.2, 0.4))))
    if kind != "limits":
        return Rules()
    if rng.random() < 0.5:
        return Rules(user_cores_max=round(nodes * rng.uniform(0.5, 0.7)) * NODE_CORES)
    mean_jobs: dict[int, float] = defaultdict(float)
    for job in history:
        mean_jobs[job.user] += job.run_s / (recipe.history_weeks * WEEK_S)
    return Rules(user_jobs_max=ceil(3 * max(mean_jobs.values())) + 1)
