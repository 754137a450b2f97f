"""Derive a task's evictions and its memory peak from its durable record."""

from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from scheduler.model.job import JobKind, JobSpec
from scheduler.model.layout import task_label
from scheduler.model.resources import format_amount
from scheduler.model.task import Result, TaskRecord

SEARCHED_TASKS_MAX = 100
"""Every status request explains its job, so the search must stay short for a large array."""
DESCRIBED_MAX = 10
SIGKILL = 9


class Eviction(NamedTuple):
    """An attempt that was stopped because its node ran out of a resource."""

    attempt: int
    node: str
    reason: str
    memory_peak_bytes: int
    is_partial: bool = False
    """Whether the command may have survived a kill of its children, and exited later for another reason."""

    def describe(self) -> str:
        if self.memory_peak_bytes:
            peak = f" at a peak of {format_amount('memory', self.memory_peak_bytes)}"
        else:
            peak = ""
        event = "met a memory shortage on" if self.is_partial else "was evicted from"
        return f"attempt {self.attempt} {event} {self.node}{peak}: {self.reason}"


def evictions(record: TaskRecord) -> list[Eviction]:
    """Return the evictions among a task's recorded attempts, oldest first."""
    if not record.previous and (record.result is None or not record.result.evicted):
        return []
    attempts = {previous.attempt: (previous.node, previous.result) for previous in record.previous}
    if record.state.final:
        attempts.setdefault(record.attempt, (record.node, record.result))
    return [
        Eviction(attempt, node, result.describe(), result.memory_peak_bytes, _survived_kill(result))
        for attempt, (node, result) in attempts.items()
        if result is not None and result.evicted
    ]


def _survived_kill(result: Result) -> bool:
    # A shell exits with 128 plus the number of the signal that killed its command.
    was_killed = result.signal == SIGKILL or result.exit_code == 128 + SIGKILL
    return result.oom_killed and not result.unfit and not was_killed


def describe_evictions(tasks: Iterable[tuple[int, TaskRecord]]) -> tuple[str, ...]:
    """Describe the first few evictions of the given (index, record) pairs."""
    searched = islice(tasks, SEARCHED_TASKS_MAX)
    lines = (
        f"task {task_label(index)}: {eviction.describe()}"
        for index, record in searched
        for eviction in evictions(record)
    )
    return tuple(islice(lines, DESCRIBED_MAX))


def evicted_peak_bytes(spec: JobSpec, record: TaskRecord) -> int:
    """Return the most memory that a task, or another instance of its service, used before an eviction.

    The result is between the task's request and its limit, or 0 if there was no eviction.
    """
    peaks = [eviction.memory_peak_bytes for eviction in evictions(record)]
    if spec.service is not None and spec.service.memory_peak_bytes:
        peaks.append(spec.service.memory_peak_bytes)
    return bounded_memory_bytes(spec, max(peaks)) if peaks else 0


def awaited_peak_bytes(spec: JobSpec, record: TaskRecord) -> int:
    """Return the measured peak for which a task's next node must have headroom, or 0 if the task need not wait.

    A service that exceeded its request does not wait, because it is useful until it grows that far again.
    """
    peak_bytes = 0
    for attempt in record.previous:
        result = attempt.result
        if result is not None and result.evicted and (result.unfit or spec.kind is JobKind.BATCH):
            peak_bytes = max(peak_bytes, result.memory_peak_bytes, 1)  # A very short attempt has no measurement.
    return min(peak_bytes, max(spec.request.memory_bytes, spec.limit.memory_bytes))


def bounded_memory_bytes(spec: JobSpec, size_bytes: int) -> int:
    """Return the nearest size that is between a task's memory request and its limit."""
    return max(spec.request.memory_bytes, min(size_bytes, spec.limit.memory_bytes))
