"""Find the limits of users and accounts that a history shows but the inputs lack.

Such a limit can cause little of today's waiting, and still be what keeps any purchase from meeting a target.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from typing import NamedTuple

from sim.planning.scenario import Scenario
from sim.purchase.calibration import recorded_delays
from sim.purchase.causes import WHOLE_CLUSTER
from sim.purchase.doubts import RELEVANT_SHARE, Doubt
from sim.purchase.periods import periods_of, split
from sim.purchase.request import WaitTarget
from sim.replay.workload import Workload
from sim.results.validation import NEGLIGIBLE_S

HELD_JOBS_MIN = 3


class Level(NamedTuple):
    """An amount that one owner runs at once."""

    jobs: int = 0
    cores: int = 0


def hidden_limits(today: Scenario, replayed_starts_s: Sequence[float | None]) -> dict[str, Level]:
    """Return the owners who waited at their peak beside idle resources, although a replay lets them exceed it."""
    work, limits = today.source.workload, {}
    if not work.recorded_waits_s:
        return {}
    waits = zip(work.submit_s, work.recorded_waits_s, strict=True)
    starts_s = [None if wait_s is None else at_s + wait_s for at_s, wait_s in waits]
    delays_s = recorded_delays(today)
    for owner, jobs in _by_owner(work).items():
        if len(delayed := [job for job in jobs if delays_s[job]]) < HELD_JOBS_MIN:
            continue
        peak, levels = _levels(work, jobs, starts_s, {job: delays_s[job] / 2 for job in delayed})
        held = sum(each.jobs == peak.jobs or each.cores + work.needs[job] > peak.cores for job, each in levels.items())
        is_pattern = held >= max(HELD_JOBS_MIN, len(delayed) / 2) and peak.cores < WHOLE_CLUSTER * today.processors
        replayed = _levels(work, jobs, replayed_starts_s, {})[0]
        if is_pattern and replayed.jobs > peak.jobs and replayed.cores > peak.cores:
            limits[owner] = peak
    return limits


def limit_doubts(limits: dict[str, Level], future: Workload, metrics: Sequence[WaitTarget]) -> Iterator[Doubt]:
    """Yield a doubt if the limits alone, on any number of nodes, cause waiting that matters to a target."""
    if not limits:
        return
    waits_s, by_owner, totals_s = [0.0] * len(future), _by_owner(future), dict.fromkeys(limits, 0.0)
    for owner, limit in limits.items():
        for job, wait_s in _waits(future, by_owner.get(owner, ()), limit):
            waits_s[job] = max(waits_s[job], wait_s)
            totals_s[owner] += wait_s
    periods = split(future, periods_of(future).edges_s)
    for metric in metrics:
        samples = ([waits_s[job] for job in each if metric.applies(future, job)] for each in periods)
        relevant_s = max(NEGLIGIBLE_S, RELEVANT_SHARE * metric.target.bound)
        if any(each and metric.statistic(each) > relevant_s for each in samples):
            limit = limits[owner := max(totals_s, key=totals_s.__getitem__)]
            reason = (
                f"The {owner} never ran more than {limit.jobs} jobs or {limit.cores} cores at once, and waited at that "
                "level beside idle resources. This suggests a limit, whose waiting no purchase removes."
            )
            yield Doubt(reason, ["limits"])
            return


def _by_owner(work: Workload) -> dict[str, list[int]]:
    jobs: dict[str, list[int]] = {}
    for job, details in enumerate(work.details):
        for kind, name in (("user", details.user), ("account", details.account)):
            if name:
                jobs.setdefault(f"{kind} {name}", []).append(job)
    return jobs


def _levels(
    work: Workload, jobs: Sequence[int], starts_s: Sequence[float | None], before_s: dict[int, float]
) -> tuple[Level, dict[int, Level]]:
    """Return the peak of some jobs, and their level at the given time before the start of each job in `before_s`."""
    events: list[tuple[float, int, int]] = []
    for job in jobs:
        if (start_s := starts_s[job]) is not None:
            events += (start_s, 1, job), (start_s + work.run_s[job], -1, job)
            events += [(start_s - before_s[job], 0, job)] if job in before_s else []
    now, peak, levels = Level(), Level(), {}
    for _, change, job in sorted(events):
        now = Level(now.jobs + change, now.cores + change * work.needs[job])
        peak = Level(max(peak.jobs, now.jobs), max(peak.cores, now.cores))
        if not change:
            levels[job] = now
    return peak, levels


def _waits(work: Workload, jobs: Sequence[int], limit: Level) -> Iterator[tuple[int, float]]:
    """Yield the wait of each job of one owner, if the jobs start in order and only the limit holds them."""
    running: list[tuple[float, int]] = []
    now_s, cores = float("-inf"), 0
    for job in jobs:
        now_s = max(now_s, work.submit_s[job])
        while running and (len(running) >= limit.jobs or cores + work.needs[job] > limit.cores):
            end_s, freed = heappop(running)
            now_s, cores = max(now_s, end_s), cores - freed
        heappush(running, (now_s + work.run_s[job], work.needs[job]))
        cores += work.needs[job]
        yield job, now_s - work.submit_s[job]
