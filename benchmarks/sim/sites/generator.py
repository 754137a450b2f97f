"""Generate a site's history, and find the smallest cluster that meets its target on its later workload."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import cycle, islice
from math import ceil, log
from random import Random
from statistics import fmean
from typing import NamedTuple

from benchmarks.sim.sites.true_queue import (
    DAY_S,
    HOUR_S,
    NODE_CORES,
    NODE_GPUS,
    NODE_MEMORY_GIB,
    WEEK_S,
    Closure,
    Job,
    Rules,
    TrueQueue,
)
from benchmarks.sim.sites.workloads import HALVES, Submission

KINDS = ("policy", "mixed", "limits", "holds", "maintenance", "reservations", "memory", "gpus", "plain", "hopeless")
POLICIES = ("fcfs", "shortest", "largest", "favourites")
SITES_PER_WORKLOAD = 8
HISTORY_WEEKS = 6
PERIOD_S = 2 * WEEK_S
FUTURE_PERIODS = 10
MISSES_MAX = 1
"""The number of future periods that may miss the target. This corresponds to the default confidence of 90%."""
SIZE_FACTOR_MAX = 4
"""If a cluster of this many times today's size misses the target, no purchase helps."""
ROUND_TARGETS_H = (0.25, 0.5, 1, 2, 3, 4, 6, 8, 12, 18, 24, 36, 48, 72, 96, 168)
BEGIN_UNIX_S = 1_767_571_200  # A Monday at midnight.
ALL_NODES = 1_000_000


class Recipe(NamedTuple):
    """The identity of a site, from which everything else is drawn."""

    half: str
    workload: str
    kind: str
    number: int
    repeat: int
    """Distinguishes the sites of one workload and kind, which differ in everything that is drawn."""

    @property
    def name(self) -> str:
        suffix = f"-{self.repeat}" if self.repeat else ""
        return f"{self.workload}-{self.kind}{suffix}"


class Site(NamedTuple):
    """The question that a site poses, and its answer. A planner receives only the first five fields."""

    nodes: int
    gpus_per_node: int
    growth_percent: int
    metric: str
    target_s: int
    recorded_s: float
    load: float
    rules: str
    nodes_needed: int | None
    """The smallest sufficient total, which is at least `nodes`. It is None if no purchase helps."""


def recipes(half: str, repeats: int) -> list[Recipe]:
    workloads = [workload for workload in HALVES[half] for _ in range(SITES_PER_WORKLOAD)]
    return [
        Recipe(half, workload, KINDS[number % len(KINDS)], number, repeat)
        for repeat in range(repeats)
        for number, workload in enumerate(workloads)
    ]


def generate(recipe: Recipe) -> tuple[Site, str]:
    """Return a site and its history as sacct output."""
    rng = Random(recipe.name)
    nodes = rng.randint(16, 36)
    growth_percent = rng.choice((0, 10, 20, 30, 30, 50))
    weeks = _sized_weeks(recipe, nodes, rng)
    history = _concatenate(weeks[:HISTORY_WEEKS])
    weekly_node_s = _node_s(history) / HISTORY_WEEKS
    future = _grown(weeks[HISTORY_WEEKS:], weekly_node_s * (1 + growth_percent / 100), rng)
    rules = _rules(recipe, history, nodes, rng)
    metric = rng.choice(("p95_wait", "p95_wait", "mean_wait"))

    recorded_s = _history_wait_s(history, nodes, rules, metric)
    unavoidable_s = _history_wait_s(history, nodes * SIZE_FACTOR_MAX, rules, metric)
    # Some operators want shorter waits, some want today's waits, and some can accept longer ones.
    wanted_s = max(recorded_s * rng.choice((0.25, 0.5, 1, 1, 2)), 2 * unavoidable_s, HOUR_S / 2)
    if recipe.kind == "hopeless":
        wanted_s = max(1, unavoidable_s / 2)
    target_s = round(HOUR_S * min(ROUND_TARGETS_H, key=lambda hours: abs(log(hours * HOUR_S / wanted_s))))

    sizes = range(nodes, nodes * SIZE_FACTOR_MAX + 1)
    position = bisect_left(sizes, True, key=lambda size: meets_target(future, size, rules, metric, target_s))
    nodes_needed = sizes[position] if position < len(sizes) else None
    gpus = NODE_GPUS if recipe.kind == "gpus" else 0
    load = weekly_node_s / (nodes * WEEK_S)
    site = Site(nodes, gpus, growth_percent, metric, target_s, recorded_s, load, repr(rules), nodes_needed)
    return site, "".join(_sacct_lines(history, nodes, rules))


