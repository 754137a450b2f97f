"""Track the free resources of nodes as packed integers, so that one subtraction tests whether a job fits on a node.

From the lowest bits to the highest, a node's integer has these fields:

- The node's index.
- One field per resource. Its top bit is a guard, which a subtraction clears if the amount is insufficient. The field is
  wide enough to subtract two requests without borrowing from the next field.
- One bit per partition, which is set if the node belongs to it.
- The best-fit level, which is the sum of the free shares of all resources. The fullest node therefore sorts first.
- One bit that is set if the node has GPUs, so that such nodes sort last.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from math import inf

from scheduler.model.allocated import count_gpus
from scheduler.model.resources import Resources
from sim.replay.job_shapes import Host

LEVEL_BITS = 64


class PackedNodes:
    """The free resources and the expected releases of all nodes. `partitions` has the nodes of each partition.

    A request is a pair of a packed amount and a mask. It fits on a node if `(free - amount) & mask == mask`.
    """

    def __init__(self, hosts: Sequence[Host], partitions: Mapping[str, Iterable[Host]]) -> None:
        capacities = [host.capacity for host in hosts]
        bits: dict[str, int] = {}
        for name, amount in (pair for capacity in dict.fromkeys(capacities) for pair in capacity.items()):
            bits[name] = max(bits.get(name, 0), amount.bit_length())
        position = len(hosts).bit_length()
        self.index_mask = (1 << position) - 1
        self._guards: dict[str, int] = {}
        self._units: dict[str, int] = {}
        for name, width in bits.items():
            self._units[name] = 1 << position
            self._guards[name] = 1 << (position + width + 1)
            position += width + 2
        self._flags = {name: 1 << (position + number) for number, name in enumerate(partitions)}
        for name, width in bits.items():
            self._units[name] += 1 << (position + len(partitions) + LEVEL_BITS - width)
        indexes = {host.name: index for index, host in enumerate(hosts)}
        self.members = {name: [indexes[host.name] for host in members] for name, members in partitions.items()}
        self.free = [
            self._pack(capacity) + sum(self._guards.values()) + index for index, capacity in enumerate(capacities)
        ]
        for name, members in self.members.items():
            for index in members:
                self.free[index] += self._flags[name]
        self.gpu_bit = 1 << max(self.free, default=0).bit_length()
        for index, capacity in enumerate(capacities):
            if count_gpus(capacity):
                self.free[index] += self.gpu_bit
        self._by_capacity: Counter[int] = Counter()
        for index, free in enumerate(self.free):
            self._by_capacity[free - index] |= 1 << index
        self._millicore = self._units.get("cpu", 0)
        self._cpu_guard = self._guards.get("cpu", 0)
        all_flags = sum(self._flags.values())
        self._groups: dict[int, list[int]] = {}
        """The nodes that have any free CPU, fullest first, for each combination of partitions."""
        for free in sorted(self.free):
            self._groups.setdefault(free & all_flags, []).append(free)
        self._group_of_node = [self._groups[free & all_flags] for free in self.free]
        self._releases: list[list[tuple[float, int]]] = [[] for _ in hosts]
        self._known_times: list[dict[int, float]] = [{} for _ in hosts]
        """The results of `earliest_s` since each node last changed, by amount."""

    def _pack(self, resources: Resources) -> int:
        return sum(self._units[name] * amount for name, amount in resources.items())

    def request(self, resources: Resources, partition: str) -> tuple[int, int]:
        """Return the amount and the mask of a request that fits on an empty node of the partition."""
        guards = sum(self._guards[name] for name, amount in resources.items() if amount)
        return self._pack(resources), guards + self._flags[partition]

    def scope(self, amount: int, mask: int) -> int:
        """Return the set of nodes on which a request fits when they are empty, with one bit for each node."""
        return sum(nodes for capacity, nodes in self._by_capacity.items() if (capacity - amount) & mask == mask)

    def take(self, index: int, amount: int, end_s: float) -> None:
        insort(self._releases[index], (end_s, amount))
        self._change(index, -amount)

    def release(self, index: int, amount: int, end_s: float) -> None:
        self._releases[index].remove((end_s, amount))
        self._change(index, amount)

    def _change(self, index: int, amount: int) -> None:
        self._known_times[index].clear()
        old = self.free[index]
        order = self._group_of_node[index]
        new = self.free[index] = old + amount
        if (old - self._millicore) & self._cpu_guard:
            del order[bisect_left(order, old)]
        if (new - self._millicore) & self._cpu_guard:
            insort(order, new)

    def best_fit(self, amount: int, mask: int, count: int, avoid: frozenset[int]) -> list[int]:
        """Return up to `count` of the fullest nodes on which a request fits, except the nodes in `avoid`."""
        fitting: list[int] = []
        index_mask = self.index_mask
        for flags, order in self._groups.items():
            if not flags & mask:
                continue
            enough = len(fitting) + count
            for free in order[bisect_left(order, amount) :]:
                if (free - amount) & mask == mask and free & index_mask not in avoid:
                    fitting.append(free)
                    if len(fitting) == enough:
                        break
        if not fitting:
            return fitting
        fitting.sort()
        return [free & index_mask for free in fitting[:count]]

    def free_at(self, index: int, now_s: float, time_s: float) -> int:
        """Return the expected free resources of a node at `time_s`, assuming that overdue jobs keep running."""
        return self.free[index] + sum(amount for end_s, amount in self._releases[index] if now_s < end_s <= time_s)

    def earliest_times(self, amount: int, mask: int, partition: str) -> dict[int, float]:
        """Return `earliest_s` for each node of the request's partition."""
        times = {}
        for index in self.members[partition]:
            cached_times = self._known_times[index]
            time_s = cached_times.get(amount)
            if time_s is None:
                time_s = cached_times[amount] = self.earliest_s(index, amount, mask)
            times[index] = time_s
        return times

    def earliest_s(self, index: int, amount: int, mask: int) -> float:
        """Return when a request is expected to fit on a node: -infinity for now, and infinity for never."""
        left = self.free[index] - amount
        if left & mask == mask:
            return -inf
        for end_s, released in self._releases[index]:
            left += released
            if left & mask == mask:
                return end_s
        return inf
