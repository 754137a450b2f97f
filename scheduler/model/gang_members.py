"""Locate the members of a running gang."""

from itertools import accumulate, pairwise

from scheduler.model.task import Allocation


def ranks_by_node(allocation: Allocation) -> list[range]:
    """Return the ranks of the containers on each node of a task's gang. A task outside a gang has rank 0."""
    gang = allocation.spec.gang
    if gang is None:
        return [range(1)]
    counts = allocation.gang_tasks if gang.tasks else (gang.tasks_per_node,) * gang.nodes
    return [range(first, end) for first, end in pairwise(accumulate(counts, initial=0))]


def first_ranks(allocation: Allocation) -> tuple[int, ...]:
    """Return the first rank on each node of a flexible gang, or () for any other task."""
    if not allocation.gang_tasks:
        return ()
    return tuple(ranks.start for ranks in ranks_by_node(allocation))


def runs_script(allocation: Allocation) -> bool:
    """Return whether this task runs the script. In a gang with a leader, only the first task does."""
    return not allocation.spec.has_leader or allocation.spec.rank_of(allocation.id.index) == 0


def gang_element(allocation: Allocation) -> int | None:
    """Return the array index of a task's gang, or None unless the job is an array of gangs."""
    spec = allocation.spec
    if spec.gang is None or spec.array is None:
        return None
    return spec.element_of(allocation.id.index)