def meets_target(jobs: Sequence[Job], nodes: int, rules: Rules, metric: str, target_s: int) -> bool:
    """Return whether enough periods meet the target. The first week fills the cluster and does not count."""
    queue = TrueQueue(jobs, nodes, rules)
    misses = 0
    for period in range(FUTURE_PERIODS):
        begin_s = WEEK_S + period * PERIOD_S
        misses += _wait_s(queue, jobs, begin_s, begin_s + PERIOD_S, metric) >= target_s
        if misses > MISSES_MAX:
            return False
    return True


def _history_wait_s(history: Sequence[Job], nodes: int, rules: Rules, metric: str) -> float:
    return _wait_s(TrueQueue(history, nodes, rules), history, 0, HISTORY_WEEKS * WEEK_S, metric)


def _wait_s(queue: TrueQueue, jobs: Sequence[Job], begin_s: int, end_s: int, metric: str) -> float:
    """Advance the queue until the jobs that were submitted in a period have started, and return their metric."""
    waits_s = []
    now_s = end_s
    for index in range(bisect_left(jobs, (begin_s,)), bisect_left(jobs, (end_s,))):
        while index not in queue.starts_s:
            queue.run_until(now_s)
            now_s += DAY_S
        waits_s.append(queue.starts_s[index] - jobs[index].submit_s)
    if metric == "mean_wait":
        return fmean(waits_s)
    return sorted(waits_s)[ceil(0.95 * len(waits_s)) - 1]


def _sized_weeks(recipe: Recipe, nodes: int, rng: Random) -> list[list[Job]]:
    """Return the workload from a random week, wrapping at its end, with jobs that are scaled to a random load."""
    weeks = HALVES[recipe.half][recipe.workload].weeks(rng)
    first = rng.randrange(len(weeks) - HISTORY_WEEKS)
    weeks = weeks[first:] + weeks[:first]
    history = [job for week in weeks[:HISTORY_WEEKS] for job in week]
    wanted_core_s = rng.uniform(0.5, 0.85) * nodes * NODE_CORES * HISTORY_WEEKS * WEEK_S
    cores_max = nodes // 2 * NODE_CORES
    scale = wanted_core_s / sum(job.size * job.run_s for job in history)
    for _ in range(5):  # The bound on a job's size makes the load a nonlinear function of the scale.
        scale *= wanted_core_s / sum(min(cores_max, job.size * scale) * job.run_s for job in history)
    held_share = 0.0
    if recipe.kind in ("holds", "mixed") or (recipe.kind == "hopeless" and _variant(recipe) % 2):
        held_share = rng.uniform(0.1, 0.3)
    mean_hold_s = HOUR_S * (24 if recipe.kind == "hopeless" else rng.uniform(2, 6))

    def sized(source: Submission) -> Job:
        job = _shaped(source, min(cores_max, source.size * scale), recipe.kind)
        if rng.random() < held_share:
            return job._replace(hold_s=round(rng.expovariate(1 / mean_hold_s)))
        return job

    return [[sized(job) for job in week] for week in weeks]


def _variant(recipe: Recipe) -> int:
    """Return the site's number among the sites of its kind."""
    return recipe.number // len(KINDS)


