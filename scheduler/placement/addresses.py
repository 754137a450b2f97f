"""Count a node's container addresses in admission and placement.

A node with few free addresses publishes their number among its affinity tags. While there is such a node, jobs that
need an address have a constraint on that tag. Addresses therefore cost nothing in placement while they are plentiful.
"""

from collections import Counter
from collections.abc import Hashable

from scheduler.model.job import JobSpec
from scheduler.model.spec.networking import HOST_NETWORK, SHARED

SELECTOR = "addresses"
SCARCE = 16
"""A node with fewer free addresses publishes this number minus the free addresses as the tag's count."""
EXHAUSTED = "no free container address (runtime.address_pool)"


def needs_address(spec: JobSpec) -> bool:
    return spec.network not in ("none", HOST_NETWORK)


class AddressUse:
    """The addresses of a node's allocations and slots. `capacity` is None if the node has no container network."""

    def __init__(self) -> None:
        self.capacity: int | None = None
        self._holders: dict[Hashable, Hashable] = {}
        self._tasks: Counter[Hashable] = Counter()
        """The number of tasks at each address. A gang with a shared network has one address on a node."""

    def add(self, key: Hashable, job: int, spec: JobSpec) -> None:
        self.drop(key)
        if needs_address(spec):
            holder = job if spec.network == SHARED else key
            self._holders[key] = holder
            self._tasks[holder] += 1

    def drop(self, key: Hashable) -> None:
        holder = self._holders.pop(key, None)
        if holder is not None:
            self._tasks[holder] -= 1
            if not self._tasks[holder]:
                del self._tasks[holder]

    @property
    def scarcity(self) -> int:
        """The count of the tag, which is 0 while addresses are plentiful."""
        if self.capacity is None:
            return 0
        return max(0, SCARCE - self.capacity + len(self._tasks))

    def admits(self, job: int, spec: JobSpec) -> bool:
        return self.scarcity < SCARCE or not needs_address(spec) or job in self._tasks
