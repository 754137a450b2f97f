"""Adds up what is reserved and what is free on this node, for admission, preemption and reports.

Owns the reservation of each live allocation (and of gang members that may come), and when it is expected to end.
`overcommit/node.py` decides how much may be promised. Does not know why anything is reserved.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable
from math import inf
from typing import NamedTuple

from scheduler.model.resources import WHOLE, WHOLE_NODE, Resources
from scheduler.overcommit.node import Claim, NodeOvercommit


class Release(NamedTuple):
    """So much is expected to come free at that time."""

    at_s: float
    amount: Resources


class NodeCapacity:
    """For one node. `allocatable`: what it has for tasks. `changed`: whether no report shows the newest state yet."""

    def __init__(self, overcommit: NodeOvercommit) -> None:
        self.overcommit = overcommit
        self.allocatable = Resources()
        self.changed = False
        self.containers = 0
        self._committed = Resources()
        self._exclusive = 0
        self._reserved: dict[Hashable, Release] = {}

    @property
    def exclusive(self) -> bool:
        """Whether a task has the node for itself: beside it nothing fits, however little it asked for."""
        return self._exclusive > 0

    @property
    def permitted(self) -> Resources:
        return self.overcommit.permitted(self.allocatable, self._committed)

    @property
    def committed(self) -> Resources:
        """The sum of all reservations. Any container at all keeps jobs out that want the whole node."""
        return self._committed + WHOLE if self.containers and not self._exclusive else self._committed

    @property
    def free(self) -> Resources:
        permitted = self.permitted
        return permitted - (permitted if self._exclusive else self.committed)

    def free_without(self, keys: Collection[Hashable], frozen: Collection[Hashable] = ()) -> Resources:
        """Return what could be committed if these live allocations were gone, and those were frozen."""
        released = [self._reserved[key].amount for key in keys]
        if self._exclusive > sum(each.get(WHOLE_NODE) for each in released):
            return Resources()
        lent = Resources(sum(self._reserved[key].amount.cpu_milli for key in frozen))
        committed = self._committed - self.overcommit.freed_by(sum(released, lent), self._committed)
        return self.permitted - (committed + WHOLE if self.containers > len(released) else committed)

    def reserve(self, key: Hashable, claim: Claim, end_s: float) -> None:
        """Add a live allocation, with its expected end (infinity: unknown)."""
        request = claim.request
        self.overcommit.reserve(str(key), claim)
        self._committed = self._committed + request
        self.containers += 1
        self._exclusive += request.get(WHOLE_NODE)
        self._reserved[key] = Release(end_s, request)
        self.changed = True

    def release(self, key: Hashable) -> None:
        request = self._reserved.pop(key).amount
        self.overcommit.release(str(key))
        self._committed = self._committed - request
        self.containers -= 1
        self._exclusive -= request.get(WHOLE_NODE)
        self.changed = True

    def resize(self, key: Hashable, request: Resources, claim: Claim | None = None) -> None:
        """A live allocation takes another amount from now on; with `claim`, other limits too."""
        end_s, old = self._reserved[key]
        self.overcommit.change(str(key), request, claim)
        self._committed = self._committed - old + request
        self._reserved[key] = Release(end_s, request)
        self.changed = True

    def reserved(self, key: Hashable) -> Resources:
        return self._reserved[key].amount

    # --- when it comes free

    def set_end(self, key: Hashable, end_s: float) -> None:
        self._reserved[key] = self._reserved[key]._replace(at_s=end_s)
        self.changed = True

    def limit_end(self, key: Hashable, end_s: float) -> None:
        """A live allocation ends by then, unless it would before."""
        self.set_end(key, min(end_s, self.end_of(key)))

    def end_of(self, key: Hashable) -> float:
        """Return when a live allocation is expected to end (infinity: unknown)."""
        return self._reserved[key].at_s

    def releases(self) -> list[Release]:
        """Return the expected releases in order of time, without allocations that have no end."""
        return sorted((each for each in self._reserved.values() if each.at_s < inf), key=lambda each: each.at_s)

    def freed_by(self, amount: Resources) -> Resources:
        """Return how much can be committed anew once tasks with these requests have ended."""
        return self.overcommit.freed_by(amount, self._committed)
