"""Backfilling planners for a pool of identical processors.

A planner decides which waiting jobs start, based on the users' run time estimates. It has no access to a clock, to
nodes or to actual run times. Each event carries a timestamp and returns the jobs that start. The plan is complete after
every event, so the same sequence of events always produces the same starts.

- FCFS starts jobs strictly in arrival order. No job starts while the head of the queue does not fit.
- EASY (Lifka, JSSPP 1995) gives the head a reservation at its *shadow time*, the first estimated job end at which
  enough processors are free. All releases at that time count. The processors that the head leaves unused are the
  *extra*. Another job may start if it fits now and either is estimated to finish by the shadow time or fits into the
  extra. Candidates are tried in arrival order.
- SJBF (Tsafrir, Etsion and Feitelson, IEEE TPDS 2007) is EASY with candidates tried shortest estimate first. Ties are
  broken by arrival order.
- Conservative backfilling (Mu'alem and Feitelson, IEEE TPDS 2001) gives every arriving job a reservation in the
  earliest gap that delays no other job. When a job finishes early, each waiting job moves to the earliest remaining
  gap, in arrival order.

A job's processors count as free once its estimate has passed. An estimate is an enforced time limit, so the processors
are free at that time or shortly afterwards.

EASY does little work per event because of three invariants. Tests verify them against a naive implementation.

- A job that cannot start now cannot start until another job ends, because the free and extra processors only decrease
  until then.
- Starting a candidate neither moves nor invalidates the head's shadow time.
- An arrival cannot cause any job other than itself to start.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from math import inf
from typing import NamedTuple, Protocol

from scheduler.model.errors import SchedulerError
from sim.replay.availability import Profile, Releases
from sim.replay.candidates import Candidates, WaitingJob

NO_JOBS: tuple[int, ...] = ()


class NeverFits(SchedulerError):
    """A job requests no processors, or more than the pool has."""


class Reservation(NamedTuple):
    """A waiting job's latest start time, if all estimates hold, and the processors that remain free at that time."""

    job: int
    start_s: float
    extra: int


class Planner(Protocol):
    """A state machine that receives timestamped events and returns the jobs that start now, in order.

    Timestamps must never decrease. Jobs are identified by integers. `wake_s` is the time at which `woken` must be
    called if no other event occurs, or infinity.
    """

    wake_s: float

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        """Handle the submission of a job. Raises NeverFits, without changing any state, if the job can never run."""

    def ended(self, now_s: float, job: int) -> Sequence[int]:
        """Release the processors of a finished job. Raises KeyError if the job is not running."""

    def woken(self, now_s: float) -> Sequence[int]:
        """Handle the clock reaching `wake_s`."""


