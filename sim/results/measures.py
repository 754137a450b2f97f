"""Compute waiting time, allocation and fairness metrics for a batch replay.

Only finished jobs are measured. In an interrupted replay, the other jobs are counted as `jobs_unfinished`.

- Wait is start - submission.
- Turnaround is end - submission.
- Bounded slowdown is max(1, turnaround / max(run time, 10 s)). The 10 s bound prevents short jobs from dominating the
  mean (Feitelson et al., JSSPP 1997).
- The allocated share, `utilisation`, is requested processor-seconds / (processors x makespan).
- Makespan is last end - first submission.
- Percentile p is the smallest value that at least p percent of the jobs do not exceed.
- Fairness is Jain's index over the users' mean bounded slowdowns. It is 1 if all users are treated equally, and 1/users
  if one user bears all the delay.
"""

import csv
from collections.abc import Iterator, Mapping, Sequence
from math import ceil, fsum, inf
from operator import add, mul, sub
from typing import IO, NamedTuple

from sim.replay.jobs import Schedule, StartTimes
from sim.values import csv_text

SLOWDOWN_BOUND_S = 10


class Summary(NamedTuple):
    """The metrics of one replay. Times are in seconds. Utilisation and fairness range from 0 to 1."""

    policy: str
    clairvoyant: bool
    processors: int
    jobs: int
    jobs_unfinished: int
    avg_bounded_slowdown: float
    median_bounded_slowdown: float
    p95_bounded_slowdown: float
    mean_wait_s: float
    p50_wait_s: float
    p95_wait_s: float
    p99_wait_s: float
    max_wait_s: float
    mean_turnaround_s: float
    makespan_s: float
    utilisation: float
    mean_queue: float
    users: int
    fairness: float


class Costs(NamedTuple):
    """The results of a replay that can worsen while its waits improve."""

    mean_turnaround_s: float
    rejected: int
    """The number of jobs that were rejected, failed or never started."""
    evictions: int
    lost_core_s: float
    """The requested core time of the runs that an eviction, a preemption or a node failure interrupted."""
    slowed: int
    """The number of jobs that overcommit slowed down by more than 5%."""
    overruns: int
    """The number of jobs that exceed their time limits only because they were slowed."""


class Outcome(NamedTuple):
    id: int
    user: int
    need: int
    submit_s: float
    start_s: float
    run_s: float
    estimate_s: float

    @property
    def end_s(self) -> float:
        return self.start_s + self.run_s

    @property
    def wait_s(self) -> float:
        return self.start_s - self.submit_s

    @property
    def bounded_slowdown(self) -> float:
        """The factor by which waiting lengthened the job's turnaround time."""
        return bounded_slowdown(self.wait_s, self.run_s)


def bounded_slowdown(wait_s: float, run_s: float) -> float:
    slowdown = (wait_s + run_s) / (run_s if run_s > SLOWDOWN_BOUND_S else SLOWDOWN_BOUND_S)
    return slowdown if slowdown > 1.0 else 1.0


def outcomes(schedule: Schedule) -> Iterator[Outcome]:
    """Yield the finished jobs in submission order."""
    work = schedule.workload
    starts_s = schedule.starts_s
    until_s = inf if schedule.complete else schedule.until_s
    columns = (work.ids, work.users, work.needs, work.submit_s, starts_s, work.run_s, work.estimate_s)
    for outcome in map(Outcome._make, zip(*columns, strict=True)):
        if outcome.start_s is not None and outcome.start_s + outcome.run_s <= until_s:
            yield outcome


def finished_jobs(schedule: Schedule) -> Iterator[tuple[int, float]]:
    """Yield the index and the start time of each finished job."""
    run_s = schedule.workload.run_s
    until_s = inf if schedule.complete else schedule.until_s
    for job, start_s in enumerate(schedule.starts_s):
        if start_s is not None and start_s + run_s[job] <= until_s:
            yield job, start_s


def summarise(schedule: Schedule) -> Summary:
    """Compute the metrics of a replay. Time and utilisation metrics are zero if no job finished."""
    ended = list(outcomes(schedule))
    _, owners, needs, submits, starts, runs, _ = zip(*ended, strict=True) if ended else [()] * 7
    waits = list(map(sub, starts, submits))
    slowdowns = list(map(bounded_slowdown, waits, runs))
    span_s = max(map(add, starts, runs)) - min(submits) if ended else 0
    used_core_s = fsum(map(mul, needs, runs)) - _rounded_up_core_s(schedule)
    users, fairness = _fairness(owners, slowdowns)
    waits_sorted = sorted(waits)
    slowdowns_sorted = sorted(slowdowns)
    max_wait_s = waits_sorted[-1] if waits else 0
    utilisation = used_core_s / (schedule.processors * span_s) if span_s else 0
    mean_queue = fsum(waits) / span_s if span_s else 0
    return Summary(
        policy=schedule.policy,
        clairvoyant=schedule.clairvoyant,
        processors=schedule.processors,
        jobs=len(ended),
        jobs_unfinished=len(schedule.workload) - len(ended),
        avg_bounded_slowdown=mean(slowdowns),
        median_bounded_slowdown=percentile(slowdowns_sorted, 50),
        p95_bounded_slowdown=percentile(slowdowns_sorted, 95),
        mean_wait_s=mean(waits),
        p50_wait_s=percentile(waits_sorted, 50),
        p95_wait_s=percentile(waits_sorted, 95),
        p99_wait_s=percentile(waits_sorted, 99),
        max_wait_s=max_wait_s,
        mean_turnaround_s=mean(list(map(add, waits, runs))),
        makespan_s=span_s,
        utilisation=utilisation,
        mean_queue=mean_queue,
        users=users,
        fairness=fairness,
    )


