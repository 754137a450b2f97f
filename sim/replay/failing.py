"""Replay batch jobs on processors that fail, using the planners of `sim.replay.jobs`.

Each processor is a separate node, as in simulations with agents. A job runs on the lowest-numbered free processors. If
one of them fails, the job returns to its original queue position and later restarts from the beginning. Only its last
start is recorded. A job that needs more processors than are up does not block the queue.

The planners do not model failures. After each failure or repair, a new planner is built from the running and waiting
jobs. Failures are processed after other events with the same timestamp.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from heapq import heapify, heappop, heappush
from math import inf
from typing import NamedTuple

from sortedcontainers import SortedList

from sim.errors import BadValue
from sim.replay.backfill import PLANNERS, Planner
from sim.replay.jobs import WATCH_EVERY_EVENTS, RunInterval, Schedule, StartTimes, Watch, check_workload
from sim.replay.outages import Outage
from sim.replay.watching import requests_stop
from sim.replay.workload import Workload

BLOCKER = -1
"""A placeholder job that occupies the free processors until a new planner has received all waiting jobs."""


class _Start(NamedTuple):
    """One run of a job. `number` distinguishes it from the job's other runs."""

    job: int
    number: int
    start_s: float
    planned_end_s: float
    nodes: list[int]


def replay_failing(
    workload: Workload,
    processors: int,
    outages: Sequence[Outage],
    policy: str = "easy",
    clairvoyant: bool = False,
    watch: Watch | None = None,
) -> Schedule:
    """Replay the workload as `replay_jobs` does, with processor failures.

    A job that never restarts has no start time.
    """
    check_workload(workload, processors, policy)
    if policy not in PLANNERS:
        raise BadValue(
            "policy",
            policy,
            f"With failures, use one of {', '.join(PLANNERS)}. To simulate failures with real agents, use --homes.",
        )
    run = _Run(workload, processors, outages, policy, clairvoyant)
    complete = run.play(watch or (lambda _done, _now: True))
    noun = "failure" if run.failures == 1 else "failures"
    name = f"{policy}, {run.failures} {noun}"
    starts = StartTimes(run.starts, run.first_starts)
    return Schedule(
        workload=workload,
        processors=processors,
        policy=name,
        clairvoyant=clairvoyant,
        starts_s=starts,
        until_s=run.now_s,
        complete=complete,
        events=run.events,
        ran=run.ran,
    )


