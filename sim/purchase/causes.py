"""Attribute waiting time to its causes.

In a replay, the share of limits is the waiting time that disappears without limits. The remaining time is sampled at
evenly spaced points, and each sample is classified by the free resources of the job's partition at that time.

If the recorded waits are longer, the excess is classified by the recorded schedule, which shows only the total amounts
in use. The part during which those amounts do not show a shortage is unexplained.
"""

import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Licence, Reservation
from scheduler.placement.fit import fits
from sim.planning.loads import CPU, GPUS, MEMORY, RESOURCES, independent_groups
from sim.planning.scenario import Scenario
from sim.purchase.request import WaitTarget
from sim.replay.job_shapes import GPU, Host
from sim.replay.jobs import AGENTS, Schedule
from sim.results.measures import mean
from sim.results.validation import NEGLIGIBLE_S

LIMITS = "limits"
RESERVATIONS = "reservations"
FRAGMENTATION = "fragmentation"
UNEXPLAINED = "unexplained"
CAUSES = CPU, MEMORY, GPUS, LIMITS, RESERVATIONS, FRAGMENTATION, UNEXPLAINED
SAMPLES = 500
WHOLE_CLUSTER = 0.8
"""An owner who once used this share of the cores was limited by the cluster, and not by a rule."""

Amounts = tuple[int, int, int]
"""Millicores, bytes of memory and GPUs."""


def without_limits(scenario: Scenario) -> Scenario:
    """Return the scenario without licences, and without the limits of users, accounts and other settings."""

    def unlimited(value: AnySetting) -> AnySetting:
        names = [name for name in value.__struct_fields__ if name.endswith("_max") or name == "job_time_max_s"]
        defaults = value if not names or isinstance(value, Licence | Reservation) else type(value)()
        return replace(value, **{name: getattr(defaults, name) for name in names})

    settings = [(name, unlimited(value)) for name, value in scenario.settings if not isinstance(value, Licence)]
    return scenario._replace(settings=settings)


class Causes(NamedTuple):
    """Each cause's share of the waiting time. Without waiting, all are 0."""

    shares: dict[str, float]
    mean_wait_s: float


class Shortage(NamedTuple):
    """A resource for which the jobs of a partition wait. The partition is "" if the jobs name none."""

    partition: str
    resource: str


