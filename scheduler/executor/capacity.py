"""Track the reserved and free capacity of this node for admission, preemption and reports.

Each live allocation, and each expected gang member, has a reservation with an expected end time. This module does not
record the purpose of a reservation. `overcommit/node.py` decides how much may be committed.
"""

from collections.abc import Collection, Hashable
from math import ceil, inf
from typing import NamedTuple

from scheduler.executor.headroom import HeadroomEstimator
from scheduler.model.gpu_table import NO_GPUS, GpuChoice, GpuTable
from scheduler.model.gpus import Gpu
from scheduler.model.resources import WHOLE, WHOLE_NODE, Resources, without_zeros
from scheduler.overcommit.node import Claim, NodeOvercommit


class Release(NamedTuple):
    """An amount of resources and the time at which it is expected to become free."""

    at_s: float
    amount: Resources


class NodeCapacity:
    """The reservations of one node.

    `allocatable` is the capacity available to tasks. `changed` is true while the latest report does not reflect the
    current state.
    """

    def __init__(self, overcommit: NodeOvercommit, *, protect_evicted: bool = False) -> None:
        self._protect_evicted = protect_evicted
        self.overcommit = overcommit
        self.allocatable = Resources()
        self.load = HeadroomEstimator()
        self.gpus = GpuTable()
        self.changed = False
        self.containers = 0
        self._committed = Resources()
        self._exclusive = 0
        self._reserved: dict[Hashable, Release] = {}
        self._evicted_before: set[Hashable] = set()
        """The reservations of batch tasks that have had an attempt evicted."""

    @property
    def exclusive(self) -> bool:
        """Whether a task has the node to itself. If so, nothing else fits, however small that task's request is."""
        return self._exclusive > 0

    @property
    def permitted(self) -> Resources:
        permitted = self.overcommit.permitted(self.allocatable, self._committed)
        permille_max = self.memory_permille_max
        if permille_max is None:
            return permitted
        memory_bytes = min(permitted.memory_bytes, self.allocatable.memory_bytes * permille_max // 1000)
        return Resources(permitted.cpu_milli, memory_bytes, permitted.extra)

    @property
    def memory_permille_max(self) -> int | None:
        """The memory ratio that the headroom covers while an evicted batch task grows again, or else None.

        The bound applies only with `protect_evicted`. It keeps new tasks from causing another eviction.
        """
        if not any(map(self.load.is_new, self._evicted_before)):
            return None
        covered_bytes = self._committed.memory_bytes + max(0, self.headroom.memory_bytes)
        return max(1000, ceil(1000 * covered_bytes / max(1, self.allocatable.memory_bytes)))

    @property
    def committed(self) -> Resources:
        """The total capacity that is reserved on this node.

        If any container is present, it includes the `WHOLE_NODE` resource, so that jobs that need the whole node do not
        fit.
        """
        if self.containers and not self._exclusive:
            return self._committed + WHOLE
        return self._committed

    @property
    def free(self) -> Resources:
        permitted = self.permitted
        return permitted - (permitted if self._exclusive else self.committed)

    @property
    def headroom(self) -> Resources:
        return self.load.headroom(self.allocatable, overcommits_cpu=self.overcommit.policy.cpu_permille != 1000)

    def free_without(self, keys: Collection[Hashable], frozen: Collection[Hashable] = ()) -> Resources:
        """Return the free capacity if the allocations in `keys` had exited and those in `frozen` were frozen."""
        released = [self._reserved[key].amount for key in keys]
        if self._exclusive > sum(amount.get(WHOLE_NODE) for amount in released):
            return Resources()
        lent = Resources(cpu_milli=sum(self._reserved[key].amount.cpu_milli for key in frozen))
        released_total = sum(released, start=lent)
        committed = self._committed - self.overcommit.freed_by(released_total, self._committed)
        if self.containers > len(released):
            committed += WHOLE
        return self.permitted - committed

    def reserve(
        self, key: Hashable, claim: Claim, end_s: float, peak_bytes: int = 0, gpus: GpuChoice = NO_GPUS
    ) -> None:
        """Reserve capacity for a live allocation. `end_s` is its expected end time, or infinity if unknown."""
        request = claim.request
        if request.extra:
            self.gpus.add(key, request, gpus)
            request = self.gpus.bound(key, request)
        self.overcommit.reserve(str(key), claim)
        self._committed = self._committed + request
        self.load.add(key, request, peak_bytes)
        if self._protect_evicted and peak_bytes and end_s < inf:
            self._evicted_before.add(key)
        self.containers += 1
        self._exclusive += request.get(WHOLE_NODE)
        self._reserved[key] = Release(end_s, request)
        self.changed = True

    def release(self, key: Hashable) -> None:
        request = self._reserved.pop(key).amount
        self.overcommit.release(str(key))
        self.gpus.remove(key)
        self._committed = without_zeros(self._committed - request)
        self.load.remove(key)
        self._evicted_before.discard(key)
        self.containers -= 1
        self._exclusive -= request.get(WHOLE_NODE)
        self.changed = True

    def resize(self, key: Hashable, request: Resources, claim: Claim | None = None) -> None:
        """Change the amount reserved for a live allocation. If `claim` is given, its limits change too."""
        end_s, old = self._reserved[key]
        request = self.gpus.bound(key, request)
        self.overcommit.change(str(key), request, claim)
        self.load.resize(key, request)
        self._committed = self._committed - old + request
        self._reserved[key] = Release(end_s, request)
        self.changed = True

    def set_gpus(self, gpus: tuple[Gpu, ...], *, describes: bool) -> None:
        if self.gpus.set_gpus(gpus, describes=describes):
            for key in self.gpus.holders():
                self.resize(key, self.reserved(key))

    def reserved(self, key: Hashable) -> Resources:
        return self._reserved[key].amount

    # --- Expected releases

    def set_end(self, key: Hashable, end_s: float) -> None:
        self._reserved[key] = self._reserved[key]._replace(at_s=end_s)
        self.changed = True

    def limit_end(self, key: Hashable, end_s: float) -> None:
        """Move the expected end of a live allocation to `end_s`, unless it is already earlier."""
        self.set_end(key, min(end_s, self.end_of(key)))

    def end_of(self, key: Hashable) -> float:
        """Return the expected end time of a live allocation, or infinity if it is unknown."""
        return self._reserved[key].at_s

    def releases(self) -> list[Release]:
        """Return the expected releases in chronological order, omitting allocations with no known end."""
        return sorted(
            (release for release in self._reserved.values() if release.at_s < inf), key=lambda release: release.at_s
        )

    def freed_by(self, amount: Resources) -> Resources:
        """Return the capacity that can be committed again once tasks with total request `amount` have exited."""
        return self.overcommit.freed_by(amount, self._committed)
