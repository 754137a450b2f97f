"""Judge observed attempts against the guarantees that hold under every fault. Each `*_errors` yields descriptions."""

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from math import inf
from typing import NamedTuple

from scheduler.model.gpus import without_internal
from scheduler.model.job import OnLost, State
from scheduler.model.job_id import home_number
from scheduler.model.resources import Resources


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated guarantee, with the virtual time, the guarantee's name and a description."""

    at_s: float
    guarantee: str
    text: str

    def __str__(self) -> str:
        return f"{self.at_s:9.3f}  {self.guarantee}: {self.text}"


class Attempt(NamedTuple):
    """One container of a task. `start` and `end` can be times, or positions in a log."""

    number: int
    start: float
    end: float = inf


def attempt_errors(attempts: Iterable[Attempt], on_lost: OnLost) -> Iterator[str]:
    """Judge the containers of one task. Pass FAIL only if the task has no retries and was not requeued."""
    for first, second in combinations(sorted(attempts), 2):
        if first.number == second.number:
            yield f"attempt {first.number} started twice"
        elif on_lost is OnLost.FAIL:
            yield f"attempts {first.number} and {second.number} both started despite --on-lost fail"
        if on_lost is OnLost.SINGLE and second.start < first.end:
            yield f"attempt {first.number} ran after the start of attempt {second.number} despite --on-lost single"


def result_errors(recorded: State, outcomes: Collection[State]) -> Iterator[str]:
    """Judge a task's recorded state. `outcomes` has the states that the observed exits of its containers justify.

    A task can fail without any container, but cannot succeed without one.
    """
    if recorded is State.SUCCEEDED and recorded not in outcomes:
        yield "is recorded as succeeded, but no container of it succeeded"
    if recorded is State.FAILED and outcomes and recorded not in outcomes:
        yield "is recorded as failed, but its container succeeded"


def capacity_errors(load: Resources, permitted: Resources) -> Iterator[str]:
    """Judge the total request of a node's containers."""
    for dimension in ("cpu", "memory", *dict(without_internal(load).extra)):
        if load.get(dimension) > permitted.get(dimension):
            yield f"has committed {load.get(dimension)} of {dimension}, but permits only {permitted.get(dimension)}"


def schedule_errors(runs: Sequence[tuple[Hashable, int]]) -> Iterator[str]:
    """Judge the runs of schedules, given as (scheduled time, job ID)."""
    jobs: defaultdict[Hashable, set[int]] = defaultdict(set)
    for scheduled_time, job in runs:
        jobs[scheduled_time].add(job)
    for scheduled_time, ids in jobs.items():
        if len(ids) > 1:
            yield f"the scheduled time {scheduled_time} has the jobs {sorted(ids)}"


def writer_errors(node_number: int, written_jobs: Iterable[int]) -> Iterator[str]:
    """Judge the IDs of the jobs whose rows a node has written."""
    for job in written_jobs:
        if home_number(job) != node_number:
            yield f"node number {node_number} writes job {job} of another home node"


def job_id_errors(submissions: Iterable[tuple[int, object]]) -> Iterator[str]:
    """Judge accepted jobs, given as (job ID, a value that differs between submissions)."""
    first_of: dict[int, object] = {}
    for job, submission in submissions:
        first = first_of.setdefault(job, submission)
        if first != submission:
            yield f"the ID {job} belongs to both {first} and {submission}"