class Attribution:
    """Explains the waits of one scenario. It replays the scenario once, or twice if it has limits."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = without_limits(scenario)._replace(outages=())
        self._placed: dict[int, tuple[str, ...]] = {}
        self._unlimited = self._scenario.replay(on_start=self._placed.__setitem__)
        has_limits = self._scenario.settings != list(scenario.settings)
        self.starts_s = (scenario.replay() if has_limits else self._unlimited).starts_s

    def _waits_s(self, starts_s: Sequence[float | None]) -> dict[int, float]:
        submit_s = self._unlimited.workload.submit_s
        waits_s = {}
        for job, submitted_s in enumerate(submit_s):
            start_s = starts_s[job]
            if start_s is not None:
                waits_s[job] = start_s - submitted_s
        return waits_s

    def shortage(self, targets: Sequence[WaitTarget], parts: Sequence[range]) -> Shortage | None:
        """Return the main shortage behind the targets that some part of the jobs misses even without limits."""
        work = self._unlimited.workload
        waits_s = self._waits_s(self._unlimited.starts_s)
        missed_s = {}
        for target in targets:
            for jobs in parts:
                part_s = {job: waits_s[job] for job in jobs if job in waits_s and target.applies(work, job)}
                if not target.is_met(target.measure(work, part_s)):
                    missed_s.update(part_s)
        samples = _samples(work.submit_s, missed_s)
        causes = _Sweep(self._scenario, self._unlimited, self._placed).classify(samples)
        counts: Counter[Shortage] = Counter()
        for (_, job), cause in zip(samples, causes, strict=True):
            if cause in RESOURCES:
                counts[Shortage(work.details_of(job).partition, cause)] += 1
        if 2 * counts.total() <= len(samples):
            return None
        [(main_shortage, _)] = counts.most_common(1)
        return main_shortage

    def replayed(self, allowed_s: Sequence[float] = ()) -> Causes:
        """Attribute the simulated waits.

        `allowed_s` has the time from which the limits that the inputs lack let each job start. Earlier waiting is
        unexplained, because the replay's shortage is not what delayed the job.
        """
        work = self._unlimited.workload
        limited = self._waits_s(self.starts_s)
        unlimited = self._waits_s(self._unlimited.starts_s)
        samples = _samples(work.submit_s, unlimited)
        allowed = [(time_s, job) for time_s, job in samples if not allowed_s or time_s >= allowed_s[job]]
        counts = Counter(_Sweep(self._scenario, self._unlimited, self._placed).classify(allowed))
        counts[UNEXPLAINED] = len(samples) - len(allowed)
        mean_wait_s = mean(list(limited.values()))
        limits_share = max(0.0, 1 - mean(list(unlimited.values())) / mean_wait_s) if mean_wait_s else 0.0
        shares = {name: (1 - limits_share) * counts[name] / max(1, counts.total()) for name in CAUSES}
        return Causes(shares | {LIMITS: limits_share}, mean_wait_s)

    def recorded(self, allowed_s: Sequence[float]) -> Causes | None:
        """Attribute the recorded waits. Return None if there are none, or if they are negligible."""
        work = self._scenario.source.workload
        waits = {job: wait_s for job, wait_s in enumerate(work.recorded_waits_s) if wait_s is not None}
        mean_wait_s = mean(list(waits.values()))
        if mean_wait_s < NEGLIGIBLE_S:
            return None
        replayed = self.replayed(allowed_s)
        explained = replayed.mean_wait_s / mean_wait_s
        if explained >= 1:
            return Causes(replayed.shares, mean_wait_s)
        shares = {name: share * explained for name, share in replayed.shares.items()}
        shortages = _recorded_shortages(self._scenario, _samples(work.submit_s, waits))
        extra = {name: max(0.0, share - shares[name]) for name, share in shortages.items()}
        scale = min(1.0, (1 - explained) / (sum(extra.values()) or 1.0))
        shares = {name: share + extra.get(name, 0.0) * scale for name, share in shares.items()}
        shares[UNEXPLAINED] += max(0.0, 1 - sum(shares.values()))
        return Causes(shares, mean_wait_s)


def _recorded_shortages(scenario: Scenario, samples: Sequence[tuple[float, int]]) -> dict[str, float]:
    """Return the share of the samples in which each resource was short.

    A sample whose owner ran at their peak is no evidence of a shortage, because a limit may have held the job.
    """
    work = scenario.source.workload
    free: dict[int, list[float]] = {}
    cores: dict[int, int] = {}
    for jobs, hosts in independent_groups(scenario):
        totals = [sum(getattr(host, name) for host in hosts) for name in ("processors", "memory_mib", "gpus")]
        group_free: list[float] = [total or sys.maxsize for total in totals]  # An unknown capacity is never short.
        free |= dict.fromkeys(jobs, group_free)
        cores |= dict.fromkeys(jobs, totals[0])
    # Each event is (time, change, job). The change is 1 for a start, -1 for an exit and 0 for a sample.
    events = [(time_s, 0, job) for time_s, job in samples]
    for job, wait_s in enumerate(work.recorded_waits_s):
        if wait_s is not None and work.run_s[job]:
            start_s = work.submit_s[job] + wait_s
            events.append((start_s, 1, job))
            events.append((start_s + work.run_s[job], -1, job))
    running: dict[str, tuple[int, int]] = {}
    peaks: dict[str, tuple[int, int]] = {}
    observed = []
    for _, change, job in sorted(events):
        details = work.details_of(job)
        amounts = work.needs[job], details.memory_mib, details.gpu_amount
        owners = [f"user {details.user}"]
        if details.account:
            owners.append(f"account {details.account}")
        if not change:
            short = [name for name, need, left in zip(RESOURCES, amounts, free[job], strict=True) if need > left]
            observed.append((job, short, {owner: running.get(owner, (0, 0)) for owner in owners}))
            continue
        # Update the list in place, because all jobs of the group share it.
        free[job][:] = [left - change * need for left, need in zip(free[job], amounts, strict=True)]
        for owner in owners:
            count, used = running.get(owner, (0, 0))
            count += change
            used += change * work.needs[job]
            running[owner] = count, used
            peak_count, peak_used = peaks.get(owner, (0, 0))
            peaks[owner] = max(peak_count, count), max(peak_used, used)
    shortages: Counter[str] = Counter()
    for job, short, levels in observed:
        is_capped = False
        for owner, (count, used) in levels.items():
            peak_count, peak_used = peaks.get(owner, (0, 0))
            is_at_peak = count == peak_count or used + work.needs[job] > peak_used
            if count and is_at_peak and peak_used < WHOLE_CLUSTER * cores[job]:
                is_capped = True
        if short and not is_capped:
            resource = GPUS if GPUS in short else short[0]
            shortages[resource] += 1
    return {name: count / len(samples) for name, count in shortages.items()}


def _samples(submit_s: Sequence[float], waits: Mapping[int, float]) -> list[tuple[float, int]]:
    """Return (time, job) at equal steps of the summed waiting time, in chronological order."""
    samples = []
    step_s = sum(waits.values()) / SAMPLES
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
        self._work = schedule.workload
        self._placed = placed
        self._queue = scenario.resolver() if scenario.policy == AGENTS else None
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
                request, _ = self._request(job)
                amounts = _amounts(request)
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
        if self._queue:
            hosts = self._queue.shapes.hosts_in(self._work.details_of(job).partition)
        else:
            hosts = [self._pool]
        # A job that waits for a large-memory node beside idle nodes lacks memory, and not cores.
        suitable = (host for host in hosts if fits(replace(request, memory_bytes=0), self._capacities[host.name]))
        free = [self._free[host.name] for host in suitable]
        cpu, memory, gpus = _amounts(request)
        for cause, index, amount in ((GPUS, 2, gpus), (CPU, 0, cpu), (MEMORY, 1, memory)):
            if sum(node_free[index] for node_free in free) < amount * nodes:
                return cause
        candidates_memory = [
            free_memory for free_cpu, free_memory, free_gpus in free if free_cpu >= cpu and free_gpus >= gpus
        ]
        if len(candidates_memory) < nodes:
            return FRAGMENTATION
        if sum(free_memory >= memory for free_memory in candidates_memory) < nodes:
            return MEMORY
        return RESERVATIONS
