"""Choose the purchases to show beside the recommendation: a cheaper one, a safer one, and a spreadsheet's."""

from collections.abc import Callable, Sequence
from math import ceil

from sim.planning.fleet_search import Fleet, FleetSearch, Score
from sim.planning.loads import GPUS, Load
from sim.purchase.offers import Offer

CHEAPER = "cheaper"
RECOMMENDED = "recommended"
SAFER = "safer"
SPREADSHEET = "spreadsheet"
STEP = 0.1
"""The share of the total cores by which the cheaper and the safer option differ from the recommendation."""
GRID = 0.05
EXTRA_DEMAND = 0.1
"""The unexpected demand with which each option is also tested, if the plan has no margin."""
EVALUATIONS_MAX = 60
TOLERANCE = 1e-6


def relieving_offers(offers: Sequence[Offer], partition: str, loads: Sequence[Load]) -> list[Offer]:
    """Return the offers that lower the highest load of a partition or, for "", of any partition."""
    relevant = [load for load in loads if partition in ("", load.partition)]
    if relevant:
        highest = max(relevant, key=lambda load: load.share)
        partition = highest.partition
        if highest.resource == GPUS:
            offers = [offer for offer in offers if offer.node.gpus]
    return [offer for offer in offers if not partition or partition in offer.partitions]


def neighbours(
    fleet: Fleet, offers: Sequence[Offer], cores: int, preferred: Sequence[Offer] = ()
) -> tuple[Fleet, Fleet]:
    """Return a smaller and a larger fleet with about the same mix of types.

    `cores` is the size without a purchase. An empty fleet grows by one of the `preferred` offers, if there are any.
    """
    mix = fleet
    if not any(fleet):
        best_value = min(preferred or offers, key=lambda offer: offer.node.price / offer.node.cpu_milli)
        mix = tuple(int(offer is best_value) for offer in offers)
    share = STEP * (cores + cores_of(fleet, offers)) / cores_of(mix, offers)
    if any(fleet):
        share = min(1.0, share)  # The purchase may be for a small partition of a large cluster.
    steps = [round(count * share) for count in mix]
    if not any(steps):
        bought = (kind for kind, count in enumerate(mix) if count)
        steps[min(bought, key=lambda kind: offers[kind].node.cpu_milli)] = 1
    smaller = tuple(max(0, count - step) for count, step in zip(fleet, steps, strict=True))
    larger = tuple(count + step for count, step in zip(fleet, steps, strict=True))
    if len(fleet) == 1:
        smaller = (smaller[0] - smaller[0] % _grid_step(offers[0], cores),)
    return smaller, larger


def slightly_smaller(fleet: Fleet, offers: Sequence[Offer], cores: int) -> list[Fleet]:
    """Return the cheaper option and, for one node type, a few purchases between it and the fleet."""
    smaller, _ = neighbours(fleet, offers, cores)
    if len(fleet) == 1:
        return [(count,) for count in range(smaller[0], fleet[0], _grid_step(offers[0], cores))]
    return [smaller] if any(fleet) else []


def _grid_step(offer: Offer, cores: int) -> int:
    return max(1, round(GRID * cores / cores_of((1,), [offer])))


def cores_of(fleet: Fleet, offers: Sequence[Offer]) -> int:
    return sum(count * ceil(offer.node.cpu_milli / 1000) for count, offer in zip(fleet, offers, strict=True))


def proportional_fleet(
    today: Sequence[Load], loads_with: Callable[[Fleet], Sequence[Load]], costs: Sequence[float], first_guess: Fleet
) -> Fleet | None:
    """Return the cheapest fleet that keeps the highest load of each partition at today's level, if there is one.

    Partitions that no offer can relieve are ignored.
    """
    unrelieved = _highest(loads_with((0,) * len(costs)))
    relieved = _highest(loads_with((1,) * len(costs)))
    goals = {key: share for key, share in _highest(today).items() if share and relieved.get(key) != unrelieved.get(key)}
    if not goals:
        return None

    def score(fleet: Fleet) -> Score:
        loads = _highest(loads_with(fleet))
        # A partition whose nodes are all retired has no load.
        excess = max(loads.get(key, 1 / TOLERANCE) / share for key, share in goals.items())
        return Score(unrunnable=0, excess=excess, mean_wait_s=excess, met=excess <= 1 + TOLERANCE)

    search = FleetSearch(costs, lambda fleets: list(map(score, fleets)), EVALUATIONS_MAX)
    return search.cheapest(first_guess)


def _highest(loads: Sequence[Load]) -> dict[tuple[str, str], float]:
    return {(load.kind, load.partition): load.share for load in sorted(loads, key=lambda load: load.share)}
