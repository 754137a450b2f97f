"""Tests for `ClusterView`.

A node's free capacity is the free capacity in its newest report minus all claims. Placement never exceeds it.
"""

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from scheduler.model.gossip import OverflowLabels
from scheduler.model.job import Constraint, Operator
from scheduler.model.resources import WHOLE, Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import fits
from scheduler.placement.node import Membership
from scheduler.placement.score import POLICIES
from tests.scheduler.placement.views import CAPACITY, report, view_of

NAMES = ["n1", "n2", "n3", "n4"]


class ClusterViewMachine(RuleBasedStateMachine):
    """Apply random reports, claims and membership changes, and compare the view with recomputed totals."""

    def __init__(self) -> None:
        super().__init__()
        self.view = view_of(*(report(name, 0) for name in NAMES))
        self.reports = {name: report(name, 0) for name in NAMES}
        self.claims: dict[int, tuple[str, Resources]] = {}
        self.alive = dict.fromkeys(NAMES, True)

    @rule(name=st.sampled_from(NAMES), sequence=st.integers(0, 20), cpu=st.integers(0, 1000))
    def hear(self, name, sequence, cpu):
        fresh = report(name, sequence, Resources(cpu, 0))
        newer = sequence > self.reports[name].sequence
        assert self.view.update_report(fresh) == newer
        if newer:
            self.reports[name] = fresh

    @rule(key=st.integers(0, 5), name=st.sampled_from(NAMES), cpu=st.integers(0, 300))
    def claim(self, key, name, cpu):
        self.view.claim(key, name, Resources(cpu, 1))
        self.claims[key] = (name, Resources(cpu, 1))

    @rule(key=st.integers(0, 5))
    def release(self, key):
        self.view.release(key)
        self.claims.pop(key, None)

    @rule(key=st.integers(0, 5), cpu=st.integers(0, 300))
    def shrink(self, key, cpu):
        self.view.resize_claim(key, Resources(cpu, 1))
        if key in self.claims:
            self.claims[key] = (self.claims[key][0], Resources(cpu, 1))

    @rule(name=st.sampled_from(NAMES[1:]), alive=st.booleans())
    def member(self, name, alive):
        self.view.set_membership(name, Membership.ALIVE if alive else Membership.FAILED, int(name[1:]))
        self.alive[name] = alive

    @rule(cpu=st.integers(1, 600), count=st.integers(1, 9), seed=st.integers(0, 9))
    def place(self, cpu, count, seed):
        request = Resources(cpu, 10)
        places = self.view.place(request, (), count, seed)
        assert places == self.view.place(request, (), count, seed)
        for name, times in places.items():
            assert self.alive[name]
            assert fits(request * times, self.free(name))
        placed = sum(places.values())
        assert placed <= count
        if placed < count:
            left = {name: self.free(name) - request * places.get(name, 0) for name in NAMES if self.alive[name]}
            assert not any(fits(request, free) for free in left.values())

    def free(self, name: str) -> Resources:
        """Recompute a node's free capacity from the model."""
        free = self.reports[name].free
        for on, amount in self.claims.values():
            free = free - amount if on == name else free
        return free

    @invariant()
    def free_is_what_reports_and_claims_leave(self):
        for name in NAMES:
            node = self.view.get(name)
            assert node is not None
            assert node.free == self.free(name)

    @invariant()
    def the_lowest_live_number_leads(self):
        assert self.view.leader == min(name for name in NAMES if self.alive[name])


TestViews = ClusterViewMachine.TestCase


def test_best_fit_fills_one_node_and_spread_uses_all():
    reports = [report(name, 1) for name in NAMES]
    assert len(view_of(*reports).place(Resources(100, 100), (), 8, 1)) == 1
    assert len(view_of(*reports, policy="spread").place(Resources(100, 100), (), 8, 1)) == 4


def test_job_seed_breaks_ties_between_similar_nodes():
    view = view_of(*(report(name, 1) for name in NAMES))
    chosen = {next(iter(view.place(Resources(10, 10), (), 1, seed))) for seed in range(40)}
    assert chosen == set(NAMES)


