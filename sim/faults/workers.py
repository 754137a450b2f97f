"""Simulate the range workers of one host, as node/containers/allocations/ranges/range_runner.py runs them.

Workers keep running while their agent is down, and their journal survives an agent crash. A power failure loses the end
of the journal.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Any, Protocol

from scheduler import Scheduler
from scheduler.model.events import Event, RangeProgressed
from scheduler.model.task import Allocation, Result
from scheduler.model.task_range import LONG_RUNNING_S, RangeId, RangeProgress, TaskRange
from sim.faults.interfaces import WorldView
from sim.faults.runtime import Runtime
from sim.kernel import Handle

POLL_S = 0.1
TaskOutcome = Result | str
LASTING = "lasting"
UNTOUCHED = "untouched"
UNKNOWN = "unknown"


@dataclass(slots=True)
class _Range:
    """The state of a range on its executing node."""

    work: TaskRange
    waiting: deque[int]
    until_s: float
    slots: int
    running: dict[int, tuple[Handle, float, Result]] = field(default_factory=dict)
    """Each running task's timer, end time and result."""
    journal: list[tuple[int, TaskOutcome]] = field(default_factory=list)
    """The outcomes of the tasks, in order."""
    reported: int = 0
    """The number of journal entries that have been reported to the agent."""
    cause: str = ""


class WorkerHost(Protocol):
    """The part of `Host` that its range workers use."""

    name: str
    boot_epoch: int
    agent: Scheduler | None
    images_unavailable: bool
    runtime: Runtime

    @property
    def world(self) -> WorldView[Any]: ...
    def post(self, event: Event) -> None: ...
    def draw_run(self, allocation: Allocation) -> tuple[float, Result]: ...


class Workers:
    def __init__(self, host: WorkerHost) -> None:
        self._host = host
        self._kernel = host.world.kernel
        self.ranges: dict[RangeId, _Range] = {}

    def start(self, work: TaskRange) -> None:
        range_ = self.ranges[work.id] = _Range(
            work, deque(work.indices()), self._kernel.now + work.duration_s, work.slots
        )
        if self._host.images_unavailable:
            range_.cause = "no reachable node has the image"
            range_.until_s = 0.0
        for _ in range(work.slots):
            self._start_next(range_)
        self._kernel.after(POLL_S, self._poll, range_, self._host.boot_epoch)

    def shorten(self, id_: RangeId, keep: int) -> None:
        range_ = self.ranges[id_]
        allowed = set(range_.work.indices()[:keep])
        while range_.waiting and range_.waiting[-1] not in allowed:
            range_.journal.append((range_.waiting.pop(), UNTOUCHED))

    def kill_one(self) -> None:
        """Kill one worker together with its task."""
        range_ = next((task_range for task_range in self.ranges.values() if task_range.running), None)
        if range_ is not None:
            self._lose_task(range_, next(iter(range_.running)))
            self._close_slot(range_)

    def recover(self) -> list[RangeProgressed]:
        """Recover the task ranges after an agent restart, and return the full progress of each.

        No further tasks start, and running tasks become regular containers.
        """
        for id_, range_ in self.ranges.items():
            self.shorten(id_, keep=0)
            for index, (timer, _, _) in list(range_.running.items()):
                timer.cancel()
                self._promote_task(range_, index)
            range_.reported = 0
        return [self._take_progress(task_range) for task_range in self.ranges.values()]

    def lose_power(self) -> None:
        for range_ in self.ranges.values():
            for index in list(range_.running):
                self._lose_task(range_, index)
            synced = self._kernel.random("journal", str(range_.work.id)).randint(0, len(range_.journal))
            synced_results = {
                index: outcome for index, outcome in range_.journal[:synced] if isinstance(outcome, Result)
            }
            range_.journal = [(index, synced_results.get(index, UNKNOWN)) for index in range_.work.indices()]
            range_.waiting.clear()
            range_.slots = 0

    def _start_next(self, range_: _Range) -> None:
        if not range_.waiting or self._kernel.now >= range_.until_s:
            self._close_slot(range_)
            return
        allocation = range_.work.allocation(range_.waiting.popleft())
        self._host.world.checks.starting(self._host.name, allocation, in_range=True)
        run_s, result = self._host.draw_run(allocation)
        on_timer = self._finish_task if run_s < LONG_RUNNING_S else self._promote_task
        timer = self._kernel.after(min(run_s, LONG_RUNNING_S), on_timer, range_, allocation.id.index)
        range_.running[allocation.id.index] = timer, self._kernel.now + run_s, result

    def _finish_task(self, range_: _Range, index: int) -> None:
        _, _, result = range_.running.pop(index)
        self._host.world.checks.container_ended(self._host.name, range_.work.allocation(index).id, result)
        range_.journal.append((index, result))
        self._start_next(range_)

    def _promote_task(self, range_: _Range, index: int) -> None:
        _, due_s, result = range_.running.pop(index)
        self._host.runtime.adopt_range_task(range_.work.allocation(index), due_s - self._kernel.now, result)
        range_.journal.append((index, LASTING))
        self._close_slot(range_)

    def _lose_task(self, range_: _Range, index: int) -> None:
        timer, _, _ = range_.running.pop(index)
        timer.cancel()
        self._host.world.checks.container_ended(self._host.name, range_.work.allocation(index).id, None)
        range_.journal.append((index, UNKNOWN))

    def _close_slot(self, range_: _Range) -> None:
        range_.slots -= 1
        if not range_.slots:
            self.shorten(range_.work.id, keep=0)

    def _poll(self, range_: _Range, boot_epoch: int) -> None:
        if self._host.agent is None or self._host.boot_epoch != boot_epoch:
            return
        if range_.reported < len(range_.journal) or not range_.slots:
            self._host.post(self._take_progress(range_))
        if range_.slots:
            self._kernel.after(POLL_S, self._poll, range_, boot_epoch)

    @staticmethod
    def _take_progress(range_: _Range) -> RangeProgressed:
        entries = range_.journal[range_.reported :]
        range_.reported = len(range_.journal)
        ended = tuple((index, outcome) for index, outcome in entries if isinstance(outcome, Result))
        progress = RangeProgress(
            id=range_.work.id,
            slots=range_.slots,
            ended=ended,
            long_running=tuple(index for index, outcome in entries if outcome == LASTING),
            untouched=tuple(index for index, outcome in entries if outcome == UNTOUCHED),
            unknown=tuple(index for index, outcome in entries if outcome == UNKNOWN),
            cause=range_.cause,
        )
        return RangeProgressed(range_.work.home, progress)
