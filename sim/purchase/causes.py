"""Attribute waiting time to its causes, and define the changes that could replace a purchase.

The share of limits is the waiting time that disappears in a replay without limits. The remaining time is sampled at
evenly spaced points, and each sample is classified by the free resources of the job's partition at that time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Licence, Partition, Reservation
from scheduler.placement.fit import fits
from sim.planning.cluster import Cluster
from sim.planning.scenario import Scenario
from sim.replay.job_shapes import GPU, Host
from sim.replay.jobs import AGENTS, Schedule
from sim.results.measures import summarise

CPU, MEMORY, GPUS, LIMITS, RESERVATIONS, FRAGMENTATION = CAUSES = (
    "cpu", "memory", "gpus", "limits", "reservations", "fragmentation",
)  # fmt: skip
SAMPLES = 500
OVERCOMMIT = 1.25

Amounts = tuple[int, int, int]
"""Millicores, bytes of memory and GPUs."""


def without_limits(scenario: Scenario) -> Scenario:
    """Return the scenario without licences, and without the limits of users, accounts and other settings."""

    def unlimited(value: AnySetting) -> AnySetting:
        names = [name for name in value.__struct_fields__ if name.endswith("_max") or name == "job_time_max_s"]
        defaults = value if not names or isinstance(value, Licence | Reservation) else type(value)()
        return replace(value, **{name: getattr(defaults, name) for name in names})

    kept = [(name, unlimited(value)) for name, value in scenario.settings if not isinstance(value, Licence)]
    return scenario._replace(settings=kept)


def free_changes(scenario: Scenario) -> Iterator[tuple[str, Scenario]]:
    """Yield the changes that need no new hardware and apply to this cluster, each with its description."""
    assert scenario.cluster is not None
    if (unlimited := without_limits(scenario)).settings != list(scenario.settings):
        yield "Remove the limits on users, accounts and licences", unlimited
    partitions = [value for _, value in scenario.settings if isinstance(value, Partition)]
    if len({each.constraints for each in partitions}) > 1:
        shared = [
            (name, replace(v, constraints=()) if isinstance(v, Partition) else v) for name, v in scenario.settings
        ]
        yield "Let every partition use every node", scenario._replace(settings=shared)
    work = scenario.source.workload
    if work.estimate_s != work.run_s:
        yield "Have users request exact time limits", scenario._replace(clairvoyant=True)
    types, safe = scenario.cluster.types, f"safe only if jobs use at most {1 / OVERCOMMIT:.0%} of their requests"
    cpu = tuple(replace(each, cpu=f"{int(each.cpu_milli * OVERCOMMIT)}m") for each in types)
    yield f"Overcommit CPU by {OVERCOMMIT:g} ({safe})", scenario.with_size(Cluster(cpu))
    if scenario.source.knows_memory:
        memory = tuple(replace(each, memory=int(each.memory_bytes * OVERCOMMIT)) for each in types)
        yield f"Overcommit memory by {OVERCOMMIT:g} ({safe})", scenario.with_size(Cluster(memory))


def waiting_causes(scenario: Scenario, mean_wait_s: float | None = None) -> dict[str, float]:
    """Return each cause's share of the waiting time. Without waiting, all are 0.

    Pass the scenario's mean wait, if it is known, to save a replay.
    """
    if without_limits(scenario).settings == list(scenario.settings):
        mean_wait_s = 0.0
    elif mean_wait_s is None:
        mean_wait_s = summarise(scenario.replay()).mean_wait_s
    scenario = without_limits(scenario)._replace(outages=())
    placed: dict[int, tuple[str, ...]] = {}
    schedule = scenario.replay(on_start=placed.__setitem__)
    work = schedule.workload
    waits = {job: at_s - work.submit_s[job] for job, at_s in enumerate(schedule.starts_s) if at_s is not None}
    total_s = sum(waits.values())
    counts = Counter(_Sweep(scenario, schedule, placed).classify(_samples(work.submit_s, waits, total_s)))
    limits = max(0.0, 1 - total_s / len(waits) / mean_wait_s) if mean_wait_s and waits else 0.0
    return {name: limits if name == LIMITS else (1 - limits) * counts[name] / max(1, counts.total()) for name in CAUSES}


def _samples(submit_s: Sequence[float], waits: dict[int, float], total_s: float) -> list[tuple[float, int]]:
    """Return (time, job) at equal steps of the summed waiting time, in chronological order."""
    samples, step_s = [], total_s / SAMPLES
    next_s = step_s / 2
    for job, wait_s in waits.items():
        while next_s < wait_s:
            samples.append((submit_s[job] + next_s, job))
            next_s += step_s
        next_s -= wait_s
    return sorted(samples)


def _amounts(resources: Resources) -> Amounts:
    return resources.cpu_milli, resources.memory_bytes, dict(resources.extra).get(GPU, 0)


class _Sweep:
    """Follows the free resources of every node through a finished schedule."""

    def __init__(self, scenario: Scenario, schedule: Schedule, placed: dict[int, tuple[str, ...]]) -> None:
        self._work, self._placed = schedule.workload, placed
        self._queue = scenario.queue() if scenario.policy == AGENTS else None
        self._pool = Host("pool", scenario.processors)
        hosts = scenario.hosts if self._queue else [self._pool]
        self._capacities = {host.name: host.capacity for host in hosts}
        self._free = {name: list(_amounts(capacity)) for name, capacity in self._capacities.items()}
        starts = [(at_s, job) for job, at_s in enumerate(schedule.starts_s) if at_s is not None]
        ends = [(at_s + self._work.run_s[job], 1, job) for at_s, job in starts]
        self._events = sorted([*((at_s, -1, job) for at_s, job in starts), *ends], reverse=True)

    def classify(self, samples: Sequence[tuple[float, int]]) -> Iterator[str]:
        for time_s, waiting in samples:
            while self._events and self._events[-1][0] <= time_s:
                _, sign, job = self._events.pop()
                amounts = _amounts(self._request(job)[0])
                for name in self._placed.get(job, (self._pool.name,)):
                    for index, amount in enumerate(amounts):
                        self._free[name][index] += sign * amount
            yield self._cause(waiting)

    def _request(self, job: int) -> tuple[Resources, int]:
        if self._queue is None:
            return Resources(self._work.needs[job] * 1000), 1
        return self._queue.request_of(self._work, job)

    def _cause(self, job: int) -> str:
        request, nodes = self._request(job)
        hosts = self._queue.shapes.hosts_in(self._work.details_of(job).partition) if self._queue else [self._pool]
        free = [self._free[host.name] for host in hosts if fits(request, self._capacities[host.name])]
        cpu, memory, gpus = _amounts(request)
        for cause, index, amount in ((GPUS, 2, gpus), (CPU, 0, cpu), (MEMORY, 1, memory)):
            if sum(each[index] for each in free) < amount * nodes:
                return cause
        apart_from_memory = [each for each in free if each[0] >= cpu and each[2] >= gpus]
        if len(apart_from_memory) < nodes:
            return FRAGMENTATION
        return MEMORY if sum(each[1] >= memory for each in apart_from_memory) < nodes else RESERVATIONS
