"""Replay a backlog once. The agents' queue decides what starts, and this module releases jobs to it as homes do.

Every task is assumed to succeed. Only the first few waiting tasks of each shape are in the queue at a time, so the cost
of a step does not grow with the backlog.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import inf
from statistics import fmean

from scheduler.model.job import JobKind, JobSpec
from scheduler.model.spec.queueing import After, Dependency
from sim.planning.starts.backlog import Backlog, PlannedJob, Shape
from sim.planning.starts.live_queue import LiveQueue
from sim.planning.starts.run_times import Draw, TaskKind

HORIZON_S = 365 * 86_400.0
STARTS_MAX = 20_000
LATER_STARTS_MAX = 3_000
"""After this many tasks from further back have overtaken the targets of a pool, the replay omits the others."""
SINGLE_TASKS = 200
"""After this many of an array's tasks have finished, one replayed task stands for several consecutive ones."""
DRAWS_PER_TASK_MAX = 8
GUESSED_SHARE = 0.25
"""A start is a guess if more than this fraction of the tasks that finished before it had guessed run times."""

DrawRunTime = Callable[[TaskKind, float], Draw]


@dataclass(slots=True)
class _Pool:
    targets: int = 0
    starts: int = 0
    later_starts: int = 0
    finished: int = 0
    guessed: int = 0

    @property
    def has_only_targets(self) -> bool:
        return self.later_starts >= LATER_STARTS_MAX


@dataclass(eq=False, slots=True)
class _Progress:
    """A job's state. `unqueued` counts its waiting tasks that are not in the queue yet."""

    job: PlannedJob
    unqueued: int
    locked: int
    queued: int = 0
    running: int = 0
    finished: int = 0
    conditions: int = 0
    """The number of conditions that still block the job. All its dependencies together are one."""
    dependencies: int = 0
    is_in_lane: bool = False

    @property
    def can_queue_task(self) -> bool:
        array = self.job.shape.spec.array
        if array is not None and 0 < array.throttle <= self.queued + self.running:
            return False
        return self.job.is_replayed and not self.conditions and self.unqueued > self.locked

    @property
    def has_started_all(self) -> bool:
        return not (self.unqueued or self.queued or self.job.active.is_stuck)


@dataclass(slots=True)
class _Lane:
    """The jobs of one shape. `ready` is a heap of (waiting since, job ID)."""

    ready: list[tuple[float, int]] = field(default_factory=list)
    queued: int = 0
    latest_since_s: float = -inf


