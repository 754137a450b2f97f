"""Why this node, and which were the next best; and that asking again does not look at every node again."""

from __future__ import annotations

import pytest

from scheduler.model.job import Constraint
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.diagnosis import REMEMBERED_MAX, Diagnoses
from scheduler.placement.node import Membership
from scheduler.placement.requirements import STAND_IN
from scheduler.placement.score import POLICIES, POLICY_REASONS

SIZE, REQUEST = Resources(1000, 1000), Resources(100, 100)


def view_of(nodes: int, policy: str = "best-fit") -> ClusterView:
    view = ClusterView("n1", 1, POLICIES[policy], 5)
    for number in range(1, nodes + 1):
        busy = Resources(number % 10 * 100, number % 10 * 100)
        view.update_report(Report(f"n{number}", number, 1, 1, SIZE, SIZE, busy))
        view.set_membership(f"n{number}", Membership.ALIVE, number)
    return view


@pytest.mark.parametrize("policy", POLICIES)
def test_the_next_best_are_others_that_have_room(policy: str):
    view = view_of(12, policy)
    (chosen,) = view.place(REQUEST, (), 1, 7)
    others = view.best(REQUEST, (), 7, count=2, avoid={chosen})
    assert len({chosen, *others}) == 3
    assert policy in POLICY_REASONS


def test_a_host_that_another_stands_in_for_is_out_of_reach_whatever_its_stand_in_says():
    view = view_of(2)
    trouble, labels = "it only stands in", ((STAND_IN, "n1"),)
    view.update_report(Report("n2", 2, 1, 2, SIZE, SIZE, Resources(), accepting=False, trouble=trouble, labels=labels))
    assert [str(each) for each in Diagnoses(view).diagnose(REQUEST, ()).disabled()] == ["1 node not in reach: n2"]


def test_who_asks_again_gets_the_same_survey_until_one_node_in_a_hundred_changed():
    view = view_of(300)
    surveys = Diagnoses(view)
    first = surveys.diagnose(REQUEST, ())
    assert (first.nodes, first.fitting) == (300, 300)
    for key in range(3):
        view.claim(key, "n9", Resources(30, 30))
        assert surveys.diagnose(REQUEST, ()) is first
    view.claim(9, "n9", Resources(30, 30))
    assert surveys.diagnose(REQUEST, ()).fitting == 299


def test_in_a_small_cluster_every_change_shows_at_once():
    view = view_of(9)
    surveys = Diagnoses(view)
    assert surveys.diagnose(REQUEST, ()).fitting == 9
    view.claim("a", "n9", REQUEST)
    assert surveys.diagnose(REQUEST, ()).fitting == 8
    view.release("a")
    assert surveys.diagnose(REQUEST, ()).fitting == 9


def test_what_surveys_remember_is_bounded():
    surveys = Diagnoses(view_of(2))
    for each in range(REMEMBERED_MAX + 10):
        surveys.diagnose(REQUEST, (Constraint(f"label{each}"),))
    assert len(surveys._known) <= REMEMBERED_MAX
