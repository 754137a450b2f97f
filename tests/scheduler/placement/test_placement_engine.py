"""Tests that the placement engine returns the same nodes as a full scan, after any sequence of cluster changes."""

import random
from typing import NamedTuple

import pytest

from scheduler.model.job import Constraint, Operator
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.placement import engine as finder
from scheduler.placement.bucket_index import FRACTION_BITS, bucket_min, bucket_of
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.engine import SHORT_LIST
from scheduler.placement.fit import first_unmet, fits
from scheduler.placement.image_locality import locality
from scheduler.placement.node import Membership, Node
from scheduler.placement.score import POLICIES, mix_bits

# GPUs would add a stage to the search, which test_stages.py covers.
SIZES = [
    Resources(8000, 16_384),
    Resources(16_000, 65_536),
    Resources(96_000, 393_216, (("fpga", 1), ("npu", 4))),
    Resources(3000, 300_000, (("npu", 8),)),
    Resources(7, 3),
]
REQUESTS = [
    Resources(1, 1),
    Resources(250, 30_000),
    Resources(4000, 512),
    Resources(9000, 8192),
    Resources(100, 100, (("npu", 1),)),
    Resources(500, 100, (("fpga", 1), ("npu", 2))),
]
CONSTRAINTS: list[tuple[Constraint, ...]] = [
    (),
    (Constraint("zone", Operator.IN, ("a",)),),
    (Constraint("zone", Operator.NOT_IN, ("a",)), Constraint("ssd")),
    (Constraint("nothing"),),
]
IMAGES = [(), (), (b"x",), (b"x", b"y")]


class Query(NamedTuple):
    request: Resources
    constraints: tuple[Constraint, ...]
    count: int
    seed: int
    images: tuple[bytes, ...]
    per_node: int
    avoid: frozenset[str]