def test_placement_skips_cordoned_unreachable_and_excluded_nodes():
    view = view_of(
        report("n1", 1, accepting=False),
        report("n2", 1),
        report("n3", 1, labels=(("zone", "a"),)),
        report("n4", 1, labels=(("zone", "b"),)),
    )
    view.set_membership("n2", Membership.DOWN)
    where = (Constraint("zone", Operator.IN, ("a",)),)
    assert view.place(Resources(1, 1), where, 5, 0) == {"n3": 5}
    assert view.is_feasible(Resources(1000, 1), where)
    assert not view.is_feasible(Resources(1001, 1), ())


def test_feasibility_is_recomputed_when_membership_changes():
    view = view_of(report("n1", 1))
    big = Resources(5000, 10)
    assert not view.is_feasible(big, ())
    view.update_report(report("n2", 1, allocatable=Resources(6000, 1000)))
    assert not view.is_feasible(big, ())
    view.set_membership("n2", Membership.ALIVE, 2)
    assert view.is_feasible(big, ())


def test_stale_report_is_ignored():
    view = view_of(report("n1", 9))
    assert not view.update_report(report("n1", 8))
    assert view.boot_epoch("n1") == 1
    assert view.boot_epoch("nobody") == 0


def test_renumbered_node_loses_leadership_when_it_fails():
    view = ClusterView("n5", 5, POLICIES["best-fit"], 5)
    view.set_membership("n2", Membership.ALIVE, 2)
    view.update_report(report("n2", 1))
    view.set_membership("n2", Membership.ALIVE, 3)  # rejoined: number, labels and report arrive in turn
    view.update_labels("n2", OverflowLabels(2, (("rack", "a"),)))
    view.update_report(msgspec.structs.replace(report("n2", 1), number=3, boot_epoch=2))
    assert (view.leader, view.alive_count) == ("n2", 2)
    view.set_membership("n2", Membership.FAILED)
    assert (view.leader, view.alive_count) == ("n5", 1)


def test_forgotten_node_is_removed_unless_it_is_alive_or_has_claimed_capacity():
    view = view_of(report("n1", 1), report("n2", 1), report("n3", 1))
    view.set_membership("n2", Membership.FAILED)
    view.set_membership("n3", Membership.FAILED)
    view.claim("job", "n3", Resources(1, 1))
    for name in ("n1", "n2", "n3"):
        view.forget(name)
    assert [node.name for node in view.nodes()] == ["n1", "n3"]


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 500)), max_size=12))
def test_placement_is_independent_of_report_order(loads):
    committed = {name: Resources() for name in NAMES}
    for position, cpu in loads:
        committed[NAMES[position]] = Resources(min(cpu + committed[NAMES[position]].cpu_milli, 1000), 0)
    reports = [report(name, 1, committed[name]) for name in NAMES]
    forwards = view_of(*reports)
    backwards = view_of(*reversed(reports))
    assert forwards.place(Resources(100, 10), (), 3, 7) == backwards.place(Resources(100, 10), (), 3, 7)


def test_isolated_node_with_a_wrong_clock_still_counts_itself():
    view = ClusterView("n1", 1, POLICIES["best-fit"], 1)
    view.update_report(report("n1", 1, clock_off_s=40))
    assert view.alive_count == 1


def test_claim_keeps_exclusive_jobs_off_a_node_that_then_reports_to_be_empty():
    task = Resources(100, 10)
    view = view_of(report("n1", 1, task + WHOLE, allocatable=CAPACITY + WHOLE))
    view.claim("next", "n1", view.occupied_by("n1", task))
    view.update_report(report("n1", 2, allocatable=CAPACITY + WHOLE))
    assert view.place(task + WHOLE, (), 1, 7) == {}
    view.release("next")
    assert view.place(task + WHOLE, (), 1, 7) == {"n1": 1}
