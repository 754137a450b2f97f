"""Infer the downtime, limits and holds of a site from its history, and apply them to future jobs.

New nodes do not shorten the waits that these rules cause. Each rule therefore only postpones the time at which a job
enters the queue, which is computed once for all purchases.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, NamedTuple

from scheduler.model.settings import Reservation
from sim.planning.scenario import Scenario
from sim.purchase.calibration import JOBS_MIN, recorded_delays
from sim.purchase.downtime import QUIET_S, Downtime, Uptime, find_downtime
from sim.purchase.hidden_limits import Limit, apply_limits, distinct_owners, find_limits, jobs_by_owner
from sim.replay.workload import Workload
from sim.results.measures import format_wait
from sim.results.validation import NEGLIGIBLE_S

OVERTAKERS_MAX = 100
"""The number of recent starts among which to search for a job that overtook a waiting one."""

JobKey = tuple[int, float, int]
"""The ID, run time and user of a job, which its copies share."""


class HiddenRules(NamedTuple):
    """The causes of waiting that a history shows and its inputs do not describe."""

    downtime: Sequence[Downtime] = ()
    limits: Mapping[str, Limit] = {}
    holds_s: Mapping[JobKey, float] = {}
    owners: Sequence[str] = ()
    """The keys of `limits` to report, without those that repeat another owner's limit."""

    def ready_times_s(self, work: Workload) -> list[float]:
        """Return the time at which each job would start on a cluster of unlimited size."""
        ready_s = work.submit_s
        if self.holds_s:
            ready_s = [at_s + self.holds_s.get(_key(work, job), 0.0) for job, at_s in enumerate(ready_s)]
        ready_s = apply_limits(work, ready_s, self.limits)
        return list(map(Uptime(self.downtime).earliest_start_s, ready_s, work.estimate_s))

    def describe(self) -> list[str]:
        """Return one sentence for each kind of rule."""
        lines = []
        if self.owners:
            owner = self.owners[0]
            limit = self.limits[owner]
            others = f" Other users or accounts with such a limit: {len(self.owners) - 1}."
            lines.append(
                f"The {owner} never ran more than {limit.amount} {limit.unit} at once, and waited at that level beside "
                f"idle resources, which suggests a limit.{others if len(self.owners) > 1 else ''}"
            )
        if self.downtime:
            total = format_wait(sum(interval.lost_s for interval in self.downtime))
            lines.append(f"Pauses in which no job started cost {total} of the whole cluster, which suggests downtime.")
        if self.holds_s:
            lines.append(f"{len(self.holds_s):,} of the jobs waited beside idle resources, which suggests holds.")
        return lines

    def document(self) -> dict[str, Any]:
        return {
            "downtime": [{"begin_s": interval.begin_s, "end_s": interval.end_s} for interval in self.downtime],
            "limits": [{"owner": owner, **limit._asdict()} for owner, limit in self.limits.items()],
            "held_jobs": len(self.holds_s),
        }


def infer_rules(today: Scenario, replayed_starts_s: Sequence[float | None]) -> HiddenRules:
    """Return the rules that the recorded schedule shows and a plain replay does not."""
    work = today.source.workload
    starts_s = _recorded_starts(work)
    downtime = []
    # Described reservations and outages have fixed times, which a clock that stops would shift.
    if not today.outages and not any(isinstance(setting, Reservation) for _, setting in today.settings):
        downtime = find_downtime(work, starts_s, today.processors)
    uptime = Uptime(downtime)
    delays_s = recorded_delays(today)
    for job, start_s in enumerate(starts_s):
        if start_s is not None and uptime.earliest_start_s(start_s - QUIET_S, 0.0) > start_s - QUIET_S:
            delays_s[job] = 0.0
    limits = find_limits(work, starts_s, delays_s, replayed_starts_s, today.processors)
    by_owner = jobs_by_owner(work)
    for owner in limits:
        for job in by_owner[owner]:
            delays_s[job] = 0.0
    holds_s = _find_holds(work, delays_s)
    if holds_s and 2 * _apparent_holds_s(today, replayed_starts_s) > sum(holds_s.values()):
        holds_s = {}
    return HiddenRules(downtime, limits, holds_s, distinct_owners(limits, by_owner))


def _key(work: Workload, job: int) -> JobKey:
    return work.ids[job], work.run_s[job], work.users[job]


def _recorded_starts(work: Workload) -> list[float | None]:
    waits = zip(work.submit_s, work.recorded_waits_s, strict=True)
    return [None if wait_s is None else submit_s + wait_s for submit_s, wait_s in waits]


def _apparent_holds_s(today: Scenario, starts_s: Sequence[float | None]) -> float:
    """Return the waiting in a replay that resembles holds, although the described settings cause it."""
    work = today.source.workload.select(range(len(starts_s)))
    starts = zip(work.submit_s, starts_s, strict=True)
    work.recorded_waits_s = [None if start_s is None else start_s - submit_s for submit_s, start_s in starts]
    return sum(_find_holds(work, recorded_delays(today.with_workload(work))).values())


def _find_holds(work: Workload, delays_s: Sequence[float]) -> dict[JobKey, float]:
    """Return the time for which jobs were held.

    Idle resources alone do not prove a hold, because they may be reserved for a larger job. The job must also have
    started when no resources were released and no other user's job started. Alternatively, a job that was at least as
    large must have started at once.
    """
    runs = sorted((start_s, job) for job, start_s in enumerate(_recorded_starts(work)) if start_s is not None)
    ends_s = sorted(start_s + work.run_s[job] for start_s, job in runs)
    prompt_runs = [(start_s, job) for start_s, job in runs if start_s - work.submit_s[job] <= NEGLIGIBLE_S]
    starts_s = [start_s for start_s, _ in runs]
    # After the last submission in an excerpt of a log, the resources only appear to be idle.
    complete_until_s = work.submit_s[-1] if len(work) >= JOBS_MIN else inf
    holds_s: dict[JobKey, list[float]] = {}
    for start_s, job in runs:
        released_s = work.submit_s[job]
        if delays_s[job] and start_s <= complete_until_s:
            _, first_job = runs[bisect_left(starts_s, start_s - 1)]
            _, last_job = runs[bisect_right(starts_s, start_s + 1) - 1]
            is_alone = work.users[first_job] == work.users[job] == work.users[last_job]
            if is_alone and bisect_left(ends_s, start_s - QUIET_S) == bisect_right(ends_s, start_s):
                released_s = start_s
            else:
                last = bisect_left(prompt_runs, (start_s - NEGLIGIBLE_S, 0))
                first = max(last - OVERTAKERS_MAX, bisect_left(prompt_runs, (start_s - delays_s[job] + QUIET_S, 0)))
                overtaken_s = (at_s for at_s, other in reversed(prompt_runs[first:last]) if _covers(work, other, job))
                released_s = next(overtaken_s, released_s)
        holds_s.setdefault(_key(work, job), []).append(released_s - work.submit_s[job])
    # Equal elements of an array share a key.
    return {key: sum(times_s) / len(times_s) for key, times_s in holds_s.items() if any(times_s)}


def _covers(work: Workload, larger: int, job: int) -> bool:
    """Return whether `job` could have run in the place of `larger`."""
    if work.needs[larger] < work.needs[job] or work.estimate_s[larger] < work.estimate_s[job]:
        return False
    given = work.details_of(larger)
    wanted = work.details_of(job)
    return given.partition == wanted.partition and given.memory_mib >= wanted.memory_mib and given.gpus >= wanted.gpus
