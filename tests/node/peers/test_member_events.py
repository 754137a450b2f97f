"""Tests for the events about membership changes."""

from cluster import Member, MemberChanged, Status
from node.peers.events.member_events import MemberEvents
from scheduler.model.notice import Notice


def event_texts(*changes: tuple[Status, str]) -> list[str]:
    """Return the events for a live member that changes to each state and host in turn."""
    notices: list[Notice] = []
    events = MemberEvents("n2", notices.extend)
    old = Status.ALIVE
    for state, host in changes:
        events.on_member(MemberChanged(Member("n1", (host, 1), state, 1, 1), old, state, "", "n2"))
        old = state
    return [notice.text for notice in notices]


def test_stopped_failover_agent_is_not_reported_as_a_host_with_running_tasks() -> None:
    texts = event_texts((Status.FAILED, "own"), (Status.ALIVE, "other"), (Status.DOWN, "other"))
    assert texts[1:] == ["its failover agent stopped; waiting for the node's own agent"]


def test_tasks_of_a_crashed_agent_are_reported_to_continue() -> None:
    assert event_texts((Status.DOWN, "own")) == ["agent is down but the host responds; its tasks continue"]