def _shaped(source: Submission, size: float, kind: str) -> Job:
    """Return a job whose share of the site's scarce resource corresponds to `size` cores."""
    nodes = max(1, round(size / NODE_CORES))
    cores = min(NODE_CORES, max(1, round(size)))
    job = Job(source.submit_s, source.run_s, source.limit_s, source.user, nodes, cores, 2 * cores)
    if kind == "memory":
        return job._replace(cores=ceil(cores / (2 + job.user % 3)), memory_gib=cores * NODE_MEMORY_GIB // NODE_CORES)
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


def _concatenate(weeks: Sequence[Sequence[Job]]) -> list[Job]:
    return sorted(job for number, week in enumerate(weeks) for job in _shifted(week, number))


def _shifted(jobs: Sequence[Job], weeks: int) -> list[Job]:
    return [job._replace(submit_s=job.submit_s % WEEK_S + weeks * WEEK_S) for job in jobs]


def _grown(later_weeks: Sequence[Sequence[Job]], weekly_node_s: float, rng: Random) -> list[Job]:
    """Return the later weeks with the given mean demand, so that the growth which a planner receives is correct.

    A session is one user's jobs of one day. Random sessions are dropped, or repeated in other weeks.
    """
    weeks = 1 + FUTURE_PERIODS * PERIOD_S // WEEK_S
    by_session = defaultdict(list)
    for job in _concatenate(list(islice(cycle(later_weeks), weeks))):
        by_session[job.user, job.submit_s // DAY_S].append(job)
    sessions = list(by_session.values())
    rng.shuffle(sessions)
    jobs = []
    missing_node_s = weekly_node_s * weeks
    for number, session in enumerate(cycle(sessions)):
        if missing_node_s <= 0:
            break
        missing_node_s -= _node_s(session)
        jobs += session if number < len(sessions) else _shifted(session, rng.randrange(weeks))
    return sorted(jobs)


def _rules(recipe: Recipe, history: Sequence[Job], nodes: int, rng: Random) -> Rules:
    kind = recipe.kind
    variant = _variant(recipe)
    rules = Rules()
    if kind == "policy":
        rules = Rules(POLICIES[variant % len(POLICIES)])
    if kind == "mixed":
        rules = Rules(rng.choice(POLICIES[1:]))
    if kind in ("maintenance", "mixed"):
        every_days = rng.choice((14, 21, 28))
        first_s = rng.randrange(3, every_days) * DAY_S + 8 * HOUR_S
        length_s = rng.choice((8, 12, 24)) * HOUR_S
        return rules._replace(closure=Closure(first_s, every_days * DAY_S, length_s, ALL_NODES))
    if kind == "reservations":
        first_s = rng.randrange(4) * DAY_S + 8 * HOUR_S
        length_s = rng.choice((10, 34, 58)) * HOUR_S
        return Rules(closure=Closure(first_s, WEEK_S, length_s, round(nodes * rng.uniform(0.2, 0.4))))
    mean_jobs = Counter[int]()
    for job in history:
        mean_jobs[job.user] += job.run_s / (HISTORY_WEEKS * WEEK_S)
    if kind == "limits" and variant % 2:
        return Rules(user_cores_max=round(nodes * rng.uniform(0.5, 0.7)) * NODE_CORES)
    if kind == "limits":
        return Rules(user_jobs_max=ceil(3 * max(mean_jobs.values())) + 1)
    if kind == "hopeless" and not variant % 2:
        return Rules(user_jobs_max=ceil(1.5 * max(mean_jobs.values())))
    return rules


def _sacct_lines(history: Sequence[Job], nodes: int, rules: Rules) -> Iterator[str]:
    """Yield the output of sacct at the end of the history. It has no column Eligible, which would reveal the holds."""
    end_s = HISTORY_WEEKS * WEEK_S
    queue = TrueQueue(history, nodes, rules)
    queue.run_until(end_s)
    yield "JobIDRaw|User|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES|ReqTRES\n"
    for index, job in enumerate(history):
        resources = f"cpu={job.nodes * job.cores},mem={job.nodes * job.memory_gib}G,node={job.nodes}"
        if job.gpus:
            resources += f",gres/gpu={job.nodes * job.gpus}"
        start_s = queue.starts_s.get(index)
        if start_s is None:
            outcome = f"Unknown|0|{job.limit_s // 60}|"
        else:
            outcome = f"{BEGIN_UNIX_S + start_s}|{min(job.run_s, end_s - start_s)}|{job.limit_s // 60}|{resources}"
        yield f"{index + 1}|u{job.user}|{BEGIN_UNIX_S + job.submit_s}|{outcome}|{resources}\n"
