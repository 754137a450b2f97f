"""Distribute the tasks of a job or step over nodes that can differ in size."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence


def distribute_tasks(tasks: int, slots: Sequence[int]) -> list[int]:
    """Return each node's task count, as evenly as its number of slots allows. The first nodes get the remainder.

    Tasks beyond all slots are spread evenly.
    """
    if tasks >= sum(slots):
        extra, remainder = divmod(tasks - sum(slots), len(slots))
        counts = [count + extra for count in slots]
        for index in range(remainder):
            counts[index] += 1
        return counts

    def tasks_at(level: int) -> int:
        return sum(min(count, level) for count in slots)

    # Find the highest level to which the tasks can fill every node that has that many slots.
    level = bisect_right(range(1, max(slots)), tasks, key=tasks_at)
    counts = [min(count, level) for count in slots]
    indexes_with_free_slots = [index for index, count in enumerate(slots) if count > level]
    for index in indexes_with_free_slots[: tasks - sum(counts)]:
        counts[index] += 1
    return counts


def task_slots(cpus: Sequence[int], cpus_per_task: int) -> list[int]:
    """Return the number of tasks that each node has CPUs for. Every node of a job can run one."""
    return [max(1, count // cpus_per_task) for count in cpus]
