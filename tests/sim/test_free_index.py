"""`FreeIndex` finds the same node as a scan of all nodes."""

import random
from fractions import Fraction

import pytest

from sim.replay.free_index import FreeIndex

SHAPES = ((8000, 16_384), (16_000, 65_536), (96_000, 393_216), (7, 3))


def share(request: tuple[int, int], free: tuple[int, int], capacity: tuple[int, int]) -> Fraction:
    return sum((Fraction(f - r, w) for r, f, w in zip(request, free, capacity, strict=True)), Fraction(0))


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("shapes", [1, 4])
@pytest.mark.slow
def test_free_capacity_index_matches_linear_scan(seed: int, shapes: int) -> None:
    rng = random.Random(seed)
    index = FreeIndex()
    capacity = {}
    free = {}
    held = []
    for node in range(120):
        capacity[node] = free[node] = rng.choice(SHAPES[:shapes])
        index.add(node, *capacity[node])
    for _ in range(1500):
        if held and rng.random() < 0.45:
            node, cpu, memory = held.pop(rng.randrange(len(held)))
            free[node] = (free[node][0] + cpu, free[node][1] + memory)
            index.change(node, cpu, memory)
            continue
        wanted = (rng.choice((1, 3, 250, 1000, 4000, 9000)), rng.choice((0, 1, 512, 1000, 8192, 30_000)))
        fits = [node for node in free if free[node][0] >= wanted[0] and free[node][1] >= wanted[1]]
        rated = [(share(wanted, free[node], capacity[node]), node) for node in fits]
        tightest = index.best_fit(*wanted)
        emptiest = index.spread(*wanted)
        assert (tightest and tightest.node) == (min(rated)[1] if rated else None), f"seed {seed}"
        expected_emptiest = max(rated, key=lambda pair: (pair[0], -pair[1]))[1] if rated else None
        assert (emptiest and emptiest.node) == expected_emptiest, f"seed {seed}"
        if tightest is not None:
            assert Fraction(tightest.left, tightest.whole) == min(rated)[0]
            node = rng.choice((tightest.node, expected_emptiest))
            held.append((node, *wanted))
            free[node] = (free[node][0] - wanted[0], free[node][1] - wanted[1])
            index.change(node, -wanted[0], -wanted[1])
            assert index.free(node) == free[node]
