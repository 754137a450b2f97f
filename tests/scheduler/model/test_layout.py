"""Layouts are compared with an exhaustive search."""

import random
from itertools import combinations

import pytest

from scheduler.model.errors import InvalidSpec
from scheduler.model.layout import Counts, Slots, choose_layout
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang, GangAmount, check
from scheduler.placement.flexible import LayoutSearch
from scheduler.placement.node import Node
from scheduler.placement.topology import TopologyRule

CORE = Resources(1000, 1 << 30)


def test_layout_has_the_preferred_number_of_nodes_whenever_one_exists() -> None:
    rng = random.Random(1)
    for _ in range(500):
        slots = [Slots(rng.randint(1, 8)) for _ in range(6)]
        nodes_min = rng.randint(1, 3)
        required = rng.randint(0, nodes_min)
        counts = Counts(nodes_min, rng.randint(nodes_min, 6), rng.randint(6, 25), prefer_most_nodes=rng.random() < 0.3)
        sizes = [
            size
            for size in range(nodes_min, counts.nodes_max + 1)
            for others in combinations(slots[required:], size - required)
            if sum(node.tasks for node in (*slots[:required], *others)) >= counts.tasks
        ]
        layout = choose_layout(counts, slots, required)
        assert len(layout) == (max if counts.prefer_most_nodes else min)(sizes, default=0)
        if layout:
            assert set(range(required)) <= layout.keys()
            assert sum(share.tasks for share in layout.values()) == counts.tasks
            assert all(1 <= share.tasks <= slots[position].tasks for position, share in layout.items())


def test_even_layout_is_preferred_to_better_nodes() -> None:
    assert choose_layout(Counts(1, 9, tasks=12), [Slots(2), Slots(10), Slots(6)]) == {1: Slots(6), 2: Slots(6)}


def test_cores_follow_an_unequal_split_of_gpus() -> None:
    per_gpu = GangAmount(cpu_milli=2000, extra={"gpu": 1})
    shape = Gang(nodes_max=6, per_task=GangAmount(), gpus=6, per_gpu=per_gpu).shape(CORE)
    capacities = {f"n{gpus}": CORE * 32 + Resources(extra=(("gpu", gpus),)) for gpus in (2, 4)}
    layout = shape.layout(shape.shares_on(capacities))
    assert [(share.request.cpu_milli, share.request.get("gpu")) for share in layout] == [(4000, 2), (8000, 4)]


@pytest.mark.parametrize(
    ("tasks", "domains_max", "expected"), [(6, 0, {"b1", "b2"}), (8, 0, {"a1", "b1"}), (8, 1, set())]
)
def test_layout_spans_the_fewest_switches(tasks: int, domains_max: int, expected: set[str]) -> None:
    slots = {"a1": Slots(5), "b1": Slots(3), "b2": Slots(3)}
    nodes = [Node(name, labels={"switch": name[0]}) for name in slots]
    search = LayoutSearch(Gang(nodes_max=3, tasks=tasks).shape(CORE), TopologyRule(domains_max=domains_max))
    assert search.choose(nodes, slots).keys() == expected


@pytest.mark.parametrize(
    ("gang", "field"),
    [
        (Gang(nodes=3, nodes_max=2), "nodes_max"),
        (Gang(nodes=3, tasks=2), "tasks"),
        (Gang(nodes=2, tasks=5, tasks_per_node_max=2), "tasks"),
        (Gang(gpus=2), "gpus"),
        (Gang(nodes=3, gpus=2, per_task=GangAmount()), "gpus"),
        (Gang(per_task=GangAmount(cpu_milli=-1)), "per_task"),
    ],
)
def test_contradictory_request_is_rejected(gang: Gang, field: str) -> None:
    with pytest.raises(InvalidSpec) as raised:
        check(gang, CORE)
    assert raised.value.field == f"gang.{field}"
