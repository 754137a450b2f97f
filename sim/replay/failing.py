"""Replay batch jobs on processors that fail, using the planners of `sim.replay.jobs`.

Each processor is a separate node, as in simulations with agents. A job runs on the lowest-numbered free processors. If
one of them fails, the job returns to its original queue position and later restarts from the beginning. Only its last
start is recorded. A job that needs more processors than are up does not block the queue.

The planners do not model failures. After each failure or repair, a new planner is built from the running and waiting
jobs. Failures are processed after other events with the same timestamp.
"""

from collections import Counter
from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from sortedcontainers import SortedList

from sim.errors import BadValue
from sim.replay.backfill import NO_JOBS, PLANNERS, Planner
from sim.replay.jobs import RunInterval, Schedule, Watch, check_workload, play
from sim.replay.outages import Outage, outage_changes
from sim.replay.workload import Workload

BLOCKER = -1
"""A placeholder job that occupies the free processors until a new planner has received all waiting jobs."""


class _Start(NamedTuple):
    start_s: float
    end_s: float
    nodes: list[int]


def replay_failing(
    workload: Workload,
    processors: int,
    outages: Sequence[Outage],
    policy: str = "easy",
    clairvoyant: bool = False,
    watch: Watch | None = None,
) -> Schedule:
    """Replay the workload as `replay_jobs` does, with processor failures. A job that never restarts has no start."""
    check_workload(workload, processors, policy)
    if policy not in PLANNERS:
        advice = f"With failures, use one of {', '.join(PLANNERS)}. To simulate failures with real agents, use --homes."
        raise BadValue("policy", policy, advice)
    pool = _FailingPool(workload, processors, outages, policy)
    starts_s, until_s, events, complete = play(workload, pool, clairvoyant, watch)
    for job in pool.waiting:
        starts_s[job] = None
    name = f"{policy}, {pool.failures} {'failure' if pool.failures == 1 else 'failures'}"
    return Schedule(workload, processors, name, clairvoyant, starts_s, until_s, complete, events, pool.ran)


class _FailingPool:
    """A `Planner` that assigns processors to the jobs of another planner, and replaces that planner after an outage."""

    def __init__(self, workload: Workload, processors: int, outages: Sequence[Outage], policy: str) -> None:
        self._work = workload
        self._policy = policy
        self._planner: Planner = PLANNERS[policy](processors)
        self._planned_s: list[float] = []
        self._running: dict[int, _Start] = {}
        self._interrupted: Counter[int] = Counter()
        self._changes = outage_changes(outages)
        self._outages_of: Counter[int] = Counter()
        self._up = processors
        self._free: SortedList[int] = SortedList(range(processors))
        self.waiting: set[int] = set()
        self.ran: list[RunInterval] = []
        self.failures = 0
        self.wake_s = self._changes[-1].time_s if self._changes and len(workload) else inf

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        # A job that outlasted its estimate would hold processors that the planner assigns to other jobs.
        self._planned_s.append(max(estimate_s, self._work.run_s[job]))
        self.waiting.add(job)
        started = self._planner.submitted(now_s, job, need, self._planned_s[job]) if need <= self._up else NO_JOBS
        return self._start(now_s, started)

    def ended(self, now_s: float, job: int) -> Sequence[int]:
        if self._interrupted[job]:  # A failure has already stopped this run.
            self._interrupted[job] -= 1
            return NO_JOBS
        self._vacate(now_s, self._running.pop(job))
        return self._start(now_s, self._planner.ended(now_s, job))

    def woken(self, now_s: float) -> Sequence[int]:
        if self._planner.wake_s <= now_s:
            return self._start(now_s, self._planner.woken(now_s))
        return self._start(now_s, self._apply_outage_change(now_s))

    def _start(self, now_s: float, started: Sequence[int]) -> Sequence[int]:
        for job in started:
            need = self._work.needs[job]
            while len(self._free) < need:  # Planners assign the processors of a job that ends now before its end event.
                ending = (start for start in self._running.values() if start.nodes and start.end_s <= now_s)
                self._vacate(now_s, next(ending))
            self.waiting.remove(job)
            self._running[job] = _Start(now_s, now_s + self._work.run_s[job], list(self._free[:need]))
            del self._free[:need]
        has_jobs = self.waiting or self._running or len(self._planned_s) < len(self._work)
        self.wake_s = min(self._planner.wake_s, self._changes[-1].time_s if self._changes and has_jobs else inf)
        return started

    def _vacate(self, now_s: float, start: _Start) -> None:
        self.ran.extend(RunInterval(start.start_s, now_s, node) for node in start.nodes)
        self._free.update(start.nodes)
        start.nodes.clear()

    def _apply_outage_change(self, now_s: float) -> Sequence[int]:
        """Apply the next failure or repair of a node, and return the jobs that start. Outages can overlap."""
        _, delta, node = self._changes.pop()
        self._outages_of[node] += delta
        self.failures += delta > 0
        if delta > 0 and self._outages_of[node] == 1:
            for job in [job for job, start in self._running.items() if node in start.nodes]:
                self._vacate(now_s, self._running.pop(job))
                self._interrupted[job] += 1
                self.waiting.add(job)
            self._free.remove(node)
        elif delta < 0 and not self._outages_of[node]:
            self._free.add(node)
        else:
            return NO_JOBS
        self._up -= delta
        return self._rebuild_planner(now_s)

    def _rebuild_planner(self, now_s: float) -> Sequence[int]:
        """Create a new planner, submit the running jobs and all waiting jobs that fit, and then let it start jobs."""
        needs = self._work.needs
        self._planner = planner = PLANNERS[self._policy](max(1, self._up))
        for job, start in self._running.items():
            planner.submitted(now_s, job, needs[job], start.start_s + self._planned_s[job] - now_s)
        if self._free:
            planner.submitted(now_s, BLOCKER, len(self._free), 1.0)
        for job in sorted(self.waiting):
            if needs[job] <= self._up:
                planner.submitted(now_s, job, needs[job], self._planned_s[job])
        return planner.ended(now_s, BLOCKER) if self._free else NO_JOBS
