"""Find the downtime that a history shows, and remove it from the clock of a replay."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from sim.replay.workload import Workload

GAP_MIN_S = 3600.0
QUIET_S = 300.0
"""A start this soon after the end of another job may have waited for that job's resources."""
RESTART_S = 600.0
BUSY_MAX = 0.25
WAITING_MIN = 3
LONG_QUEUE = 10


class Downtime(NamedTuple):
    """An interval in which no job started, although jobs were waiting and most of the cluster became idle."""

    begin_s: float
    end_s: float
    lost_s: float
    """The idle core time, divided by the cluster's cores."""
    announced_s: float | None
    """The time by which all earlier jobs had to finish, if their time limits show that the cluster was drained."""

    def blocks(self, ready_s: float, estimate_s: float) -> bool:
        """Return whether a job that is ready before the end of the downtime must wait for that end."""
        if self.announced_s is not None and ready_s + estimate_s > self.announced_s:
            return True
        return ready_s > self.begin_s


def find_downtime(work: Workload, starts_s: Sequence[float | None], cores: int) -> list[Downtime]:
    """Return the downtime in a schedule, in chronological order."""
    runs = sorted((start_s, job) for job, start_s in enumerate(starts_s) if start_s is not None)
    begins_s = [start_s for start_s, _ in runs]
    submits_s = sorted(work.submit_s[job] for _, job in runs)
    ends = sorted((start_s + work.run_s[job], work.needs[job]) for start_s, job in runs)
    ends_s = [end_s for end_s, _ in ends]
    cores_taken = [0, *accumulate(work.needs[job] for _, job in runs)]
    cores_freed = [0, *accumulate(need for _, need in ends)]
    deadlines_s = list(accumulate((start_s + work.estimate_s[job] for start_s, job in runs), max))
    has_several_users = len(set(work.users)) > 1
    periods = []
    for started, (last_s, next_s) in enumerate(pairwise(begins_s), 1):
        # After the last submission, jobs that the history lacks use the cluster.
        if next_s - last_s < GAP_MIN_S or last_s >= submits_s[-1]:
            continue
        ended = bisect_right(ends_s, next_s)
        busy = cores_taken[started] - cores_freed[ended]
        waiting = bisect_left(submits_s, next_s - RESTART_S) - started
        follows_an_exit = bisect_left(ends_s, next_s - QUIET_S) < ended
        if busy > BUSY_MAX * cores or waiting < WAITING_MIN or follows_an_exit:
            continue
        # Held jobs also wait beside idle nodes, but they do not start together.
        restarted = bisect_right(begins_s, next_s + RESTART_S)
        restarted_cores = cores_taken[restarted] - cores_taken[started]
        is_rush = restarted - started >= max(WAITING_MIN, waiting / 2) or restarted_cores > cores / 2
        if has_several_users and len({work.users[job] for _, job in runs[started : started + waiting]}) == 1:
            continue  # An array was held.
        if not is_rush and (busy or waiting < LONG_QUEUE):
            continue
        begin_s = max(last_s, submits_s[started] - 1)
        draining_s = sum((end_s - begin_s) * need for end_s, need in ends[bisect_right(ends_s, begin_s) : ended])
        lost_s = max(0.0, (next_s - begin_s) * (1 - busy / cores) - draining_s / cores)
        if lost_s < GAP_MIN_S:
            continue
        deadline_s = max(begin_s, deadlines_s[started - 1])
        drained_by_s = deadline_s if deadline_s < next_s else None
        periods.append(Downtime(begin_s, next_s, lost_s, drained_by_s))
    return periods


class Uptime:
    """A clock that stops during downtime. A replay on this clock does no work then, whatever its queue policy."""

    def __init__(self, downtime: Sequence[Downtime]) -> None:
        self._downtime = downtime
        self._ends_s = [interval.end_s for interval in downtime]
        self._lost_s = [0.0, *accumulate(interval.lost_s for interval in downtime)]
        self._restarts_s = [self.from_real(end_s) for end_s in self._ends_s]

    def earliest_start_s(self, ready_s: float, estimate_s: float) -> float:
        """Return the real time from which the next downtime permits a job to start."""
        index = bisect_right(self._ends_s, ready_s)
        if index < len(self._downtime) and self._downtime[index].blocks(ready_s, estimate_s):
            return self._ends_s[index]
        return ready_s

    def from_real(self, real_s: float) -> float:
        """Convert a time that is outside all downtime."""
        return real_s - self._lost_s[bisect_right(self._ends_s, real_s)]

    def to_real(self, uptime_s: float) -> float:
        return uptime_s + self._lost_s[bisect_right(self._restarts_s, uptime_s)]
