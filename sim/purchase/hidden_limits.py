"""Find the limits of users and accounts that a history shows but the inputs lack.

Such a limit can cause little of today's waiting, and still prevent every purchase from meeting a target.
"""

from collections.abc import Iterator, Mapping, Sequence
from heapq import heappop, heappush
from typing import NamedTuple

from sim.purchase.causes import WHOLE_CLUSTER
from sim.replay.workload import Workload

HELD_JOBS_MIN = 3
JOBS = "jobs"
CORES = "cores"


class Limit(NamedTuple):
    """The number of jobs or cores that an owner can run at once."""

    unit: str
    amount: int


def jobs_by_owner(work: Workload) -> dict[str, list[int]]:
    """Return the jobs of each owner, such as "user ana" or "account physics"."""
    jobs: dict[str, list[int]] = {}
    for job in range(len(work)):
        details = work.details_of(job)
        if work.users[job] >= 0:
            jobs.setdefault(f"user {details.user}", []).append(job)
        if details.account:
            jobs.setdefault(f"account {details.account}", []).append(job)
    return jobs


def find_limits(
    work: Workload,
    starts_s: Sequence[float | None],
    delays_s: Sequence[float],
    replayed_starts_s: Sequence[float | None],
    cores: int,
) -> dict[str, Limit]:
    """Return the owners who waited at their peak beside idle resources, although a replay lets them exceed it."""
    limits = {}
    sizes = {unit: _sizes(work, unit) for unit in (JOBS, CORES)}
    for owner, jobs in jobs_by_owner(work).items():
        before_s = {job: delays_s[job] / 2 for job in jobs if delays_s[job]}
        most_held = max(HELD_JOBS_MIN, len(before_s) / 2) - 0.5
        if len(before_s) < most_held:
            continue
        for unit, amounts in sizes.items():
            peak, levels = _levels(work, jobs, amounts, starts_s, before_s)
            held = sum(level + amounts[job] > peak for job, level in levels.items())
            if held <= most_held or peak >= WHOLE_CLUSTER * cores:
                continue
            replayed_peak, _ = _levels(work, jobs, amounts, replayed_starts_s, before_s={})
            if replayed_peak > peak:
                limits[owner] = Limit(unit, peak)
                most_held = held
    return limits


def distinct_owners(limits: Mapping[str, Limit], by_owner: Mapping[str, Sequence[int]]) -> list[str]:
    """Return the owners whose limit does not follow from another one, as that of an account with one user does."""
    distinct: dict[str, set[int]] = {}
    for owner in sorted(limits, key=lambda owner: -len(by_owner[owner])):
        jobs = set(by_owner[owner])
        if not any(limits[other] == limits[owner] and jobs <= covered for other, covered in distinct.items()):
            distinct[owner] = jobs
    return list(distinct)


def apply_limits(work: Workload, ready_s: Sequence[float], limits: Mapping[str, Limit]) -> list[float]:
    """Return the time at which each job would start under the limits, on a cluster of unlimited size."""
    starts_s = list(ready_s)
    if not limits:
        return starts_s
    sizes = {unit: _sizes(work, unit) for unit in (JOBS, CORES)}
    by_owner = jobs_by_owner(work)
    for owner, limit in limits.items():
        arrivals = sorted((starts_s[job], job) for job in by_owner.get(owner, ()))
        for job, start_s in _limited_starts(work, arrivals, sizes[limit.unit], limit.amount):
            starts_s[job] = start_s
    return starts_s


def _sizes(work: Workload, unit: str) -> Sequence[int]:
    return work.needs if unit == CORES else [1] * len(work)


def _levels(
    work: Workload,
    jobs: Sequence[int],
    amounts: Sequence[int],
    starts_s: Sequence[float | None],
    before_s: Mapping[int, float],
) -> tuple[int, dict[int, int]]:
    """Return the peak of some jobs, and their level at the given time before the start of each job in `before_s`."""
    # Each event is (time, change, job). The change is 1 for a start, -1 for an exit and 0 for a measurement.
    events: list[tuple[float, int, int]] = []
    for job in jobs:
        start_s = starts_s[job]
        if start_s is not None:
            events += (start_s, 1, job), (start_s + work.run_s[job], -1, job)
            if job in before_s:
                events.append((start_s - before_s[job], 0, job))
    level = peak = 0
    levels = {}
    for _, change, job in sorted(events):
        level += change * amounts[job]
        peak = max(peak, level)
        if not change:
            levels[job] = level
    return peak, levels


def _limited_starts(
    work: Workload, arrivals: Sequence[tuple[float, int]], amounts: Sequence[int], limit: int
) -> Iterator[tuple[int, float]]:
    """Yield the start of each job of one owner, if the jobs start in order and only the limit delays them."""
    running: list[tuple[float, int]] = []
    now_s = float("-inf")
    level = 0
    for ready_s, job in arrivals:
        now_s = max(now_s, ready_s)
        while running and level + amounts[job] > limit:
            end_s, freed = heappop(running)
            now_s = max(now_s, end_s)
            level -= freed
        heappush(running, (now_s + work.run_s[job], amounts[job]))
        level += amounts[job]
        yield job, now_s
