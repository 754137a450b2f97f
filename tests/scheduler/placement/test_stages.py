"""The preferences for headroom and against GPU nodes, in every kind of search."""

import random
from collections import Counter

import pytest

from scheduler.model.gpu_packing import describe_gpus
from scheduler.model.gpus import Gpu, GpuNeed, with_gpu_need
from scheduler.model.job import Constraint, Operator
from scheduler.model.report import Report
from scheduler.model.resources import WHOLE, Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.engine import fit_count
from scheduler.placement.memory_need import prefer_headroom
from scheduler.placement.node import Membership
from scheduler.placement.score import POLICIES

GIB = 1 << 30
TASK = Resources(1000, GIB)


def node(cores: int = 8, gib: int = 8, *, tasks: int = 0, gpus: int = 0, **fields: object) -> dict:
    """Return the report fields of a node at ratio 2 that has a headroom of `cores` and `gib`."""
    size = Resources(8000, 8 * GIB, (("gpu", gpus),) if gpus else ())
    load = {"committed": TASK * tasks, "spare": (cores * 1000, gib * GIB)}
    ratios = {"cpu_ratio_permille": 2000, "memory_ratio_permille": 2000}
    return {"capacity": size, "allocatable": size} | load | ratios | fields


def view_of(*nodes: dict, policy: str = "best-fit") -> ClusterView:
    view = ClusterView("n1", 1, POLICIES[policy], 5)
    for number, fields in enumerate(nodes, 1):
        view.set_membership(f"n{number}", Membership.ALIVE, number)
        view.update_report(Report(f"n{number}", number, 1, 1, **fields))
    return view


def random_view(seed: int, policy: str) -> ClusterView:
    draw = random.Random(seed).randint
    nodes = [node(draw(-2, 8), draw(-2, 8), tasks=draw(0, 16), gpus=draw(0, 1), gpu_reserve=TASK) for _ in range(6)]
    return view_of(*nodes, policy=policy)


def test_all_searches_order_nodes_by_stage():
    view = view_of(
        node(8, -1), node(8, 0), node(0, 8), node(2, 2, gpus=2, gpu_reserve=TASK), node(4, 4, gpus=1), node()
    )
    order = ["n6", "n5", "n4", "n3", "n2", "n1"]
    assert view.best(TASK, (), 0, count=6) == order
    assert list(view.place(TASK, (), 6, 0, per_node=1)) == order
    assert list(view.place(TASK, (), 1, 0, gang_nodes=6)) == order
    usable = {name: view.get(name).free for name in order}
    for count in (1, 2):
        assert view.place(TASK, (), count, 0, usable=usable, held={"n1"}) == {"n6": count}


@pytest.mark.parametrize("policy", POLICIES)
def test_preferences_leave_no_capacity_unused_and_do_not_change_the_view(policy):
    for seed in range(5):
        view = random_view(seed, policy)
        before = [(host.free, host.headroom) for host in view.nodes()]
        slots = +Counter({host.name: fit_count(TASK, host.free) for host in view.nodes()})
        for constraints in ((), (prefer_headroom(3 * GIB),)):
            assert view.place(TASK, constraints, 1000, seed) == slots, seed
        assert [(host.free, host.headroom) for host in view.nodes()] == before


def test_array_is_placed_like_a_burst_of_single_tasks():
    for seed in range(40):
        view = random_view(seed, "best-fit")
        together = view.place(TASK, (), seed + 1, seed)
        singly = Counter()
        for task in range(seed + 1):
            for name in view.place(TASK, (), 1, seed):
                view.claim(task, name, TASK)
                singly[name] += 1
        assert together == singly, seed


def test_peak_selects_the_tightest_sufficient_node_or_else_the_largest_headroom():
    view = view_of(node(8, 2), node(8, 4), node(8, 6))
    assert view.place(TASK, (prefer_headroom(3 * GIB),), 3, 0) == {"n2": 1, "n3": 2}
    assert view.place(TASK, (prefer_headroom(7 * GIB),), 1, 0) == {"n3": 1}


def test_surplus_of_a_claim_counts_until_its_release():
    view = view_of(node(8, 4), node())
    view.claim("evicted", "n1", TASK)
    view.add_surplus("evicted", 3 * GIB)
    assert view.place(TASK, (), 1, 0) == {"n2": 1}
    view.release("evicted")
    assert view.place(TASK, (), 4, 0) == {"n1": 4}


def test_job_preference_precedes_headroom():
    on_first = Constraint("node", Operator.IN, ("n1",), soft=True)
    assert view_of(node(0, 0), node()).place(TASK, (on_first,), 1, 0) == {"n1": 1}


def test_gang_prefers_the_switch_with_headroom_but_does_not_split_for_it():
    first = (("switch", "a"),)
    second = (("switch", "b"),)
    mixed = [node(labels=first), node(0, 0, labels=first)]
    assert set(view_of(*mixed, node(labels=second)).place(TASK, (), 1, 0, gang_nodes=2)) == {"n1", "n2"}
    assert set(view_of(*mixed, *[node(labels=second)] * 3).place(TASK, (), 1, 0, gang_nodes=2)) < {"n3", "n4", "n5"}


