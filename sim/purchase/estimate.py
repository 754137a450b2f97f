"""The capacity that the replays require, before any margin. It rates any purchase without a further replay."""

from collections.abc import Sequence
from operator import mul

import msgspec

from sim.planning.fleet_search import Fleet, covers

DIGITS = 9
"""Rounding errors must not move a purchase below a ratio that it equals."""


class PoolNeed(msgspec.Struct, frozen=True):
    """The capacity of the nodes on which a class of jobs can run, as shares of the capacity that those jobs need."""

    existing: float
    per_node: Sequence[float]
    """The share that one node of each offer adds. It is 0 if the jobs cannot use that node."""

    def ratio(self, fleet: Fleet) -> float:
        added: float = sum(map(mul, self.per_node, fleet))
        return round(self.existing + added, DIGITS)


class Estimate(msgspec.Struct, frozen=True):
    """The result of the search, in a form that can be stored as JSON."""

    names: Sequence[str]
    costs: Sequence[float]
    """The cost of one node of each offer."""
    fleet: Fleet
    """The cheapest purchase that meets the targets in the replays."""
    pools: Sequence[PoolNeed]
    weeks: float
    """The length of the history."""
    is_reliable: bool = True
    """Whether `fleet` reaches the confidence, and the inputs explain the history."""
    is_settled: bool = False
    """Whether today's cluster meets the targets, and neither growth nor retirements are expected."""
    insufficient: Sequence[Fleet] = ()
    """The purchases that missed the targets in a replay."""
    unusable: Sequence[Fleet] = ()
    """The purchases with which some jobs or service replicas could not run at all."""

    def capacity_ratio(self, fleet: Fleet) -> float:
        """Return the capacity after a purchase divided by the need, in the tightest pool. No added node lowers it."""
        ratio = min(pool.ratio(fleet) for pool in self.pools)
        if not covers(fleet, self.fleet) and any(covers(failed, fleet) for failed in self.insufficient):
            return min(ratio, 1.0)
        return ratio

    def is_usable(self, fleet: Fleet) -> bool:
        return covers(fleet, self.fleet) or not any(covers(failed, fleet) for failed in self.unusable)

    def tightest_pool(self, fleet: Fleet) -> PoolNeed:
        """Return the pool with the lowest ratio. Of equal pools, return the one that can use the fewest offers."""
        return min(self.pools, key=lambda pool: (pool.ratio(fleet), -pool.per_node.count(0.0)))
