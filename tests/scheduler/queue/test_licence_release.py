"""What the leader counts of licences follows those who have them, also those who forgot."""

from __future__ import annotations

from scheduler.model.events import MemberUp, SetSetting
from scheduler.model.messages import QuotaUsage, SyncDone
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence
from tests.scheduler.queue.test_queue_leader_protocol import Lead, orders

TOOL, ONE = "licence/tool", Resources(0, 0, (("tasks", 1),))
DRAWS = ((TOOL, ONE),)


def lead_with_one_licence() -> Lead:
    lead = Lead().begin()
    lead.give(SetSetting(TOOL, Licence(count=1), 0.0))
    return lead


def test_licences_that_a_restarted_home_does_not_mention_are_free():
    lead = lead_with_one_licence()
    lead.hear("n3", QuotaUsage(TOOL, 1, 1, ONE))
    assert lead.waits("n2", 1002, draws=DRAWS) == []
    lead.give(MemberUp("n3", 3, 2))
    assert [go.job for go in orders(lead.hear("n3", SyncDone(lead.epoch)))] == [1002]


def test_licences_that_a_restarted_home_mentions_stay_in_use():
    lead = lead_with_one_licence()
    lead.hear("n3", QuotaUsage(TOOL, 1, 1, ONE))
    lead.waits("n2", 1002, draws=DRAWS)
    lead.give(MemberUp("n3", 3, 2))
    assert orders(lead.hear("n3", QuotaUsage(TOOL, 2, 1, ONE), SyncDone(lead.epoch))) == []


def test_a_former_node_of_a_homes_name_takes_none():
    lead = lead_with_one_licence()
    lead.hear("n3", QuotaUsage(TOOL, 0, 9, ONE))
    assert [go.job for go in lead.waits("n2", 1002, draws=DRAWS)] == [1002]


def test_a_licence_that_was_ordered_and_not_taken_goes_to_the_next():
    lead = lead_with_one_licence()
    (order,) = lead.waits("n3", 1003, draws=DRAWS)
    assert lead.waits("n2", 1002, draws=DRAWS) == []
    next_orders = lead.waits("n3", 1003, wanted=0, draws=DRAWS, epoch=order.epoch, go_seen=order.go)
    assert [go.job for go in next_orders] == [1002]
