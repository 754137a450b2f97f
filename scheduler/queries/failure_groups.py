"""Group the failed tasks of a job by cause: the kind of exit, its status and the last line of output."""

import re
from collections import Counter
from dataclasses import dataclass, field

from scheduler.home.jobs import Job
from scheduler.model.job import State
from scheduler.model.task import Result, TaskRecord

FAILED_STATES = (State.FAILED, State.LOST)
GROUPS_MAX = 20
LINES_PER_CAUSE_MAX = 8
TRACKED_GROUPS_MAX = 10_000
"""Beyond this number of groups, a new line gets no group of its own."""
_NUMBER = re.compile(r"0x[0-9a-f]+|\d+")


@dataclass(slots=True)
class FailureGroup:
    """Tasks that failed in the same way. `cause` and `last_line` are those of the first one."""

    kind: str
    exit_code: int | None
    cause: str
    last_line: str
    lines_differ: bool = False
    members: list[int] = field(default_factory=list)
    """The failed tasks. In an array of gangs, each is the member that caused its element to fail."""
    nodes: Counter[str] = field(default_factory=Counter)


class FailureGroups:
    """Collects a job's failures one task at a time, so that the caller can pause in a large array."""

    def __init__(self) -> None:
        self._by_cause: dict[tuple[str, int | None, str], dict[str, FailureGroup]] = {}
        self._group_count = 0
        self.indices: list[int] = []
        """The failed tasks as the job lists them."""

    def add(self, job: Job, index: int) -> None:
        """Add a task if it has failed. Only rank 0 stands for an element in an array of gangs."""
        member = _failed_member(job, index)
        if member is None:
            return
        self.indices.append(index)
        record = job.task(member)
        kind, exit_code, cause, line = _classify(record)
        by_line = self._by_cause.setdefault((kind, exit_code, _NUMBER.sub("0", cause)), {})
        # Messages often contain the task's index, a time or a process ID.
        pattern = _NUMBER.sub("0", line)
        if pattern not in by_line and self._group_count >= TRACKED_GROUPS_MAX:
            pattern = ""
        group = by_line.get(pattern)
        if group is None:
            group = FailureGroup(kind, exit_code, cause, line if pattern else "")
            by_line[pattern] = group
            self._group_count += 1
        group.lines_differ |= line != group.last_line
        group.members.append(member)
        if record.node:
            group.nodes[record.node] += 1

    def largest(self) -> list[FailureGroup]:
        """Return up to `GROUPS_MAX` groups, largest first. The rare lines of a cause share one group."""
        groups = []
        for by_line in self._by_cause.values():
            ordered = sorted(by_line.values(), key=_size, reverse=True)
            if len(ordered) > LINES_PER_CAUSE_MAX:
                common = [group for group in ordered if group.last_line and _size(group) > 1][:LINES_PER_CAUSE_MAX]
                common_lines = {group.last_line for group in common}
                ordered = [*common, _merged([group for group in ordered if group.last_line not in common_lines])]
            groups += ordered
        return sorted(groups, key=_size, reverse=True)[:GROUPS_MAX]


def _size(group: FailureGroup) -> int:
    return len(group.members)


def _merged(groups: list[FailureGroup]) -> FailureGroup:
    first = groups[0]
    if len(groups) == 1:
        return first
    merged = FailureGroup(first.kind, first.exit_code, first.cause, last_line="", lines_differ=True)
    for group in groups:
        merged.members += group.members
        merged.nodes.update(group.nodes)
    return merged


def _failed_member(job: Job, index: int) -> int | None:
    if job.gangs is None or job.spec.array is None:
        return index if job.task(index).state in FAILED_STATES else None
    if job.spec.rank_of(index) or job.task_state(index) not in FAILED_STATES:
        return None

    def blame_order(member: int) -> tuple[bool, bool, float]:
        record = job.task(member)
        result = record.result or Result()
        return record.state not in FAILED_STATES, not result.failed, result.ended_unix_s

    return min(job.members(index), key=blame_order)


def _classify(record: TaskRecord) -> tuple[str, int | None, str, str]:
    """Return a failure's kind, exit code, description and last line. A killed task's line reveals no cause."""
    result = record.result
    if record.state is State.LOST:
        return "lost", None, "lost", ""
    if result is None or result.success:
        return "error", None, record.reason, ""
    if result.timed_out:
        return "time-limit", None, "time limit", ""
    if result.oom_killed:
        return "out-of-memory", None, result.describe(), ""
    if result.error is not None or result.unhealthy:
        kind = "error"
    else:
        kind = "exit" if result.signal is None else "signal"
    return kind, result.exit_code, result.describe(), result.last_line