def scan(policy: str, steps: int, view: ClusterView, query: Query) -> dict[str, int]:
    """Reference implementation that scans every node for each task."""
    usable = [node for node in view.nodes() if node.usable]
    whole: dict[str, int] = {}
    for node in usable:
        for dimension, amount in node.largest.items():
            if amount > 0:
                whole[dimension] = max(whole.get(dimension, 0), 1 << amount.bit_length())
    free = {node.name: node.free for node in usable if first_unmet(query.constraints, node.labels) is None}
    places: dict[str, int] = {}

    def key(node: Node) -> tuple[int, int]:
        available = free[node.name]
        if POLICIES[policy].worst_fit:
            levels = [available.get(name) * steps // maximum for name, maximum in node.largest.items() if maximum > 0]
            level = -(sum(levels) // len(levels))
        else:
            total = sum(
                max(available.get(name), 0) * ((steps << FRACTION_BITS) // (maximum * len(whole)))
                for name, maximum in whole.items()
            )
            level = total >> FRACTION_BITS
        bonus = int(locality(query.images, node.images) * steps)
        return level - bonus, (mix_bits(node.number) - mix_bits(query.seed)) % (1 << 32)

    def shares(amount: Resources) -> tuple[float, ...]:
        return tuple(
            amount.get(name) / whole[name] for name in ("cpu", "memory", *sorted({*whole} - {"cpu", "memory"}))
        )

    for _ in range(query.count):
        fitting = [
            node
            for node in usable
            if node.name in free
            and fits(query.request, free[node.name])
            and node.name not in query.avoid
            and not (query.per_node and places.get(node.name, 0) >= query.per_node)
        ]
        if not fitting:
            break
        scorer = POLICIES[policy].scorer
        if scorer is None:
            best = min(fitting, key=key)
        else:
            main = query.request.extra[0][0] if query.request.extra else "cpu"
            buckets: dict[int, list[Node]] = {}
            for node in fitting:
                buckets.setdefault(bucket_of(free[node.name].get(main)), []).append(node)
            short = [min(buckets[bucket], key=key) for bucket in sorted(buckets)][:SHORT_LIST]
            requested = shares(query.request)
            best = max(short, key=lambda node: int(scorer(requested, shares(free[node.name])) * steps))
        places[best.name] = places.get(best.name, 0) + 1
        free[best.name] = free[best.name] - query.request
    return places


class Cluster:
    """A cluster view whose nodes join, fill, empty, change and leave at random, determined by a seed."""

    def __init__(self, seed: int, policy: str, per_mille: int) -> None:
        self.rng = random.Random(seed)
        self.view = ClusterView("n1", 1, POLICIES[policy], per_mille)
        self.sequence = 0
        self.claims: list[int] = []
        for number in range(1, 50):
            self.report(number)
            self.view.set_membership(f"n{number}", Membership.ALIVE, number)

    def report(self, number: int) -> None:
        rng = self.rng
        size = self.rng.choice(SIZES)
        self.sequence += 1
        labels = (("zone", rng.choice("ab")), *((("ssd", ""),) if rng.random() < 0.5 else ()))
        busy = rng.random() if rng.random() < 0.8 else 0.0
        committed = Resources(int(size.cpu_milli * busy), int(size.memory_bytes * rng.random() * busy))
        self.view.update_report(
            Report(
                f"n{number}",
                number,
                1,
                self.sequence,
                size,
                size,
                committed,
                labels=labels,
                accepting=rng.random() < 0.9,
            )
        )

    def step(self) -> None:
        rng = self.rng
        number = self.rng.randrange(1, 60)
        match rng.randrange(6):
            case 0:
                self.report(number)
            case 1:
                state = rng.choice((Membership.ALIVE, Membership.ALIVE, Membership.FAILED, Membership.DOWN))
                self.view.set_membership(f"n{number}", state, number)
            case 2:
                self.view.forget(f"n{number}")
            case 3:
                self.view.update_images(f"n{number}", frozenset(rng.sample((b"x", b"y", b"z"), rng.randrange(3))))
            case 4 if self.claims:
                self.view.release(self.claims.pop(rng.randrange(len(self.claims))))
            case _:
                self.sequence += 1
                self.claims.append(self.sequence)
                self.view.claim(self.sequence, f"n{number}", rng.choice(REQUESTS))

    def query(self) -> Query:
        rng = self.rng
        avoid = frozenset(f"n{number}" for number in rng.sample(range(1, 60), rng.choice((0, 0, 20))))
        return Query(
            rng.choice(REQUESTS), rng.choice(CONSTRAINTS), rng.choice((1, 1, 3, 40)), rng.randrange(5),
            rng.choice(IMAGES), rng.choice((0, 0, 1, 2)), avoid,
        )  # fmt: skip


@pytest.mark.parametrize("policy", [name for name, policy in POLICIES.items() if not policy.uses_residue])
@pytest.mark.parametrize("per_mille", [0, 5, 100])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_placement_engine_matches_full_scan(policy: str, per_mille: int, seed: int) -> None:
    cluster = Cluster(seed, policy, per_mille)
    steps = 1000 // per_mille if per_mille else 1_000_000
    for _ in range(120):
        for _ in range(cluster.rng.randrange(5)):
            cluster.step()
        query = cluster.query()
        places = cluster.view.place(
            query.request, query.constraints, query.count, query.seed, query.images,
            per_node=query.per_node, avoid=query.avoid,
        )  # fmt: skip
        assert places == scan(policy, steps, cluster.view, query), f"seed {seed}: {query}"


def test_engine_matches_full_scan_after_change_log_is_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finder, "CHANGES_MAX", 10)
    test_placement_engine_matches_full_scan("best-fit", 5, 1)


def test_frequently_queried_index_is_never_rebuilt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finder, "CHANGES_MAX", 20)
    cluster = Cluster(1, "best-fit", 5)
    cluster.view.place(REQUESTS[0], (), 1, 0)
    (index,) = cluster.view._engine._cpu_job_stages[0].engine._candidates.values()
    for key in range(100):
        cluster.view.claim(key, "n9", Resources(1, 1))
        cluster.view.place(REQUESTS[0], (), 1, 0)
        assert index.seen >= cluster.view._engine._cpu_job_stages[0].engine._log_offset


@pytest.mark.parametrize("policy", POLICIES)
def test_placement_is_deterministic(policy: str) -> None:
    def places() -> list[dict[str, int]]:
        cluster = Cluster(7, policy, 5)
        placed = []
        for _ in range(200):
            cluster.step()
            query = cluster.query()
            placed.append(cluster.view.place(query.request, query.constraints, query.count, query.seed))
        return placed

    assert places() == places()


@pytest.mark.parametrize("policy", POLICIES)
def test_placement_respects_capacity_and_constraints(policy: str) -> None:
    cluster = Cluster(3, policy, 0)
    for _ in range(300):
        cluster.step()
        query = cluster.query()
        for name, times in cluster.view.place(*query[:4]).items():
            node = cluster.view.get(name)
            assert node is not None
            assert node.usable
            assert fits(query.request * times, node.free)
            assert first_unmet(query.constraints, node.labels) is None


def test_best_candidate_nodes_are_listed_in_placement_order() -> None:
    cluster = Cluster(5, "best-fit", 5)
    request = Resources(1, 1)
    avoid = set[str]()
    for name in cluster.view.best(request, (), 9, count=5):
        assert list(cluster.view.place(request, (), 1, 9, avoid=avoid)) == [name]
        avoid.add(name)


def test_capacity_buckets_are_monotonic_and_match_their_lower_bound() -> None:
    buckets = [bucket_of(amount) for amount in range(-5, 5000)]
    assert buckets == sorted(buckets)
    for bucket in range(1, buckets[-1]):
        assert bucket_of(bucket_min(bucket)) == bucket
        assert bucket_of(bucket_min(bucket) - 1) == bucket - 1


def test_unplaceable_request_is_placed_after_capacity_is_released() -> None:
    view = ClusterView("n1", 1, POLICIES["best-fit"], 5)
    view.update_report(Report("n1", 1, 1, 1, SIZES[0], SIZES[0]))
    view.claim("a", "n1", Resources(7500, 10))
    assert view.place(Resources(1000, 10), (), 1, 0) == {}
    view.claim("b", "n1", Resources(100, 10))
    assert view.place(Resources(1000, 10), (), 1, 0) == {}
    view.release("a")
    assert view.place(Resources(1000, 10), (), 1, 0) == {"n1": 1}