class _Run:
    """The state of a replay. Jobs are identified by their index in the workload."""

    def __init__(
        self, workload: Workload, processors: int, outages: Iterable[Outage], policy: str, clairvoyant: bool
    ) -> None:
        self._work = workload
        self._policy = policy
        # A job that outlasted its estimate would hold processors that the planner assigns to other jobs.
        planned_s = workload.run_s if clairvoyant else map(max, workload.estimate_s, workload.run_s)
        self._planned_s = list(planned_s)
        self._nodes = _Nodes(processors)
        self._planner: Planner = PLANNERS[policy](processors)
        self._waiting: dict[int, None] = {}
        self._running: dict[int, _Start] = {}
        self._ends: list[tuple[float, int, int]] = []
        self._due: deque[int] = deque()
        self._changes = [(outage.down_s, 1, outage.node) for outage in outages]
        self._changes += [(outage.up_s, -1, outage.node) for outage in outages if outage.up_s < inf]
        heapify(self._changes)
        self._submitted = self._started = 0
        self.starts: list[float | None] = [None] * len(workload)
        self.first_starts: dict[int, float] = {}
        self.ran: list[RunInterval] = []
        self.now_s = 0.0
        self.events = self.failures = 0

    def play(self, watch: Watch) -> bool:
        """Run the replay. Return False if `watch` stopped it early."""
        jobs = len(self._work)
        submit_s = self._work.submit_s
        while self._submitted < jobs or self._running or self._waiting:
            submit_at_s = submit_s[self._submitted] if self._submitted < jobs else inf
            end_at_s = self._next_end_s()
            change_at_s = self._changes[0][0] if self._changes else inf
            at_s = min(submit_at_s, end_at_s, self._planner.wake_s, change_at_s)
            if at_s == inf:
                break  # The waiting jobs need more processors than will ever be up.
            self.now_s = at_s
            if submit_at_s == at_s:
                self._submit()
            elif end_at_s == at_s:
                self._end()
            elif self._planner.wake_s == at_s:
                self._start_jobs(self._planner.woken(at_s))
            else:
                self._apply_outage_change()
            self.events += 1
            if self.events % WATCH_EVERY_EVENTS == 0 and requests_stop(watch(self._submitted, at_s)):
                return False
        return True

    # --- Jobs

    def _submit(self) -> None:
        job = self._submitted
        self._submitted += 1
        self._waiting[job] = None
        if self._work.needs[job] <= self._nodes.up:
            self._start_jobs(self._planner.submitted(self.now_s, job, self._work.needs[job], self._planned_s[job]))

    def _start_jobs(self, started: Sequence[int]) -> None:
        for job in started:
            while self._nodes.free < self._work.needs[job]:
                self._vacate_next()
            del self._waiting[job]
            self._started += 1
            nodes = self._nodes.take(self._work.needs[job])
            self._running[job] = _Start(job, self._started, self.now_s, self.now_s + self._planned_s[job], nodes)
            self.starts[job] = self.now_s
            self.first_starts.setdefault(job, self.now_s)
            heappush(self._ends, (self.now_s + self._work.run_s[job], self._started, job))

    def _next_end_s(self) -> float:
        if self._due:
            return self.now_s
        while self._ends:
            end_s, number, job = self._ends[0]
            if self._is_current_run(number, job):
                return end_s
            heappop(self._ends)
        return inf

    def _is_current_run(self, number: int, job: int) -> bool:
        return job in self._running and self._running[job].number == number

    def _vacate_next(self) -> None:
        """Free the processors of the next job that ends now. Planners assign them before they receive the end event."""
        end_s = self._next_end_s()  # This also discards the ends of interrupted runs.
        assert end_s == self.now_s or self._due, "a planner assigned processors that are in use"
        _, _, job = heappop(self._ends)
        self._due.append(job)
        self._vacate(job)

    def _end(self) -> None:
        if self._due:
            job = self._due.popleft()
        else:
            _, _, job = heappop(self._ends)
            self._vacate(job)
        del self._running[job]
        self._start_jobs(self._planner.ended(self.now_s, job))

    def _vacate(self, job: int) -> None:
        start = self._running[job]
        self.ran.extend(RunInterval(start.start_s, self.now_s, node) for node in start.nodes)
        self._nodes.release(start.nodes)

    # --- Nodes

    def _apply_outage_change(self) -> None:
        """Apply the next node failure or repair."""
        _, sign, node = heappop(self._changes)
        if sign > 0:
            self.failures += 1
            victim = next((start.job for start in self._running.values() if node in start.nodes), None)
            if victim is not None:
                self._vacate(victim)
                del self._running[victim]
                self._waiting[victim] = None
                self.starts[victim] = None
        if self._nodes.change(node, sign):
            self._rebuild_planner()

    def _rebuild_planner(self) -> None:
        """Create a new planner, submit the running jobs and all waiting jobs that fit, and then let it start jobs."""
        now_s = self.now_s
        up = self._nodes.up
        needs = self._work.needs
        self._planner = planner = PLANNERS[self._policy](max(1, up))
        for start in self._running.values():
            planner.submitted(now_s, start.job, needs[start.job], start.planned_end_s - now_s)
        free = self._nodes.free
        if free:
            planner.submitted(now_s, BLOCKER, free, 1.0)
        for job in sorted(self._waiting):
            if needs[job] <= up:
                planner.submitted(now_s, job, needs[job], self._planned_s[job])
        if free:
            self._start_jobs(planner.ended(now_s, BLOCKER))


class _Nodes:
    """Tracks how many nodes are up and which of them are free."""

    def __init__(self, count: int) -> None:
        self.up = count
        self._down = [0] * count
        self._free: SortedList[int] = SortedList(range(count))

    @property
    def free(self) -> int:
        return len(self._free)

    def take(self, need: int) -> list[int]:
        """Allocate the lowest-numbered free nodes. The caller ensures that enough are free."""
        taken = list(self._free[:need])
        del self._free[:need]
        return taken

    def release(self, nodes: Iterable[int]) -> None:
        self._free.update(nodes)

    def change(self, node: int, sign: int) -> bool:
        """Apply the start or end of an outage on an idle node, and return whether the node's state changed.

        Outages can overlap.
        """
        was_down = self._down[node] != 0
        self._down[node] += sign
        is_down = self._down[node] != 0
        if is_down == was_down:
            return False
        self.up -= sign
        if sign > 0:
            self._free.remove(node)
        else:
            self._free.add(node)
        return True