class Fcfs:
    """A first come, first served planner, and the base class of `Easy`.

    The head of the queue is the earliest job that does not fit. If there is no head, the queue is empty.
    """

    wake_s = inf

    def __init__(self, processors: int) -> None:
        self.processors = processors
        self.free = processors
        self._releases = Releases()
        self._running: dict[int, tuple[int, float]] = {}
        self._head: WaitingJob | None = None
        self._behind: dict[int, WaitingJob] = {}
        self._queue: deque[WaitingJob] = deque()
        self._arrivals = 0

    @property
    def waiting(self) -> int:
        return len(self._behind) + (self._head is not None)

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        check_need(need, self.processors)
        freed = now_s >= self._releases.next_s and self._expire(now_s)
        self._arrivals += 1
        if self._head is None and need <= self.free:
            self._start(now_s, job, need, estimate_s)
            return (job,)
        arrival = WaitingJob(job, need, estimate_s, self._arrivals)
        if self._head is None:
            self._set_head(arrival)
        elif freed:
            self._enqueue(arrival)
            return self._pass(now_s)
        elif self._try_backfill(now_s, arrival):
            return (job,)
        else:
            self._enqueue(arrival)
        return NO_JOBS

    def ended(self, now_s: float, job: int) -> Sequence[int]:
        need, end_s = self._running.pop(job)
        freed = now_s >= self._releases.next_s and self._expire(now_s)
        if end_s > now_s:
            self._releases.remove(end_s, need)
            self.free += need
            freed = True
        return self._pass(now_s) if freed and self._head is not None else NO_JOBS

    def withdrawn(self, now_s: float, job: int) -> Sequence[int]:
        if self._head is not None and self._head.job == job:
            self._set_head(self._next())
        else:
            self._dequeue(self._behind[job])
        self._expire(now_s)
        return self._pass(now_s) if self._head is not None else NO_JOBS

    def woken(self, now_s: float) -> Sequence[int]:
        """Start no jobs. This planner never requests a wake-up."""
        return NO_JOBS

    def _expire(self, now_s: float) -> bool:
        due = self._releases.expire(now_s)
        self.free += due
        return due > 0

    def _start(self, now_s: float, job: int, need: int, estimate_s: float) -> None:
        end_s = now_s + estimate_s
        self.free -= need
        self._running[job] = (need, end_s)
        self._releases.add(end_s, need)

    def _pass(self, now_s: float) -> Sequence[int]:
        """Start all jobs that may start now. The queue must not be empty."""
        started = []
        head = self._head
        while head is not None and head.need <= self.free:
            self._start(now_s, head.job, head.need, head.estimate_s)
            started.append(head.job)
            head = self._next()
        self._set_head(head)
        return started

    def _set_head(self, head: WaitingJob | None) -> None:
        self._head = head

    def _next(self) -> WaitingJob | None:
        """Remove and return the job behind the head, skipping stale entries of backfilled or withdrawn jobs."""
        queue = self._queue
        while queue:
            first = queue.popleft()
            if self._behind.get(first.job) is first:
                self._dequeue(first)
                return first
        return None

    def _enqueue(self, job: WaitingJob) -> None:
        self._queue.append(job)
        self._behind[job.job] = job

    def _dequeue(self, job: WaitingJob) -> None:
        del self._behind[job.job]

    def _try_backfill(self, now_s: float, arrival: WaitingJob) -> bool:
        """Try to start a job that arrives while the head is blocked, and return whether it started."""
        return False


class Easy(Fcfs):
    """An EASY backfilling planner. With `shortest_first`, candidates are tried shortest estimate first (SJBF)."""

    def __init__(self, processors: int, shortest_first: bool = False) -> None:
        super().__init__(processors)
        self._shortest_first = shortest_first
        self._candidates = Candidates()
        self._shadow_s: float | None = None
        self._extra = 0

    def reservation(self) -> Reservation | None:
        """Return the head's reservation as of the last event, or None if the queue is empty."""
        if self._head is None:
            return None
        return Reservation(self._head.job, self._plan(), self._extra)

    def _plan(self) -> float:
        """Return the head's shadow time. It is cached until a job ends or the head changes."""
        if self._shadow_s is None:
            assert self._head is not None
            self._shadow_s, released = self._releases.earliest(self._head.need - self.free)
            self._extra = self.free + released - self._head.need
        return self._shadow_s

    def _pass(self, now_s: float) -> Sequence[int]:
        started = list(super()._pass(now_s))
        candidates = self._candidates
        if candidates.has_job_within(self.free):
            shadow_s = self._plan()
            for waiting in candidates.pick(now_s, self.free, shadow_s, self._extra):
                del self._behind[waiting.job]
                self._start_backfilled(now_s, waiting)
                started.append(waiting.job)
        return started

    def _try_backfill(self, now_s: float, arrival: WaitingJob) -> bool:
        if arrival.need > self.free:
            return False
        in_time = now_s + arrival.estimate_s <= self._plan()
        if in_time or arrival.need <= self._extra:
            self._start_backfilled(now_s, arrival)
            return True
        return False

    def _start_backfilled(self, now_s: float, job: WaitingJob) -> None:
        """Start a backfilled job. The head keeps its reservation, but the extra may shrink."""
        self._start(now_s, job.job, job.need, job.estimate_s)
        if self._shadow_s is not None and now_s + job.estimate_s > self._shadow_s:
            self._extra -= job.need

    def _set_head(self, head: WaitingJob | None) -> None:
        self._head = head
        self._shadow_s = None

    def _enqueue(self, job: WaitingJob) -> None:
        super()._enqueue(job)
        self._candidates.add(self._order(job), job)

    def _dequeue(self, job: WaitingJob) -> None:
        super()._dequeue(job)
        self._candidates.remove(self._order(job), job)

    def _order(self, job: WaitingJob) -> float:
        return job.estimate_s if self._shortest_first else 0


