"""Merge identical events of many tasks of an array into one event that lists them all.

The order of each task's events is preserved.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from scheduler.model.notice import Notice
from scheduler.model.ranges import union_ranges

TimedNotice = tuple[float, Notice]


def condense(notices: Iterable[TimedNotice]) -> list[TimedNotice]:
    """Merge the (time, notice) pairs of one job's single tasks that are otherwise identical."""
    condensed: list[TimedNotice] = []
    groups: dict[Notice, int] = {}
    tasks: dict[int, list[tuple[int, int]]] = {}
    states: dict[int, str] = {}
    last: dict[tuple[int, int], int] = {}
    """The position of each task's last event. Index -1 is the last event about the whole job."""
    newest: dict[int, int] = {}
    """The position of each job's latest event. The event that finishes the job must not precede it."""
    for unix_s, notice in notices:
        if len(notice.tasks) != 1 or notice.tasks[0][0] != notice.tasks[0][1]:
            last[notice.job, -1] = newest[notice.job] = len(condensed)
            condensed.append((unix_s, notice))
            continue
        index = notice.tasks[0][0]
        group_key = msgspec.structs.replace(notice, tasks=(), state="", unix_s=notice.unix_s // 1)
        position = groups.get(group_key, -1)
        before = max(last.get((notice.job, index), -1), last.get((notice.job, -1), -1))
        if position <= before or (notice.state and position < newest[notice.job]):
            position = groups[group_key] = len(condensed)
            condensed.append((unix_s, notice))
        last[notice.job, index] = position
        newest[notice.job] = max(position, newest.get(notice.job, -1))
        tasks.setdefault(position, []).append((index, index))
        states[position] = notice.state or states.get(position, "")
    for position, task_ranges in tasks.items():
        if len(task_ranges) > 1:
            unix_s, notice = condensed[position]
            condensed[position] = (
                unix_s,
                msgspec.structs.replace(notice, tasks=union_ranges(task_ranges), state=states[position]),
            )
    return condensed