def test_node_without_an_estimate_counts_its_requests_or_its_higher_usage():
    view = view_of(node(tasks=8, spare=None), node(tasks=1, used=TASK * 8, spare=None), node(spare=None))
    assert view.place(TASK, (), 1, 0) == {"n3": 1}


def test_peak_applies_together_with_another_preference():
    view = view_of(node(8, 2), node(8, 4), node(8, 6))
    preferences = (prefer_headroom(3 * GIB), Constraint("node", Operator.NOT_IN, ("n1",), soft=True))
    assert view.place(TASK, preferences, 3, 0) == {"n2": 1, "n3": 2}


def gpu_node(gpus: int = 4, **fields: object) -> dict:
    """Return the report fields of an empty node with 4 cores and 4 GiB for each GPU."""
    size = Resources(4000 * gpus, 4 * GIB * gpus, (("gpu", gpus),))
    size += describe_gpus(Gpu(str(index), memory_bytes=40 * GIB) for index in range(gpus))
    return {"capacity": size, "allocatable": size} | fields


def with_gpus(cores: int, gib: int, gpus: int = 0) -> Resources:
    return Resources(cores * 1000, gib * GIB, (("gpu", gpus),) if gpus else ())


def part(cores: int, gpu_gib: int) -> Resources:
    return with_gpu_need(with_gpus(cores, 1), GpuNeed(memory_bytes=gpu_gib * GIB))


def place_singly(view: ClusterView, request: Resources, count: int) -> Counter:
    placed = Counter()
    for task in range(count):
        for name in view.place(request, (), 1, 0):
            view.claim((request, task), name, request)
            placed[name] += 1
    return placed


@pytest.mark.parametrize("request_", [with_gpus(4, 1), with_gpus(1, 4), with_gpus(7, 1, 1), with_gpus(1, 7, 1)])
def test_tasks_leave_cpu_and_memory_for_free_gpus(request_):
    view = view_of(gpu_node(), gpu_node())
    assert place_singly(view, request_, 2) == {"n1": 1, "n2": 1}
    assert place_singly(view, with_gpus(3, 3, 1), 8).total() == 8 - 2 * request_.get("gpu")


def test_tasks_within_the_share_of_their_gpus_fill_one_node():
    assert len(place_singly(view_of(gpu_node(), gpu_node()), with_gpus(4, 4, 1), 4)) == 1


@pytest.mark.parametrize(("nodes", "used"), [(9, 1), (11, 3), (20, 4)])
def test_default_reserve_spares_the_last_empty_nodes(nodes, used):
    size = gpu_node(16)["capacity"] + WHOLE
    view = view_of(*[{"capacity": size, "allocatable": size}] * nodes)
    request = with_gpus(16, 1)
    for task in range(4):
        (name,) = view.place(request, (), 1, 0)
        view.claim(task, name, view.occupied_by(name, request))
    assert sum(bool(node.in_flight) for node in view.nodes()) == used


def test_configured_reserve_replaces_the_default_one():
    view = view_of(*[gpu_node(gpu_reserve=Resources(1000))] * 2)
    assert sorted(place_singly(view, with_gpus(4, 1), 4).values()) == [1, 3]


def test_reserve_covers_the_rest_of_a_shared_gpu():
    view = view_of(gpu_node(1), gpu_node(2))
    view.claim("part", "n1", part(1, 10))
    assert view.place(with_gpus(1, 1), (), 1, 0) == {"n2": 1}


def test_part_joins_a_shared_gpu_on_any_node_even_within_its_reserve():
    view = view_of(gpu_node(1), gpu_node(4))
    view.claim("part", "n2", part(10, 10))
    assert view.place(part(1, 30), (), 1, 0) == {"n2": 1}
    assert view.place(part(1, 31), (), 1, 0) == {"n1": 1}


@pytest.mark.parametrize("request_", [with_gpus(4, 1, 1), with_gpus(6, 1, 1), part(1, 6), part(3, 20)])
def test_gpu_array_is_placed_like_a_burst_of_single_tasks(request_):
    for count in (2, 5, 9, 100):
        view = view_of(gpu_node(2), gpu_node(4), gpu_node(8))
        assert view.place(request_, (), count, 0) == place_singly(view, request_, count)


def test_rejected_gpu_task_is_placed_after_a_release_that_frees_no_cpu():
    view = view_of(gpu_node(1))
    for request in (with_gpus(0, 0, 1), with_gpu_need(Resources(), GpuNeed(memory_bytes=30 * GIB))):
        view.claim("first", "n1", request)
        assert view.place(part(1, 20), (), 1, 0) == {}
        view.release("first")
        assert view.place(part(1, 20), (), 1, 0) == {"n1": 1}