@dataclass(slots=True, eq=False)
class _PlannedJob:
    need: int
    estimate_s: float
    start_s: float


class Conservative:
    """A conservative backfilling planner. Every waiting job has a reservation, which is never postponed."""

    def __init__(self, processors: int) -> None:
        self.processors = processors
        self.wake_s: float = inf
        self._profile = Profile(-inf, processors)
        self._running: dict[int, tuple[int, float]] = {}
        self._planned: dict[int, _PlannedJob] = {}
        self._starts: list[tuple[float, int, int]] = []
        self._changes = 0

    @property
    def waiting(self) -> int:
        return len(self._planned)

    def reservations(self) -> list[tuple[int, float]]:
        """Return (job, reserved start time) for all waiting jobs, in arrival order."""
        return [(job, plan.start_s) for job, plan in self._planned.items()]

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        check_need(need, self.processors)
        started = self.woken(now_s)
        start_s = self._profile.earliest(need, estimate_s)
        self._profile.take(start_s, start_s + estimate_s, need)
        if start_s <= now_s:
            self._running[job] = (need, now_s + estimate_s)
            return [*started, job]
        self._planned[job] = _PlannedJob(need, estimate_s, start_s)
        self._schedule_start(job, start_s)
        return started

    def ended(self, now_s: float, job: int) -> Sequence[int]:
        need, end_s = self._running.pop(job)
        started = self.woken(now_s)
        self._profile.take(now_s, end_s, -need)
        return [*started, *self._move_forward(now_s)] if self._planned else started

    def withdrawn(self, now_s: float, job: int) -> Sequence[int]:
        plan = self._planned.pop(job)
        started = self.woken(now_s)
        self._profile.take(plan.start_s, plan.start_s + plan.estimate_s, -plan.need)
        return [*started, *self._move_forward(now_s)]

    def woken(self, now_s: float) -> Sequence[int]:
        """Start the jobs whose reserved start time has arrived."""
        self._profile.advance(now_s)
        if now_s < self.wake_s:
            return NO_JOBS
        started = []
        while self._starts and self._starts[0][0] <= now_s:
            start_s, _, job = heappop(self._starts)
            plan = self._planned.get(job)
            if plan is not None and plan.start_s == start_s:
                self._start(job, plan)
                started.append(job)
        self._set_wake()
        return started

    def _move_forward(self, now_s: float) -> list[int]:
        """Move each waiting job to the earliest gap, in arrival order, and return the jobs that start now."""
        profile = self._profile
        started = []
        for job, plan in self._planned.items():
            start_s = profile.earliest(plan.need, plan.estimate_s, plan.start_s)
            if start_s < plan.start_s:
                profile.take(plan.start_s, plan.start_s + plan.estimate_s, -plan.need)
                profile.take(start_s, start_s + plan.estimate_s, plan.need)
                plan.start_s = start_s
                if start_s <= now_s:
                    started.append(job)
                else:
                    self._schedule_start(job, start_s)
        for job in started:
            self._start(job, self._planned[job])
        self._set_wake()
        return started

    def _start(self, job: int, plan: _PlannedJob) -> None:
        del self._planned[job]
        self._running[job] = (plan.need, plan.start_s + plan.estimate_s)

    def _schedule_start(self, job: int, start_s: float) -> None:
        self._changes += 1
        heappush(self._starts, (start_s, self._changes, job))
        if start_s < self.wake_s:
            self.wake_s = start_s

    def _set_wake(self) -> None:
        """Set `wake_s` to the next reserved start, dropping heap entries of reservations that have moved."""
        starts = self._starts
        while starts:
            start_s, _, job = starts[0]
            plan = self._planned.get(job)
            if plan is not None and plan.start_s == start_s:
                break
            heappop(starts)
        self.wake_s = starts[0][0] if starts else inf


def check_need(need: int, processors: int) -> None:
    if not 1 <= need <= processors:
        raise NeverFits(f"processors: {need} is not valid. Use a value from 1 to {processors}, the size of the pool.")


PLANNERS: dict[str, Callable[[int], Planner]] = {
    "fcfs": Fcfs,
    "easy": Easy,
    "sjbf": lambda processors: Easy(processors, shortest_first=True),
    "conservative": Conservative,
}
