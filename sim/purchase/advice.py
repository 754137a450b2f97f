"""Turn an estimate and the measured errors into purchases with a stated chance of success. This needs no replay."""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from sim.planning.fleet_search import Fleet, with_count
from sim.purchase.estimate import Estimate, PoolNeed
from sim.purchase.margin import MarginTable, lull_factor

CHANCES = EVEN, LIKELY, SAFE = 0.5, 0.8, 0.9


class Advice(NamedTuple):
    """The purchases to offer."""

    recommended: Fleet
    by_chance: dict[float, Fleet]
    """The first purchase of the ladder that reaches each of `CHANCES` in the pools that an offer can enlarge."""
    ladder: list[Fleet]
    """The purchases from nothing to the highest measured chance. Each adds one node to the previous one."""


def chance_of(estimate: Estimate, table: MarginTable, fleet: Fleet) -> float:
    """Return the probability that a purchase meets the targets in the weeks after the history."""
    if not estimate.is_usable(fleet):
        return 0.0
    return table.chance(estimate.weeks, _without_lull(estimate, table).capacity_ratio(fleet))


def advise(estimate: Estimate, table: MarginTable) -> Advice:
    """Return the purchases to offer. The recommendation is never smaller than the purchase that the replays require."""
    estimate = _without_lull(estimate, table)
    ladder = sorted([*_smaller(estimate), estimate.fleet])
    estimate = replace(estimate, pools=[pool for pool in estimate.pools if any(pool.per_node)])
    if not estimate.pools:
        return Advice(estimate.fleet, dict.fromkeys(CHANCES, estimate.fleet), ladder)
    highest = table.ratio(estimate.weeks, 1.0)
    ladder += _larger(estimate, highest)
    usable = [fleet for fleet in ladder if estimate.is_usable(fleet)]
    by_chance = {}
    for chance in CHANCES:
        ratio = table.ratio(estimate.weeks, chance)
        by_chance[chance] = next(fleet for fleet in usable if estimate.capacity_ratio(fleet) >= ratio)
    recommended = estimate.fleet if estimate.is_settled else max(estimate.fleet, by_chance[LIKELY])
    return Advice(recommended, by_chance, ladder)


def required_margin(estimate: Estimate, table: MarginTable) -> float:
    """Return the share by which the capacity must exceed the replays' need for the recommended chance."""
    existing = min(pool.existing for pool in estimate.pools)
    ratio = table.ratio(estimate.weeks, LIKELY) * lull_factor(existing, table.lull(estimate.weeks))
    return round(max(0.0, ratio - 1), 2)


def _without_lull(estimate: Estimate, table: MarginTable) -> Estimate:
    """Return the estimate without the spare capacity that a quiet spell can explain."""
    pools = []
    for pool in estimate.pools:
        factor = lull_factor(pool.existing, table.lull(estimate.weeks))
        pools.append(PoolNeed(pool.existing / factor, [added / factor for added in pool.per_node]))
    return replace(estimate, pools=pools)


def _smaller(estimate: Estimate) -> Iterator[Fleet]:
    """Repeatedly remove the node whose loss leaves the most capacity."""
    fleet = estimate.fleet
    while any(fleet):
        candidates = [with_count(fleet, kind, count - 1) for kind, count in enumerate(fleet) if count]
        fleet = max(candidates, key=lambda smaller: sorted(pool.ratio(smaller) for pool in estimate.pools))
        yield fleet


def _larger(estimate: Estimate, ratio: float) -> Iterator[Fleet]:
    """Repeatedly add a node to the tightest pool, until all pools have the ratio."""
    fleet = estimate.fleet
    while estimate.capacity_ratio(fleet) < ratio:
        pool = estimate.tightest_pool(fleet)
        # Capacity beyond the ratio has no value, so that a small pool does not receive a huge node.
        missing = ratio - pool.ratio(fleet)
        values = [min(added, missing) / cost for added, cost in zip(pool.per_node, estimate.costs, strict=True)]
        kind = values.index(max(values))
        fleet = with_count(fleet, kind, fleet[kind] + 1)
        yield fleet