class Replay:
    """One possible future of a backlog. After `run`, these attributes have its result:

    - `starts_s`: the first start of each job that started.
    - `guessed`: the jobs whose start depends on guessed run times.
    - `optimistic`: the jobs that started after their competitors were omitted.
    - `stopped_s`: the time after which nothing is known about a pool, unless it ran out of work.
    - `steps`: a measure of the cost.
    """

    def __init__(self, backlog: Backlog, draw: DrawRunTime, starts_max: int = STARTS_MAX) -> None:
        self._starts_max = starts_max
        self.starts_s: dict[int, float] = {}
        self.guessed: set[int] = set()
        self.optimistic: set[int] = set()
        self.stopped_s: dict[str, float] = {}
        self.steps = 0
        self._window = backlog.window
        self._draw = draw
        self._now_s = 0.0
        self._queue = LiveQueue(backlog.state, window=backlog.window, has_exclusive_jobs=backlog.has_exclusive_jobs)
        self._queue.on_interrupted = self._on_interrupted
        self._queue.set_earlier_starts(run for job in backlog.jobs.values() for run in job.active.runs)
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self._tasks: list[_Progress] = []
        self._ends_s: dict[int, float] = {}
        self._lanes: defaultdict[Shape, _Lane] = defaultdict(_Lane)
        self._pools: defaultdict[str, _Pool] = defaultdict(_Pool)
        self._after_start: defaultdict[int, list[tuple[float, Callable[[], None]]]] = defaultdict(list)
        self._after_end: defaultdict[int, list[Callable[[], None]]] = defaultdict(list)
        self._after_task: defaultdict[int, list[_Progress]] = defaultdict(list)
        self._jobs = {
            job_id: _Progress(job, unqueued=job.active.waiting, locked=job.active.locked)
            for job_id, job in backlog.jobs.items()
            if job.is_replayed or job.running
        }
        for report in backlog.state.reports:
            if ready_s := backlog.state.ready_s.get(report.node):
                self._queue.set_awake(report, is_awake=False)
                self._at(ready_s, partial(self._queue.set_awake, report, is_awake=True))
        for progress in self._jobs.values():
            self._add(progress)
        self._open_pools = {name for name, pool in self._pools.items() if pool.targets}
        for progress in self._jobs.values():
            self._offer(progress)

    def run(self, must_stop: Callable[[], bool] = bool) -> None:
        while self._open_pools:
            while self._events and self._events[0][0] <= self._now_s:
                _, _, handle = heappop(self._events)
                handle()
            self._queue.schedule(self._now_s, self._on_started)
            self.steps += 1
            wake_s = max(self._queue.next_wake_s(self._now_s), self._now_s + 1)
            self._now_s = min(wake_s, self._events[0][0] if self._events else inf)
            if self._now_s > HORIZON_S:
                return
            if must_stop():
                self.stopped_s |= dict.fromkeys(self._open_pools, self._now_s)
                return

    def _at(self, time_s: float, handle: Callable[[], None]) -> None:
        heappush(self._events, (time_s, next(self._numbers), handle))

    # --- Start times and dependencies

    def _add(self, progress: _Progress) -> None:
        job = progress.job
        if job.is_target:
            self._pools[job.pool].targets += 1
        for run, resolved, tags in job.running:
            task = self._new_task(progress)
            self._queue.add_running(task, resolved, -job.active.waited_s, run, tags)
            self._run_task(task, run.limit_s, run.elapsed_s, size=1)
        if job.not_before_s > 0:
            progress.conditions += 1
            self._at(job.not_before_s, partial(self._on_condition_met, progress))
        if job.previous is not None:
            progress.conditions += 1
            self._watch(job.previous, partial(self._on_condition_met, progress))
        for dependency in job.active.after:
            if dependency.kind is After.CORRESPONDING:
                self._after_task[dependency.job].append(progress)
            else:
                progress.dependencies += 1
                self._watch(dependency, partial(self._on_dependency_met, progress))
        if progress.dependencies:
            progress.conditions += 1
            if job.shape.spec.queueing.after_any:
                progress.dependencies = 1

    def _watch(self, dependency: Dependency, on_met: Callable[[], None]) -> None:
        other = self._jobs.get(dependency.job)
        if other is None or dependency.kind is After.NOT_OK:
            return
        if dependency.kind is not After.AFTER:
            self._after_end[dependency.job].append(on_met)
        elif other.has_started_all:
            elapsed_s = min(run.elapsed_s for run in other.job.active.runs)
            self._at(dependency.delay_s - elapsed_s, on_met)
        else:
            self._after_start[dependency.job].append((dependency.delay_s, on_met))

    def _on_dependency_met(self, progress: _Progress) -> None:
        progress.dependencies -= 1
        if not progress.dependencies:
            self._on_condition_met(progress)

    def _on_condition_met(self, progress: _Progress) -> None:
        progress.conditions -= 1
        self._offer(progress)

    # --- Waiting tasks

    def _offer(self, progress: _Progress) -> None:
        """Add a job to its lane if it is ready, and move the lane's first tasks into the queue."""
        job = progress.job
        lane = self._lanes[job.shape]
        if not progress.is_in_lane and progress.can_queue_task:
            progress.is_in_lane = True
            heappush(lane.ready, (-job.active.waited_s, job.active.id))
        while lane.ready and job.pool in self._open_pools:
            since_s, job_id = lane.ready[0]
            overtakes = since_s < lane.latest_since_s
            if lane.queued >= self._window * (2 if overtakes else 1):
                return
            first = self._jobs[job_id]
            is_omitted = self._pools[job.pool].has_only_targets and not first.job.is_target
            if is_omitted or not first.can_queue_task:
                first.is_in_lane = False
                heappop(lane.ready)
                continue
            first.unqueued -= 1
            first.queued += 1
            lane.queued += 1
            lane.latest_since_s = max(lane.latest_since_s, since_s)
            self._queue.add_waiting(self._now_s, self._new_task(first), job.shape.options, since_s)

    def _new_task(self, progress: _Progress) -> int:
        self.steps += 1
        self._tasks.append(progress)
        return len(self._tasks) - 1

    # --- Running tasks

    def _on_started(self, task: int, spec: JobSpec) -> None:
        progress = self._tasks[task]
        job = progress.job
        progress.queued -= 1
        self._lanes[job.shape].queued -= 1
        further = 0
        if progress.finished >= SINGLE_TASKS:
            further = min(progress.finished, progress.unqueued - progress.locked) // (progress.running + 1)
            progress.unqueued -= further
        self._run_task(task, spec.time_limit_s, elapsed_s=0.0, size=1 + further)
        if job.pool in self._open_pools:
            self._record_start(job)
        if progress.has_started_all:
            for delay_s, on_met in self._after_start.pop(job.active.id, ()):
                self._at(self._now_s + delay_s, on_met)
        self._offer(progress)

    def _record_start(self, job: PlannedJob) -> None:
        pool = self._pools[job.pool]
        if not job.is_target:
            if pool.has_only_targets:
                return
            pool.later_starts += 1
        pool.starts += 1
        if job.active.id not in self.starts_s:
            self.starts_s[job.active.id] = self._now_s
            pool.targets -= job.is_target
            if pool.has_only_targets:
                self.optimistic.add(job.active.id)
            if pool.guessed > GUESSED_SHARE * pool.finished:
                self.guessed.add(job.active.id)
        if not pool.targets or pool.starts >= self._starts_max:
            self._open_pools.remove(job.pool)
            self.stopped_s[job.pool] = self._now_s

    def _run_task(self, task: int, limit_s: float | None, elapsed_s: float, size: int) -> None:
        """Schedule the end of a replayed task, which stands for `size` consecutive tasks."""
        progress = self._tasks[task]
        progress.running += 1
        active = progress.job.active
        spec = progress.job.shape.spec
        if spec.kind is JobKind.SERVICE:
            self._ends_s[task] = inf
            return
        kind = TaskKind(active.owner, active.name, spec.request.cpu_milli, limit_s)
        draws = [self._draw(kind, elapsed_s) for _ in range(min(size, DRAWS_PER_TASK_MAX))]
        end_s = self._ends_s[task] = self._now_s + size * fmean([draw.left_s for draw in draws])
        self._at(end_s, partial(self._on_ended, task, end_s, size, is_guess=draws[0].is_guess))

    def _on_ended(self, task: int, end_s: float, size: int, *, is_guess: bool) -> None:
        if self._ends_s.get(task) != end_s:  # This run was preempted.
            return
        del self._ends_s[task]
        self._queue.remove_running(self._now_s, task)
        progress = self._tasks[task]
        job = progress.job
        progress.running -= 1
        progress.finished += size
        self._pools[job.pool].finished += 1
        self._pools[job.pool].guessed += is_guess
        for dependent in self._after_task.get(job.active.id, ()):
            dependent.locked = max(0, dependent.locked - size)
            self._offer(dependent)
        if progress.has_started_all and not progress.running:
            for on_met in self._after_end.pop(job.active.id, ()):
                on_met()
        self._offer(progress)

    def _on_interrupted(self, task: int, is_requeued: bool) -> None:
        if self._ends_s.pop(task, None) is None:
            return
        progress = self._tasks[task]
        progress.running -= 1
        if is_requeued:
            progress.queued += 1
            self._lanes[progress.job.shape].queued += 1