def costs_of(schedule: Schedule) -> Costs:
    starts_s = schedule.starts_s if isinstance(schedule.starts_s, StartTimes) else StartTimes((), {})
    work = schedule.workload
    return Costs(
        mean_turnaround_s=mean([at_s + work.run_s[job] - work.submit_s[job] for job, at_s in finished_jobs(schedule)]),
        rejected=schedule.starts_s.count(None) if schedule.complete else len(schedule.dropped),
        evictions=sum(starts_s.evicted.values()),
        lost_core_s=starts_s.lost_core_s,
        slowed=len(starts_s.slowed),
        overruns=len(starts_s.overruns),
    )


def _rounded_up_core_s(schedule: Schedule) -> float:
    """Return the excess in the processor counts of finished jobs, if the policy allocated fractions of cores."""
    work = schedule.workload
    if not (work.details and isinstance(schedule.starts_s, StartTimes) and schedule.starts_s.on_nodes):
        return 0.0
    fractional = (job for job, _ in finished_jobs(schedule) if work.details[job].cpu_milli)
    return fsum((work.needs[job] - work.details[job].cpu_milli / 1000) * work.run_s[job] for job in fractional)


def mean(values: Sequence[float]) -> float:
    """Return the mean, computed with `fsum`, or 0 for an empty sequence."""
    return fsum(values) / len(values) if values else 0.0


def percentile(ascending: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of sorted values, or 0 for an empty sequence."""
    if not ascending:
        return 0
    return ascending[max(0, ceil(len(ascending) * percent / 100) - 1)]


def format_wait(seconds: float) -> str:
    """Format a duration in a readable unit, such as "45 s" or "2.5 h"."""
    for unit, factor in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * factor:
            decimals = 1 if seconds < 20 * factor and unit != "min" else 0
            return f"{seconds / factor:.{decimals}f} {unit}"
    return f"{seconds:.0f} s"


def _fairness(owners: Sequence[int], slowdowns: list[float]) -> tuple[int, float]:
    by_user: dict[int, list[float]] = {}
    for user, slowdown in zip(owners, slowdowns, strict=True):
        by_user.setdefault(user, []).append(slowdown)
    means = [mean(values) for values in by_user.values()]
    return len(means), jain(means)


def jain(values: Sequence[float]) -> float:
    """Return Jain's fairness index of positive values, or 1 for an empty sequence."""
    if not values:
        return 1.0
    return fsum(values) ** 2 / (len(values) * fsum([value * value for value in values]))


def write_csv(out: IO[str], schedule: Schedule, nodes: Mapping[int, Sequence[str]] | None = None) -> None:
    """Write one CSV row per finished job, with its user's name and its `nodes` (by job index) if either is known."""
    work = schedule.workload
    has_names = bool(work.details or nodes)
    header = "job,user,processors,submit_s,start_s,end_s,wait_s,run_s,estimate_s,bounded_slowdown"
    out.write(f"{header},user_name,nodes\n" if has_names else f"{header}\n")
    writer = csv.writer(out, lineterminator="\n")
    for (job, _), outcome in zip(finished_jobs(schedule), outcomes(schedule), strict=True):
        times = outcome.submit_s, outcome.start_s, outcome.end_s, outcome.wait_s, outcome.run_s, outcome.estimate_s
        row = [outcome.id, outcome.user, outcome.need, *times, f"{outcome.bounded_slowdown:.6f}"]
        if has_names:
            row += map(csv_text, (work.details_of(job).user, " ".join(dict.fromkeys((nodes or {}).get(job, ())))))
        writer.writerow(row)


class OccupancyStep(NamedTuple):
    """The number of busy processors and waiting jobs from `time_s` onward."""

    time_s: float
    busy: int
    waiting: int


def timeline(schedule: Schedule, steps_max: int = 800) -> list[OccupancyStep]:
    """Return the busy processors and waiting jobs over time, averaged over at most `steps_max` equal intervals."""
    changes: list[tuple[float, int, int]] = []
    for outcome in outcomes(schedule):
        changes += ((outcome.submit_s, 0, 1), (outcome.start_s, outcome.need, -1), (outcome.end_s, -outcome.need, 0))
    if not changes:
        return []
    changes.sort()
    first = changes[0][0]
    last = changes[-1][0]
    width = (last - first) / steps_max or 1.0
    areas = [[0.0, 0.0] for _ in range(steps_max)]
    busy = waiting = 0
    now = first
    for time_s, need, waits in changes:
        _accumulate(areas, now - first, time_s - first, width, busy, waiting)
        now = time_s
        busy = busy + need
        waiting = waiting + waits
    return [
        OccupancyStep(first + index * width, round(used / width), round(queue / width))
        for index, (used, queue) in enumerate(areas)
    ]


def _accumulate(areas: list[list[float]], start: float, end: float, width: float, busy: int, waiting: int) -> None:
    """Add the load between `start` and `end` to the intervals that this period overlaps."""
    index = int(start / width)
    while start < end and index < len(areas):
        upto = min(end, (index + 1) * width)
        areas[index][0] += (upto - start) * busy
        areas[index][1] += (upto - start) * waiting
        start = upto
        index += 1
