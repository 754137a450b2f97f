"""Convert between a node's resources and the tasks of a flexible gang.

Feasibility, placement, reservations and preemption all call `Shape.slots`, with idle, free, future or preemptible
capacity. `layout.py` then chooses among the nodes.
"""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from scheduler.model.gpu_packing import gpu_fit_count
from scheduler.model.gpus import is_internal
from scheduler.model.layout import NO_SLOTS, Counts, Slots, spread
from scheduler.model.resources import NOTHING, Resources


class NodeShare(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The part of an attempt that is on one node."""

    node: str
    tasks: int
    request: Resources
    """The resources of each of the attempt's containers on the node."""
    containers: int = 1


Layout = tuple[NodeShare, ...]
"""The nodes of an attempt, in rank order."""


class Shape(NamedTuple):
    """The layouts that a gang accepts.

    In each dimension, a node provides the largest of `per_node`, the sum for its tasks and the sum for its GPUs.
    """

    counts: Counts
    per_node: Resources
    per_task: Resources
    tasks_per_node_max: int
    per_gpu: Resources = NOTHING
    tasks_per_gpu: int = 0
    has_task_containers: bool = False
    """Whether each task has its own container. Otherwise each node has one."""

    def slots(self, capacity: Resources) -> Slots:
        """Return how many of the gang's tasks and GPUs fit into a capacity, or NO_SLOTS if a node needs more."""
        if not count_fitting(self.per_node, capacity, 1):
            return NO_SLOTS
        tasks = count_fitting(self.per_task, capacity, self.tasks_per_node_max)
        gpus = 0
        if self.counts.gpus:
            gpus = count_fitting(self.per_gpu, capacity, self.counts.gpus)
            if self.tasks_per_gpu:
                gpus = min(gpus, tasks // self.tasks_per_gpu)
            if not gpus:
                return NO_SLOTS
        return Slots(tasks, gpus) if tasks >= self.counts.tasks_per_node_min else NO_SLOTS

    def tasks_of(self, share: Slots) -> int:
        return share.gpus * self.tasks_per_gpu or share.tasks

    def amount(self, share: Slots) -> Resources:
        """Return the resources that a node provides for its share."""
        return largest_of((self.per_node, self.per_task * self.tasks_of(share), self.per_gpu * share.gpus))

    @property
    def smallest_share(self) -> Slots:
        """The share that each node of every layout has at least."""
        counts = self.counts
        on_other_nodes = (counts.most_nodes - 1) * self.tasks_per_node_max
        return Slots(max(counts.tasks_per_node_min, counts.tasks - on_other_nodes), min(1, counts.gpus))

    def fits_on_any(self, nodes: int) -> bool:
        """Return whether this many nodes hold the gang even if each can take only the smallest share."""
        counts = self.counts
        least = self.smallest_share
        nodes = min(nodes, counts.most_nodes)
        return nodes >= counts.nodes_min and nodes * least.tasks >= counts.tasks and nodes * least.gpus >= counts.gpus

    def total(self, nodes: int) -> Resources:
        """Return the resources of a layout on this many nodes. The most uneven layout is used, which needs the most."""
        counts = self.counts
        least = Slots(counts.tasks_per_node_min, min(1, counts.gpus))
        others = nodes - 1
        rest = Slots(max(least.tasks, counts.tasks - others * least.tasks), counts.gpus - others * least.gpus)
        return self.amount(rest) + self.amount(least) * others

    def shares_on(self, capacities: Mapping[str, Resources]) -> dict[str, Slots]:
        """Return the shares of the chosen nodes, in rank order."""
        names = sorted(capacities, key=natural_sort_key)
        shares = spread(self.counts, [self.slots(capacities[name]) for name in names])
        return dict(zip(names, shares, strict=True))

    def accepts(self, shares: Sequence[Slots]) -> bool:
        """Return whether these shares form one of the gang's layouts."""
        counts = self.counts
        tasks = [share.tasks for share in shares]
        return (
            counts.nodes_min <= len(shares) <= counts.nodes_max
            and counts.tasks_per_node_min <= min(tasks) <= max(tasks) <= self.tasks_per_node_max
            and counts.tasks in (0, sum(tasks))
            and counts.gpus == sum(share.gpus for share in shares)
        )

    def layout(self, shares: Mapping[str, Slots]) -> Layout:
        if self.has_task_containers:
            return tuple(NodeShare(name, tasks, self.per_task, tasks) for name, (tasks, _) in shares.items())
        return tuple(NodeShare(name, self.tasks_of(share), self.amount(share)) for name, share in shares.items())


def natural_sort_key(node: str) -> list[str | int]:
    """Return the key that orders a gang's nodes, in which n2 precedes n10."""
    return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", node, flags=re.ASCII)]


def count_fitting(amount: Resources, capacity: Resources, count_max: int) -> int:
    """Return how many times an amount fits into a capacity, up to `count_max`."""
    count = count_max
    if amount.cpu_milli:
        count = min(count, capacity.cpu_milli // amount.cpu_milli)
    if amount.memory_bytes:
        count = min(count, capacity.memory_bytes // amount.memory_bytes)
    for name, need in amount.extra:
        if need and not is_internal(name):
            count = min(count, capacity.get(name) // need)
    return gpu_fit_count(amount.extra, capacity.extra, count) if amount.extra and count > 0 else max(0, count)


def largest_of(amounts: Sequence[Resources]) -> Resources:
    """Return the maximum in each dimension."""
    # The largest count of each name is sorted last, so it remains in the dict.
    extra = dict(sorted((name, count) for amount in amounts for name, count in amount.extra if count))
    cpu_milli = max(amount.cpu_milli for amount in amounts)
    memory_bytes = max(amount.memory_bytes for amount in amounts)
    return Resources(cpu_milli, memory_bytes, tuple(extra.items()))
