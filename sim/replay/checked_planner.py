"""Check the decisions of a planner that the caller of a replay has supplied."""

from collections.abc import Sequence
from math import inf

from sim.errors import BadValue
from sim.replay.backfill import Planner


class CheckedPlanner:
    """Forwards events to a planner. Raises BadValue if it overbooks the pool or starts a job that is not waiting."""

    def __init__(self, planner: Planner, processors: int) -> None:
        self._planner = planner
        self._free = processors
        self._waiting: dict[int, int] = {}
        self._running: dict[int, int] = {}
        self.wake_s: float = getattr(planner, "wake_s", inf)

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        self._waiting[job] = need
        return self._check(now_s, self._planner.submitted(now_s, job, need, estimate_s))

    def ended(self, now_s: float, job: int) -> Sequence[int]:
        self._free += self._running.pop(job)
        return self._check(now_s, self._planner.ended(now_s, job))

    def woken(self, now_s: float) -> Sequence[int]:
        return self._check(now_s, self._planner.woken(now_s))

    def _check(self, now_s: float, started: Sequence[int] | None) -> Sequence[int]:
        jobs = list(started or ())
        for job in jobs:
            need = self._waiting.pop(job, None)
            if need is None:
                raise self._fault(now_s, f"started job {job}, which was not waiting")
            if need > self._free:
                raise self._fault(now_s, f"started job {job} on {need} processors, but only {self._free} were free")
            self._free -= need
            self._running[job] = need
        self.wake_s = getattr(self._planner, "wake_s", inf)
        if not self.wake_s >= now_s:
            raise self._fault(now_s, f"set wake_s to {self.wake_s}, which is not in the future")
        return jobs

    def _fault(self, now_s: float, action: str) -> BadValue:
        return BadValue("planner", type(self._planner).__name__, f"At {now_s:.0f} s, it {action}. Correct the planner.")
