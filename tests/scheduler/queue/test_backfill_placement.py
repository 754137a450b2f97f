"""A pending job changes the placement of other jobs only through its reservation."""

from __future__ import annotations

import random
from math import inf

import pytest

from scheduler.model.job import Constraint, Operator
from scheduler.model.resources import Resources
from scheduler.placement.affinity import at_most_constraint
from scheduler.placement.score import POLICIES
from scheduler.queue.backfill import BackfillPlan
from scheduler.queue.equivalence import EquivalenceClass, QueuedJob
from scheduler.queue.rank import rank
from scheduler.queue.releases import ReleaseEstimates
from tests.scheduler.placement.test_cluster_view import CAPACITY, report, view_of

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
