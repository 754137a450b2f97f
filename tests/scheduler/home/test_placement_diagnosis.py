"""Tests for placement explanations: the chosen node, the runners-up, and the cache that avoids rescanning every
node.
"""

import pytest

from scheduler.model.job import Constraint
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.diagnosis import CACHE_MAX, DiagnosisCache
from scheduler.placement.node import Membership
from scheduler.placement.requirements import FAILOVER_LABEL
from scheduler.placement.score import POLICIES, POLICY_REASONS

SIZE = Resources(1000, 1000)
REQUEST = Resources(100, 100)


def view_of(nodes: int, policy: str = "best-fit") -> ClusterView:
    view = ClusterView("n1", 1, POLICIES[policy], 5)
    for number in range(1, nodes + 1):
        busy = Resources(number % 10 * 100, number % 10 * 100)
        view.update_report(Report(f"n{number}", number, 1, 1, SIZE, SIZE, busy))
        view.set_membership(f"n{number}", Membership.ALIVE, number)
    return view


@pytest.mark.parametrize("policy", POLICIES)
def test_alternative_placements_are_distinct_nodes_with_capacity(policy: str):
    view = view_of(12, policy)
    (chosen,) = view.place(REQUEST, (), 1, 7)
    others = view.best(REQUEST, (), 7, count=2, avoid={chosen})
    assert len({chosen, *others}) == 3
    assert policy in POLICY_REASONS


def test_failed_over_node_is_diagnosed_as_unreachable():
    view = view_of(2)
    error = "it only stands in"
    labels = ((FAILOVER_LABEL, "n1"),)
    view.update_report(Report("n2", 2, 1, 2, SIZE, SIZE, Resources(), accepting=False, trouble=error, labels=labels))
    assert [str(group) for group in DiagnosisCache(view).diagnose(REQUEST, ()).disabled()] == ["1 node unreachable: n2"]


def test_diagnosis_is_cached_until_one_percent_of_nodes_change():
    view = view_of(300)
    diagnoses = DiagnosisCache(view)
    first = diagnoses.diagnose(REQUEST, ())
    assert (first.nodes, first.fitting) == (300, 300)
    for key in range(3):
        view.claim(key, "n9", Resources(30, 30))
        assert diagnoses.diagnose(REQUEST, ()) is first
    view.claim(9, "n9", Resources(30, 30))
    assert diagnoses.diagnose(REQUEST, ()).fitting == 299


def test_diagnosis_in_small_cluster_reflects_every_change():
    view = view_of(9)
    diagnoses = DiagnosisCache(view)
    assert diagnoses.diagnose(REQUEST, ()).fitting == 9
    view.claim("a", "n9", REQUEST)
    assert diagnoses.diagnose(REQUEST, ()).fitting == 8
    view.release("a")
    assert diagnoses.diagnose(REQUEST, ()).fitting == 9


def test_diagnosis_cache_is_bounded():
    diagnoses = DiagnosisCache(view_of(2))
    for index in range(CACHE_MAX + 10):
        diagnoses.diagnose(REQUEST, (Constraint(f"label{index}"),))
    assert len(diagnoses._cache) <= CACHE_MAX
