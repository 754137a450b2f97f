"""Manage the sleeping sites on this node, whose frozen containers take no capacity from running tasks.

A frozen container's CPU and memory requests do not count as committed, much like the kernel's page cache. Sleeping
sites are reclaimed before memory or addresses run low, the longest-sleeping first. They are swapped out while swap
space lasts, and stopped after that.

A site needs capacity for its full request in order to wake, and headroom for its measured peak unless other nodes have
no more. Otherwise the container is stopped, and the site's controller starts another one elsewhere.
"""

from collections.abc import Iterable
from itertools import accumulate, islice

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.part import NodePart, NodeShared, StopTaskCallback
from scheduler.executor.site_watch import SiteWatch, WatchedSite
from scheduler.model.actions import SwapOut
from scheduler.model.events import MemoryMeasured
from scheduler.model.resources import Resources
from scheduler.model.site import is_site_job
from scheduler.model.task import AllocationId
from scheduler.placement.fit import fits

FREE_MEMORY_MIN = 0.2
"""Fraction of memory that sleeping sites must leave free.

A page request can allocate 100 MB faster than they can be reclaimed.
"""
FREE_MEMORY_MAX = 0.75
"""Fraction of memory that is freed at most for the growth of waking sites."""
RECLAIMED = "its memory was reclaimed while it was asleep"


