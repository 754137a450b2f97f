"""An index that finds the fullest or emptiest node for a CPU and memory request without scanning all nodes.

The results match `scheduler.placement.score` for two dimensions. Best fit selects the node with the least remaining
capacity, and spread the node with the most, measured as the mean fraction of the node's own capacity. Ties go to the
lowest node number. Fractions are compared exactly, as integers.

Nodes with equal capacity form a group. Within a group, nodes are bucketed by free CPU, with eight buckets per power of
two (as in TLSF; Masmano et al., ECRTS 2004). Each bucket is sorted by combined free CPU and memory. Free CPU is nearly
constant within a bucket, so this order approximates the order of free memory, and the first node that fits is a few
steps from the result of a binary search. Buckets that cannot improve on the best result are skipped.

The cost grows with the number of groups, which is small in real clusters. The index does not depend on jobs, reports or
labels.
"""

from bisect import bisect_left, insort
from typing import NamedTuple

from scheduler.placement.bucket_index import BUCKET_MINIMUMS, bucket_of


class NodeFit(NamedTuple):
    """A node that fits a request. `left / whole` is the fraction of CPU and memory combined that would remain free."""

    node: int
    left: int
    whole: int


class _Group:
    """The nodes that have the same capacity.

    A node's sort key is free CPU x total memory + free memory x total CPU, which grows with its free fraction. `filled`
    has one bit set for each non-empty bucket.
    """

    __slots__ = ("buckets", "cpu", "filled", "memory")

    def __init__(self, cpu: int, memory: int) -> None:
        self.cpu = cpu
        self.memory = memory
        self.buckets: list[list[tuple[int, int]]] = [[] for _ in range(bucket_of(cpu) + 1)]
        self.filled = 0

    def put(self, node: int, cpu: int, memory: int) -> None:
        bucket_index = bucket_of(cpu)
        insort(self.buckets[bucket_index], (cpu * self.memory + memory * self.cpu, node))
        self.filled |= 1 << bucket_index

    def take(self, node: int, cpu: int, memory: int) -> None:
        bucket_index = bucket_of(cpu)
        bucket = self.buckets[bucket_index]
        del bucket[bisect_left(bucket, (cpu * self.memory + memory * self.cpu, node))]
        if not bucket:
            self.filled &= ~(1 << bucket_index)


NOTHING = (1 << 128, -1)
"""A (sort key, node) pair that sorts after every real entry of a bucket."""


class FreeIndex:
    """An index of numbered nodes by free capacity. Amounts are integers in any unit."""

    def __init__(self) -> None:
        self._groups: dict[tuple[int, int], _Group] = {}
        self._group_of: dict[int, _Group] = {}
        self._free: dict[int, tuple[int, int]] = {}

    def add(self, node: int, cpu: int, memory: int) -> None:
        """Add an empty node. Both `cpu` and `memory` must be positive."""
        group = self._groups.setdefault((cpu, memory), _Group(cpu, memory))
        self._group_of[node] = group
        self._free[node] = (cpu, memory)
        group.put(node, cpu, memory)

    def free(self, node: int) -> tuple[int, int]:
        return self._free[node]

    def change(self, node: int, cpu: int, memory: int) -> None:
        """Add to a node's free amounts, or subtract if negative.

        The caller ensures that they stay within its capacity.
        """
        group = self._group_of[node]
        old_cpu, old_memory = self._free[node]
        group.take(node, old_cpu, old_memory)
        new_cpu = old_cpu + cpu
        new_memory = old_memory + memory
        self._free[node] = (new_cpu, new_memory)
        group.put(node, new_cpu, new_memory)

    def best_fit(self, cpu: int, memory: int) -> NodeFit | None:
        """Return the node that would have the least capacity left, or None if the request fits on no node."""
        best: NodeFit | None = None
        for group in self._groups.values():
            slot = self._tightest(group, cpu, memory)
            if slot and (best is None or _compare(slot, best) < 0):
                best = slot
        return best

    def spread(self, cpu: int, memory: int) -> NodeFit | None:
        """Return the node that would have the most capacity left, or None if the request fits on no node."""
        best: NodeFit | None = None
        for group in self._groups.values():
            slot = self._emptiest(group, cpu, memory)
            if slot and (best is None or (-_compare_remaining(slot, best), slot.node) < (0, best.node)):
                best = slot
        return best

    def _tightest(self, group: _Group, cpu: int, memory: int) -> NodeFit | None:
        """Scan buckets from the fullest that could fit, until no remaining bucket can contain a tighter fit."""
        free = self._free
        whole_memory = group.memory
        memory_part = memory * group.cpu
        min_key = needed = cpu * whole_memory + memory_part
        first = bucket_of(cpu)
        filled = group.filled >> first
        best = NOTHING
        while filled:
            # Find the lowest set bit, which is the next non-empty bucket, and clear it.
            offset = (filled & -filled).bit_length() - 1
            filled &= filled - 1
            if offset:
                min_key = BUCKET_MINIMUMS[first + offset] * whole_memory + memory_part
                if min_key > best[0]:
                    break
            bucket = group.buckets[first + offset]
            if bucket[-1][0] < min_key:
                continue
            for index in range(bisect_left(bucket, (min_key,)), len(bucket)):
                entry = bucket[index]
                if entry >= best:
                    break
                free_cpu, free_memory = free[entry[1]]
                if free_memory >= memory and free_cpu >= cpu:
                    best = entry
                    break
        if best is NOTHING:
            return None
        best_key, best_node = best
        return NodeFit(best_node, best_key - needed, group.cpu * whole_memory)

    def _emptiest(self, group: _Group, cpu: int, memory: int) -> NodeFit | None:
        needed = cpu * group.memory + memory * group.cpu
        free = self._free
        first = bucket_of(cpu)
        best: tuple[int, int] | None = None
        for bucket_index in range(group.filled.bit_length() - 1, first - 1, -1):
            for key, node in reversed(group.buckets[bucket_index]):
                if key < needed or (best is not None and key < best[0]):
                    break
                free_cpu, free_memory = free[node]
                if free_cpu >= cpu and free_memory >= memory and (best is None or (-key, node) < (-best[0], best[1])):
                    best = (key, node)
        if not best:
            return None
        best_key, best_node = best
        return NodeFit(best_node, best_key - needed, group.cpu * group.memory)


def _compare_remaining(first: NodeFit, second: NodeFit) -> int:
    """Return a negative, zero or positive number if the first node has less, equal or more capacity left."""
    return first.left * second.whole - second.left * first.whole


def _compare(first: NodeFit, second: NodeFit) -> int:
    return _compare_remaining(first, second) or first.node - second.node
