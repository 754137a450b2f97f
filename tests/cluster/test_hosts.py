"""Tests for the decisions that keep the record of the cluster's hosts up to date."""

import random

import pytest

from cluster.hosts import (
    CORRECTION_DELAY_S,
    RETENTION_S,
    Host,
    HostRecorder,
    HostState,
    Sighting,
    corrected,
    has_returned,
    removed,
)
from cluster.replication.failover import FailoverPlanner, failover_states

RUNNING = Sighting(2, "a", is_running=True)
ABSENT = Sighting(2, "a")
ACTIVE = Host("n2", 2, "a")
REMOVED = removed(ACTIVE, "n2", 2, 100.0, has_work=False)


def test_own_record_is_corrected_at_once_and_a_peers_after_a_delay():
    recorder = HostRecorder("n1", stagger_s=2.0)
    seen = {"n1": Sighting(1, "b", is_running=True), "n2": RUNNING}
    assert recorder.due(0.0, 0.0, {}, seen) == ["n1"]
    records = {"n1": Host("n1", 1, "b")}
    assert recorder.due(CORRECTION_DELAY_S, 0.0, records, seen) == []
    assert recorder.due(recorder.next_due_s(), 0.0, records, seen) == ["n2"]


def test_host_that_no_node_waits_for_expires_and_is_deleted_after_the_retention():
    assert corrected(ACTIVE, "n2", ABSENT, 50.0) == ACTIVE
    expired = corrected(ACTIVE, "n2", None, 50.0)
    assert expired.state is HostState.EXPIRED
    assert corrected(expired, "n2", None, RETENTION_S) == expired
    assert corrected(expired, "n2", None, RETENTION_S + 51) is None
    assert corrected(expired, "n2", RUNNING, 60.0) == ACTIVE


def test_returning_host_is_told_apart_from_a_new_host_with_its_name():
    assert has_returned(REMOVED, corrected(REMOVED, "n2", RUNNING, 200.0))
    successor = corrected(REMOVED, "n2", Sighting(2, "other", is_running=True), 200.0)
    assert successor == Host("n2", 2, "other")
    assert not has_returned(REMOVED, successor)


@pytest.mark.parametrize("seed", range(50))
def test_stale_gossip_and_failover_agents_never_undo_a_removal(seed):
    """Each node sees the dead host as running for up to ten seconds after the removal, and as absent afterwards."""
    rng = random.Random(seed)
    removal_s = rng.uniform(20, 40)
    nodes = [(HostRecorder(f"p{n}", rng.uniform(0, 5)), removal_s + rng.uniform(-10, 10)) for n in range(5)]
    record = rng.choice([ACTIVE, None])
    now_s = 0.0
    while now_s < 200:
        before_s, now_s = now_s, now_s + rng.uniform(0.1, 2)
        if before_s < removal_s <= now_s:
            record = removed(record, "n2", 2, now_s, has_work=rng.random() < 0.5)
        recorder, stale_until_s = rng.choice(nodes)
        seen = {"n2": RUNNING} if now_s < stale_until_s else rng.choice([{"n2": ABSENT}, {}])
        if recorder.due(now_s, now_s, {"n2": record} if record else {}, seen):
            record = corrected(record, "n2", seen.get("n2"), now_s)
        assert now_s < removal_s or record.is_removed


@pytest.mark.parametrize("state", ["failed", "left", "down", None])
@pytest.mark.parametrize("has_work", [False, True])
def test_removed_host_is_taken_over_only_while_it_has_work(state, has_work):
    states = {"n1": "alive"} | ({"n2": state} if state else {})
    states = failover_states(states, {"n2": removed(ACTIVE, "n2", 2, 0.0, has_work=has_work)}, waiting=())
    planner = FailoverPlanner("n1", after_s=5.0)
    assert planner.due_homes(0.0, states) == []
    assert planner.due_homes(60.0, states) == (["n2"] if has_work else [])


def test_home_is_taken_over_again_when_its_failover_agent_is_down():
    states = failover_states({"n1": "alive", "n2": "down", "n3": "down"}, {}, waiting=(), stopped=["n3"])
    planner = FailoverPlanner("n1", after_s=5.0)
    assert planner.due_homes(0.0, states) == []
    assert planner.due_homes(60.0, states) == ["n3"]


def test_earliest_correction_is_due_next():
    recorder = HostRecorder("n1")
    recorder.due(0.0, 0.0, {}, {"n2": RUNNING})
    recorder.due(1.0, 0.0, {}, {"n2": RUNNING, "n3": Sighting(3, "c", is_running=True)})
    assert recorder.next_due_s() == CORRECTION_DELAY_S