class SleepingSites(NodePart):
    def __init__(self, node: NodeShared, stop_task: StopTaskCallback, watch: SiteWatch) -> None:
        super().__init__(node)
        self._watch = watch
        self._stop_task = stop_task
        self._asleep: dict[AllocationId, WatchedSite] = {}
        """The sleeping containers, ordered from the longest-sleeping."""
        self._killed: set[AllocationId] = set()

    def __contains__(self, id_: AllocationId) -> bool:
        return id_ in self._asleep

    def longest_asleep(self) -> list[AllocationId]:
        """Return a list with the ID of the site container that has been frozen longest, or an empty list."""
        return list(islice(self._asleep, 1))

    def on_condition(self, fx: Effects, local: LocalAllocation) -> None:
        """Release the CPU and memory of a site's container when it freezes, and reserve them again when it thaws.

        This also covers a container that thaws without an earlier call of `wake`.
        """
        id_ = local.allocation.id
        if local.condition.frozen and local.live and is_site_job(local.allocation.spec):
            if id_ not in self._asleep:
                self._asleep[id_] = self._watch.sites[id_]
                self._watch.set_frozen(fx.now, id_, is_frozen=True)
            self._resize(id_, Resources(extra=local.allocation.spec.request.extra))
        elif local.live and not local.condition.frozen:
            self._restore_reservation(fx, local)

    def wake(self, fx: Effects, id_: AllocationId) -> bool:
        """Restore the reservation of a container that is about to thaw.

        If it does not fit, stop it and return False.
        """
        local = self._allocations.get(id_)
        if local is None or id_ not in self._asleep:
            return True
        if not local.live or not fits(
            local.allocation.spec.request, self._capacity.free + self._capacity.reserved(id_)
        ):
            self._stop(fx, local, "other tasks took its capacity while it was asleep")
            return False
        if self._watch.should_wake_elsewhere(fx.now, id_):
            self._stop(fx, local, "other tasks took its memory headroom while it was asleep")
            return False
        self._restore_reservation(fx, local)
        return True

    def reclaim_memory(self, fx: Effects, memory: MemoryMeasured, *, urgent: bool) -> None:
        """Swap out or stop sleeping sites until enough memory is free.

        If `urgent` is true there is no time to swap, and sites that are still in memory are stopped first.
        """
        allocatable = self._capacity.allocatable.memory_bytes
        growth_bytes = min(self._watch.imminent_growth_bytes(fx.now), FREE_MEMORY_MAX * allocatable)
        deficit = round(max(FREE_MEMORY_MIN * allocatable, growth_bytes)) - memory.free_bytes
        if urgent:
            deficit = max(deficit, 1)
        if memory.swapping and not urgent:
            return
        if deficit <= 0:
            self._compress(fx, memory.compressible_bytes)
            return
        stopping = [id_ for id_ in self._asleep if not self._allocations[id_].live]
        deficit -= sum(map(self._size, stopping))
        if urgent:
            for id_ in stopping:
                self._stop(fx, self._allocations[id_], RECLAIMED, urgent=True)
        candidates = [id_ for id_ in self._asleep if self._allocations[id_].live]
        in_memory = self._take_at_least((id_ for id_ in candidates if not self._asleep[id_].is_swapped), deficit)
        swappable = () if urgent else self._take_at_most(in_memory, memory.swap_free_bytes)
        if swappable:
            self._swap_out(fx, swappable)
            return
        if urgent and in_memory:
            victims = in_memory
        else:
            victims = self._take_at_least(candidates, deficit)
        for id_ in victims:
            self._stop(fx, self._allocations[id_], RECLAIMED, urgent=urgent)

    def _compress(self, fx: Effects, compressible_bytes: int) -> None:
        """Swap out all sleeping sites for which zram or zswap has space."""
        if not compressible_bytes:
            return
        resident = [id_ for id_, site in self._asleep.items() if not site.is_swapped]
        if chosen := self._take_at_most(resident, compressible_bytes):
            self._swap_out(fx, chosen)

    def _swap_out(self, fx: Effects, ids: tuple[AllocationId, ...]) -> None:
        for id_ in ids:
            self._asleep[id_].is_swapped = True
        fx.act(SwapOut(ids))

    def reclaim_addresses(self, fx: Effects) -> None:
        """Stop the longest-sleeping sites if new containers might otherwise find no free address."""
        for id_ in list(self._asleep)[: max(0, self._watch.excess_addresses)]:
            self._stop(fx, self._allocations[id_], "its address was reclaimed while it was asleep")

    def allocation_ended(self, id_: AllocationId) -> None:
        self._asleep.pop(id_, None)
        self._killed.discard(id_)

    def _size(self, id_: AllocationId) -> int:
        """Return a site's measured memory use, or its request if it has not been measured."""
        return self._asleep[id_].size_bytes or self._allocations[id_].allocation.spec.request.memory_bytes

    def _take_at_least(self, ids: Iterable[AllocationId], size_bytes: int) -> list[AllocationId]:
        """Return the shortest prefix of `ids` that uses at least `size_bytes`, or all of them."""
        chosen = []
        for id_ in ids:
            if size_bytes <= 0:
                break
            chosen.append(id_)
            size_bytes -= self._size(id_)
        return chosen

    def _take_at_most(self, ids: list[AllocationId], limit_bytes: int) -> tuple[AllocationId, ...]:
        sums = accumulate(map(self._size, ids))
        return tuple(id_ for id_, sum_bytes in zip(ids, sums, strict=True) if sum_bytes <= limit_bytes)

    def _stop(self, fx: Effects, local: LocalAllocation, reason: str, *, urgent: bool = False) -> None:
        """Stop a container. Unless memory is about to run out, its application gets the time to save its data."""
        id_ = local.allocation.id
        if local.result is not None or id_ in self._killed:
            return
        if urgent:
            self._killed.add(id_)
            self._stop_task(fx, local, reason, 0.0)
        elif local.live:
            self._stop_task(fx, local, reason, local.allocation.spec.stop_grace_s)

    def _restore_reservation(self, fx: Effects, local: LocalAllocation) -> None:
        if local.allocation.id in self._asleep:
            del self._asleep[local.allocation.id]
            self._watch.set_frozen(fx.now, local.allocation.id, is_frozen=False)
            self._resize(local.allocation.id, local.allocation.spec.request)

    def _resize(self, id_: AllocationId, amount: Resources) -> None:
        if self._capacity.reserved(id_) != amount:
            self._capacity.resize(id_, amount)
            self._reporter.push()
