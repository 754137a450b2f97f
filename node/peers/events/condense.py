"""Condenses events: what happened alike to many tasks of an array becomes one event that names them all.

The order of what happened to any one task stays as it was.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from scheduler.model.notice import Notice
from scheduler.model.ranges import joined

Told = tuple[float, Notice]


def condense(told: Iterable[Told]) -> list[Told]:
    """Return (when, notice) pairs with those of one job's single tasks joined that say the same."""
    condensed: list[Told] = []
    groups: dict[Notice, int] = {}
    tasks: dict[int, list[tuple[int, int]]] = {}
    states: dict[int, str] = {}
    last: dict[tuple[int, int], int] = {}
    """Where the last event of a task is, and (index -1) the last one of the whole job."""
    newest: dict[int, int] = {}
    """Where the last of all events of a job is: the one that ended it stays behind that."""
    for unix_s, notice in told:
        if len(notice.tasks) != 1 or notice.tasks[0][0] != notice.tasks[0][1]:
            last[notice.job, -1] = newest[notice.job] = len(condensed)
            condensed.append((unix_s, notice))
            continue
        index = notice.tasks[0][0]
        alike = msgspec.structs.replace(notice, tasks=(), state="")
        place = groups.get(alike, -1)
        before = max(last.get((notice.job, index), -1), last.get((notice.job, -1), -1))
        if place <= before or (notice.state and place < newest[notice.job]):
            place = groups[alike] = len(condensed)
            condensed.append((unix_s, notice))
        last[notice.job, index] = place
        newest[notice.job] = max(place, newest.get(notice.job, -1))
        tasks.setdefault(place, []).append((index, index))
        states[place] = notice.state or states.get(place, "")
    for place, own in tasks.items():
        if len(own) > 1:
            unix_s, notice = condensed[place]
            condensed[place] = unix_s, msgspec.structs.replace(notice, tasks=joined(own), state=states[place])
    return condensed
