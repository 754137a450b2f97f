"""The store's protocols under partitions, crashes, lost disks and wrong clocks."""

from __future__ import annotations

from math import inf

import pytest

from cluster.store import quorum, replica
from sim.faults.history import Operation, find_anomalies
from sim.faults.objects import ObjectsWorld


@pytest.mark.parametrize("seed", range(20))
def test_changes_are_linearizable_and_replicas_converge(seed):
    world = ObjectsWorld(seed)
    assert world.run() == []
    assert sum(bool(each.value) and each.end_s < inf and not each.is_refused for each in world.history) > 10


def test_simulation_produces_refusals_and_unknown_outcomes():
    (world := ObjectsWorld(0)).run()
    assert any(each.is_refused for each in world.history)
    assert any(each.end_s == inf for each in world.history)


def test_simulation_detects_an_unknown_outcome_that_is_reported_as_a_refusal(monkeypatch):
    commit = quorum.commit

    def careless(*arguments):
        outcome = yield from commit(*arguments)
        return quorum.Outcome.NO_QUORUM if outcome is quorum.Outcome.UNKNOWN else outcome

    monkeypatch.setattr(quorum, "commit", careless)
    assert any("refused" in each for seed in range(3) for each in ObjectsWorld(seed).run())


def test_simulation_detects_a_check_of_a_whole_kind_without_its_guard(monkeypatch):
    monkeypatch.setattr(quorum, "guards_of", lambda changes: {})
    assert "two objects have the same port" in ObjectsWorld(0).run()


def test_simulation_detects_versions_that_rely_on_the_clock_alone(monkeypatch):
    monkeypatch.setattr(replica, "next_version", lambda current, unix_s: int(unix_s * 1000))
    assert any(ObjectsWorld(seed).run() for seed in range(3))


@pytest.mark.parametrize(
    ("second", "anomaly"),
    [(Operation("k", b"", 2, 3, b""), "before one that had"), (Operation("k", b"2", 0, 3, b""), "were lost")],
)
def test_stale_read_and_lost_write_are_anomalies(second, anomaly):
    (description,) = find_anomalies([Operation("k", b"1", 0, 1, b""), second])
    assert anomaly in description
