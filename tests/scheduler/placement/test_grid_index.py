"""Tests that the best-fit grid index for CPU and memory returns the same node as a full scan, regardless of cached
searches.
"""

import random
from typing import Any, SupportsIndex

import pytest

from scheduler.model.report import Report
from scheduler.model.resources import NOTHING, WHOLE, Resources
from scheduler.placement.engine import PlacementEngine
from scheduler.placement.fit import fits
from scheduler.placement.grid_index import LINEAR_SCAN_MAX
from scheduler.placement.node import Membership, Node
from scheduler.placement.score import POLICIES

SIZES = [Resources(64, 64), Resources(64, 16), Resources(40, 60), Resources(17, 33)]
REQUEST_MAX = 40


def node_of(rng: random.Random, number: int, extra: Resources = NOTHING) -> Node:
    """Return a random, partly used node."""
    size = rng.choice(SIZES) + extra
    node = Node(f"n{number}", number, Membership.ALIVE)
    node.set_report(Report(node.name, number, 1, 1, size, size))
    free = Resources(rng.randint(-2, size.cpu_milli), rng.randint(-2, size.memory_bytes))
    node.free = free + extra * rng.randint(0, 1)
    return node


def best_by_scan(finder: PlacementEngine, nodes: dict[str, Node], request: Resources, seed: int) -> str | None:
    """Find the best node by a full scan."""
    fitting = [node for node in nodes.values() if fits(request, node.free)]
    return min(fitting, key=lambda node: finder.sort_key(request, node, seed)).name if fitting else None


@pytest.mark.parametrize("steps", [4, 20, 200])
@pytest.mark.parametrize("world", range(12))
def test_grid_index_picks_same_node_as_full_scan(world: int, steps: int):
    rng = random.Random(f"{world} {steps}")
    finder = PlacementEngine(POLICIES["best-fit"], steps)
    extra = WHOLE if world % 2 else NOTHING  # agents' third resource affects the ordering
    nodes = {node.name: node for node in (node_of(rng, number, extra) for number in range(1, rng.choice((3, 30, 150))))}
    for node in nodes.values():
        finder.update_node(node)
    requests = [Resources(rng.randint(0, REQUEST_MAX), rng.randint(0, REQUEST_MAX)) for _ in range(6)]
    running: list[tuple[Node, Resources]] = []
    for seed in range(300):
        request = rng.choice(requests)
        choice = next(iter(finder.place(request, (), 1, seed)), None)
        assert choice == best_by_scan(finder, nodes, request, seed), (
            f"world {world}, steps {steps}, seed {seed}: {request}"
        )
        if choice is not None and rng.random() < 0.7:
            running.append((nodes[choice], request))
            nodes[choice].free = nodes[choice].free - request
            finder.update_free(nodes[choice])
        if running and rng.random() < 0.5:
            node, amount = running.pop(rng.randrange(len(running)))
            node.free = node.free + amount
            finder.update_free(node)
        if rng.random() < 0.02:
            node = rng.choice(list(nodes.values()))
            node.membership = Membership.ALIVE if node.membership is Membership.DOWN else Membership.DOWN
            if node.membership is Membership.DOWN:
                running = [pair for pair in running if pair[0] is not node]
                node.free = Resources()
            finder.update_node(node)


def test_batch_placement_matches_individual_placement():
    rng = random.Random(5)
    finder = PlacementEngine(POLICIES["best-fit"], 200)
    one_by_one = PlacementEngine(POLICIES["best-fit"], 200)
    nodes = {node.name: node for node in (node_of(rng, number) for number in range(1, 200))}
    for node in nodes.values():
        finder.update_node(node)
        one_by_one.update_node(node)
    for seed in range(50):
        request = Resources(rng.randint(1, 9), rng.randint(1, 9))
        places = finder.place(request, (), 20, seed)
        before = {name: node.free for name, node in nodes.items()}
        singly: dict[str, int] = {}
        for _ in range(20):
            for name in one_by_one.place(request, (), 1, seed):
                singly[name] = singly.get(name, 0) + 1
                nodes[name].free = nodes[name].free - request
                one_by_one.update_free(nodes[name])
        assert places == singly, f"seed {seed}"
        for name, free in before.items():
            nodes[name].free = free
            one_by_one.update_free(nodes[name])


class CountedReads(list[int]):
    """A list that counts item reads."""

    reads = 0

    def __getitem__(self, at: SupportsIndex | slice) -> Any:
        self.reads += 1
        return super().__getitem__(at)


def test_batch_placement_on_idle_cluster_avoids_full_scan():
    engine = PlacementEngine(POLICIES["best-fit"], 200)
    size = SIZES[0]
    counted = engine._cpu = CountedReads()
    for number in range(1, 3001):
        node = Node(f"n{number}", number, Membership.ALIVE)
        node.set_report(Report(node.name, number, 1, 1, size, size))
        engine.update_node(node)
    assert len(engine.place(size, (), 1, 1)) == 1
    counted.reads = 0
    assert len(engine.place(size, (), 20, 1)) == 20
    assert counted.reads < 100


@pytest.mark.parametrize("released", [Resources(2, 0), Resources(0, 2)], ids=["cpu", "memory"])
def test_node_in_a_crowded_row_is_found_after_a_small_release(released: Resources):
    engine = PlacementEngine(POLICIES["best-fit"], 4)
    size = Resources(1000, 1000)
    nodes = [Node(f"n{number}", number, Membership.ALIVE) for number in range(1, LINEAR_SCAN_MAX + 10)]
    for node in nodes:
        node.set_report(Report(node.name, node.number, 1, 1, size, size))
        node.free = Resources(300, 300)
        engine.update_node(node)
    request = Resources(299, 299) + released
    assert engine.place(request, (), 1, 0) == {}
    nodes[0].free += released
    engine.update_free(nodes[0])
    # The same request would be served from the list of recent updates, without a search of the row.
    assert engine.place(request + Resources(1, 1), (), 1, 0) == {"n1": 1}
