"""A pending job changes the placement of other jobs only through its reservation."""

import random
from math import inf

import pytest

from scheduler.model.job import Constraint, Operator
from scheduler.model.report import ExpectedRelease
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.placement.affinity import at_most_constraint
from scheduler.placement.score import POLICIES
from scheduler.placement.topology import topology_constraints
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import EquivalenceClass, QueuedJob
from scheduler.queue.rank import rank
from scheduler.queue.releases import ReleaseEstimates
from tests.scheduler.placement.views import CAPACITY, report, view_of
from tests.scheduler.queue.mixed_site import on_nodes

RULES = (
    Constraint("rack", Operator.IN, ("a",), soft=True),
    Constraint("rack", Operator.IN, ("a", "b")),
    Constraint("rack", Operator.EVEN, ("a", "b", "c"), soft=True),
    Constraint("node", Operator.NOT_IN, ("n2", "n3"), soft=True),
    at_most_constraint(0, "name:web", counts_self=True, soft=True),
    at_most_constraint(1, "id:2", counts_self=True),
)


@pytest.mark.parametrize("policy", POLICIES)
def test_unrelated_pending_job_changes_no_placement(policy):
    for seed in range(60):
        rng = random.Random(seed)
        reports = [report("n1", 1)]
        for number in range(2, 9):
            committed = Resources(rng.randrange(900), rng.randrange(900))
            reports.append(report(f"n{number}", 1, committed, labels=(("rack", rng.choice("abc")),)))
        view = view_of(*reports, policy=policy)
        view.claim("running", "n1", CAPACITY, 100.0)
        request = Resources(rng.randint(50, 400), rng.randint(50, 400))
        rules = tuple(rng.sample(RULES, rng.randint(0, 3)))
        gang_nodes = rng.choice((0, 0, 2))
        count = 1 if gang_nodes else rng.randint(1, 6)
        alone = view.place(request, rules, count, 2, gang_nodes=gang_nodes)

        plan = BackfillPlan(view, ReleaseEstimates(view))
        plan.refresh(node.name for node in view.nodes())
        plan.reserve(0.0, [QueuedJob(1, rank(0, 0.0, 1), EquivalenceClass(CAPACITY, (), 0, inf))])
        assert list(plan.holds) == ["n1"]
        queued = QueuedJob(2, rank(0, 1.0, 2), EquivalenceClass(request, rules, gang_nodes, inf))
        assert plan.place(queued, count, 0.0) == alone, seed


@pytest.mark.parametrize("gang_nodes", [0, 1])
def test_unsatisfiable_preference_does_not_disable_later_ones(gang_nodes):
    view = view_of(report("n1", 1, Resources(500, 500)), report("n2", 1))
    preferences = (Constraint("ssd", soft=True), Constraint("node", Operator.IN, ("n2",), soft=True))
    assert view.place(Resources(100, 100), preferences, 1, 0, gang_nodes=gang_nodes) == {"n2": 1}


@pytest.mark.parametrize(
    ("head_cpu", "now", "expected"),
    [(525, 0.0, {"n1": 4}), (800, 0.0, {"n1": 2}), (1000, 0.0, {}), (525, 200.0, {})],
    ids=["all-free-capacity", "only-the-surplus", "no-surplus", "overdue-task"],
)
def test_long_job_uses_capacity_that_the_head_will_not_need(head_cpu, now, expected):
    view = view_of(report("n1", 1))
    view.claim("running", "n1", Resources(525, 10), 100.0)
    plan = BackfillPlan(view, ReleaseEstimates(view))
    plan.refresh(["n1"])
    plan.reserve(now, [QueuedJob(1, rank(0, 0.0, 1), EquivalenceClass(Resources(head_cpu, 10), (), 0, inf))])
    small = QueuedJob(2, rank(0, 1.0, 2), EquivalenceClass(Resources(100, 10), (), 0, inf))
    assert plan.place(small, 10, now) == expected


def plan_of(view):
    plan = BackfillPlan(view, ReleaseEstimates(view))
    plan.refresh([node.name for node in view.nodes()])
    return plan


@pytest.mark.parametrize(
    "amount", [Resources(600, 1), Resources(1, 600), Resources(1, 1, (("gpu", 1),))], ids=["cpu", "memory", "gpu"]
)
def test_job_does_not_wait_for_a_node_that_never_releases_enough(amount):
    size = CAPACITY + Resources(extra=(("gpu", 1),))
    with_service = report("n1", 1, amount, capacity=size, allocatable=size)
    with_batch_task = report("n2", 1, amount, capacity=size, allocatable=size, ends=(ExpectedRelease(9000, amount),))
    plan = plan_of(view_of(with_service, with_batch_task))
    queued = QueuedJob(1, rank(0, 0.0, 1), EquivalenceClass(amount, (), 0, 50.0))
    awaited = plan.awaited_nodes(0.0, queued, plan.scopes.scope(queued.eq_class))
    assert list(plan.scopes.names(awaited)) == ["n2"]


def test_reservation_moves_forward_when_the_job_ahead_loses_priority():
    view = view_of(report("n1", 1))
    view.claim("running", "n1", CAPACITY, 100.0)
    plan = plan_of(view)
    whole_node = EquivalenceClass(CAPACITY, (), 0, 50.0)
    first = QueuedJob(1, rank(0, 0.0, 1), whole_node)
    second = QueuedJob(2, rank(0, 1.0, 2), whole_node)
    plan.reserve(2.0, [first, second])
    assert {hold.job: hold.shadow_s for hold in plan.holds["n1"]} == {1: 100.0, 2: 150.0}
    demoted = first._replace(rank=rank(-1, 0.0, 1))
    plan.reserve(3.0, [second, demoted])
    assert {hold.job: hold.shadow_s for hold in plan.holds["n1"]} == {2: 100.0, 1: 150.0}


def test_gang_cannot_start_after_the_first_of_its_gaps_has_closed():
    plan = plan_of(view_of(report("n1", 1), report("n2", 1)))
    deferred_jobs = []
    for number, start_s in ((1, 500.0), (2, 1000.0)):
        eq_class = EquivalenceClass(CAPACITY, on_nodes(f"n{number}"), 0, 50.0, not_before_s=start_s)
        deferred_jobs.append(QueuedJob(number, rank(0, 0.0, number), eq_class))
    gang = QueuedJob(3, rank(0, 1.0, 3), EquivalenceClass(CAPACITY, (), 2, 100.0))
    plan.reserve(2.0, [*deferred_jobs, gang])
    assert plan.may_start(399.0, gang)
    assert not plan.may_start(401.0, gang)


def test_gang_within_a_rack_is_planned_for_the_release_of_its_last_node():
    rack = (("rack", "a"),)
    view = view_of(report("n1", 1, labels=rack), report("n2", 1, labels=rack))
    view.claim("short", "n1", CAPACITY, 100.0)
    view.claim("long", "n2", CAPACITY, 200.0)
    gang = EquivalenceClass(CAPACITY, topology_constraints(Gang(nodes=2, within="rack")), 2, 50.0)
    assert plan_of(view).earliest_start_s(0.0, gang) == 200.0
