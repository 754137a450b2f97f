"""Tests that the queue leader's licence count follows the homes' usage, including after a home restarts."""

from scheduler.model.events import MemberUp, SetSetting
from scheduler.model.messages import QuotaUsage, SyncDone
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence
from tests.scheduler.queue.leader_harness import LeaderHarness, placements_in

TOOL = "licence/tool"
ONE = Resources(0, 0, (("tasks", 1),))
DRAWS = ((TOOL, ONE),)


def lead_with_one_licence() -> LeaderHarness:
    lead = LeaderHarness().begin()
    lead.handle(SetSetting(TOOL, Licence(count=1), 0.0))
    return lead


def test_licences_not_reported_by_restarted_home_are_freed():
    lead = lead_with_one_licence()
    lead.receive("n3", QuotaUsage(TOOL, 1, 1, ONE))
    assert lead.report_pending("n2", 1002, draws=DRAWS) == []
    lead.handle(MemberUp("n3", 3, 2))
    assert [go.job for go in placements_in(lead.receive("n3", SyncDone(lead.epoch)))] == [1002]


def test_licences_reported_by_restarted_home_stay_in_use():
    lead = lead_with_one_licence()
    lead.receive("n3", QuotaUsage(TOOL, 1, 1, ONE))
    lead.report_pending("n2", 1002, draws=DRAWS)
    lead.handle(MemberUp("n3", 3, 2))
    assert placements_in(lead.receive("n3", QuotaUsage(TOOL, 2, 1, ONE), SyncDone(lead.epoch))) == []


def test_usage_from_earlier_boot_of_home_is_ignored():
    lead = lead_with_one_licence()
    lead.receive("n3", QuotaUsage(TOOL, 0, 9, ONE))
    assert [go.job for go in lead.report_pending("n2", 1002, draws=DRAWS)] == [1002]


def test_licence_of_unused_placement_goes_to_next_job():
    lead = lead_with_one_licence()
    (placement,) = lead.report_pending("n3", 1003, draws=DRAWS)
    assert lead.report_pending("n2", 1002, draws=DRAWS) == []
    next_placements = lead.report_pending(
        "n3", 1003, wanted=0, draws=DRAWS, epoch=placement.epoch, last_directive_id=placement.directive_id
    )
    assert [go.job for go in next_placements] == [1002]
