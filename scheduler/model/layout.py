"""Distribute a parallel job's tasks and GPUs over nodes, given how many of them fit on each node.

This module works on counts alone and has few imports, because `srun` uses it for steps. `shape.py` converts between
resources and counts.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from math import gcd
from typing import NamedTuple

RANK_STRIDE = 10**10
"""In an array of gangs, a task's index is its array index plus its rank times this number."""


def task_label(index: int) -> str:
    """Return a task's index as users write it, which is ELEMENT/RANK for the further members of an array's gang."""
    rank, element = divmod(index, RANK_STRIDE)
    return f"{element}/{rank}" if rank else str(element)


class Slots(NamedTuple):
    """A number of tasks, and a part of the job's total of GPUs, on one node."""

    tasks: int
    gpus: int = 0


NO_SLOTS = Slots(0)


class Counts(NamedTuple):
    """The counts that a layout must have."""

    nodes_min: int
    nodes_max: int
    tasks: int = 0
    """The total of tasks. If it is 0, each node runs as many tasks as it has slots."""
    tasks_per_node_min: int = 1
    gpus: int = 0
    """The total of GPUs. If it is not 0, each node gets at least one."""
    prefer_most_nodes: bool = False

    @property
    def most_nodes(self) -> int:
        """The largest number of nodes that can each get their minimum of tasks and GPUs."""
        bounds = [self.nodes_max]
        if self.tasks:
            bounds.append(self.tasks // self.tasks_per_node_min)
        if self.gpus:
            bounds.append(self.gpus)
        return min(bounds)


def choose_layout(counts: Counts, slots: Sequence[Slots], required: int = 0) -> dict[int, Slots]:
    """Return the share of each chosen node by its position in `slots`, or {} if the job does not fit.

    The nodes are ordered best first, and each has slots for its minimum. The first `required` nodes must be used. The
    layout has the fewest nodes (or the most, if the job prefers that), and is even if that needs no further node.
    """
    positions = sufficient_nodes(counts, slots, required)
    if not positions:
        return {}
    if counts.prefer_most_nodes:
        used = set(positions)
        positions += [position for position in range(len(slots)) if position not in used]
        del positions[counts.most_nodes :]
    positions = _even_nodes(counts, slots, len(positions), required) or _better_last(counts, slots, positions, required)
    positions.sort()
    shares = spread(counts, [slots[position] for position in positions])
    return dict(zip(positions, shares, strict=True))


def sufficient_nodes(counts: Counts, slots: Sequence[Slots], required: int = 0) -> list[int]:
    """Return the positions of the fewest nodes that hold the job, with the smallest last, or [] if none do."""
    choices = []
    for order in _largest_first(counts, slots, required):
        tasks = 0
        gpus = 0
        for count, position in enumerate(order[: counts.most_nodes], start=1):
            tasks += slots[position].tasks
            gpus += slots[position].gpus
            if tasks >= counts.tasks and gpus >= counts.gpus and count >= max(counts.nodes_min, required):
                choices.append(order[:count])
                break
    return min(choices, key=len, default=[])


def _largest_first(counts: Counts, slots: Sequence[Slots], required: int) -> Iterator[list[int]]:
    """Yield the orders in which to take nodes. Reaching two totals is a knapsack problem, so three orders are tried."""
    sizes: list[Sequence[tuple[int, ...]]] = [slots]
    if counts.gpus:
        sizes.append([(node.gpus, node.tasks) for node in slots])
        sizes.append([(node.gpus * counts.tasks + node.tasks * counts.gpus,) for node in slots])
    for size in sizes:
        yield [*range(required), *sorted(range(required, len(slots)), key=size.__getitem__, reverse=True)]


def _even_nodes(counts: Counts, slots: Sequence[Slots], node_count: int, required: int) -> list[int]:
    """Return the best `node_count` nodes that can each take an equal share, or [] if there are too few."""
    tasks = -(-counts.tasks // node_count)
    gpus = -(-counts.gpus // node_count)
    able = [position for position, node in enumerate(slots) if node.tasks >= tasks and node.gpus >= gpus]
    if len(able) < node_count or able[:required] != list(range(required)):
        return []
    return able[:node_count]


def _better_last(counts: Counts, slots: Sequence[Slots], positions: list[int], required: int) -> list[int]:
    """Replace the last node with the best one that holds the remainder, which saves large nodes for other jobs."""
    if len(positions) == required:
        return positions
    kept = set(positions[:-1])
    tasks = counts.tasks - sum(slots[position].tasks for position in kept)
    gpus = counts.gpus - sum(slots[position].gpus for position in kept)
    able = (position for position, node in enumerate(slots) if node.tasks >= tasks and node.gpus >= gpus)
    return [*kept, next(position for position in able if position not in kept)]


def spread(counts: Counts, slots: Sequence[Slots]) -> list[Slots]:
    """Return the share of each of these nodes, which together have enough slots."""
    if proportional := _in_proportion(counts, slots):
        return proportional
    tasks = [node.tasks for node in slots]
    if counts.tasks:
        tasks = distribute_tasks(counts.tasks, tasks)
    gpus = distribute_tasks(counts.gpus, [node.gpus for node in slots])
    return list(map(Slots, tasks, gpus))


def _in_proportion(counts: Counts, slots: Sequence[Slots]) -> list[Slots]:
    """Return shares that all have the job's ratio of tasks to GPUs, or [] if the slots do not allow that."""
    if not (counts.tasks and counts.gpus):
        return []
    groups = gcd(counts.tasks, counts.gpus)
    group = Slots(counts.tasks // groups, counts.gpus // groups)
    fitting = [min(node.tasks // group.tasks, node.gpus // group.gpus) for node in slots]
    if sum(fitting) < groups:
        return []
    shares = [Slots(count * group.tasks, count * group.gpus) for count in distribute_tasks(groups, fitting)]
    return shares if min(shares).tasks >= counts.tasks_per_node_min else []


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
