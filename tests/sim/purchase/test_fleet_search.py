"""The fleet search finds what an exhaustive search finds."""

from itertools import product
from random import Random

import pytest

from sim.planning.fleet_search import Fleet, FleetSearch, Score


@pytest.mark.parametrize("seed", range(40))
def test_cheapest_fleet_matches_exhaustive_search(seed: int) -> None:
    rng = Random(seed)
    costs = [rng.randint(2, 30) for _ in range(3)]
    supplies = [[rng.randint(1, 8) * rng.randint(0, 1) for _ in costs] for _ in range(2)] + [[1, 2, 3]]
    demands = [rng.randint(5, 15) * any(supply) for supply in supplies]

    def score(fleet: Fleet) -> Score:
        totals = [sum(a * b for a, b in zip(fleet, supply, strict=True)) for supply in supplies]
        lack = sum(max(0, demand - total) for demand, total in zip(demands, totals, strict=True))
        return Score(0, lack, lack, not lack)

    search = FleetSearch(costs, lambda fleets: list(map(score, fleets)), 400, [seed % 2 * cost for cost in costs])
    cheapest = search.cheapest((1, 1, 1))
    assert cheapest is not None
    assert search.exhaustive
    assert search.cost(cheapest) == min(
        search.cost(fleet) for fleet in product(range(16), repeat=3) if score(fleet).met
    )


def test_search_gives_up_when_nodes_do_not_help() -> None:
    search = FleetSearch([1.0], lambda fleets: [Score(0, 2.0, 100.0, False)] * len(fleets), 400)
    assert search.cheapest((1,)) is None
    assert len(search.scores) <= 4


def test_search_with_a_tolerance_gives_up_once_the_waits_level_off() -> None:
    def score(fleet: Fleet) -> Score:
        return Score(0, 9.0 if fleet[0] < 2 else 2.0, 100.0, False)

    search = FleetSearch([1.0], lambda fleets: list(map(score, fleets)), 400, tolerance=0.05)
    assert search.cheapest((1,)) is None
    assert list(search.scores) == [(0,), (1,), (2,), (4,)]


def test_budget_is_not_spent_on_nodes_that_make_no_difference() -> None:
    def score(fleet: Fleet) -> Score:
        return Score(0, max(1, 5 - fleet[0]), 0.0, False)

    assert FleetSearch([10.0, 1.0], lambda fleets: list(map(score, fleets)), 400).best_within(100) == (4, 0)
