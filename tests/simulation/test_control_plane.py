"""The control plane keeps its guarantees under faults, and its stress test detects violations."""

import pytest

from cluster.store import quorum
from node.store.authority import Authority
from tests.simulation.cluster import simulate
from tests.simulation.control_plane import ControlPlaneTest
from tests.simulation.linearizability import Operation, find_anomalies


def violations(seed):
    return simulate(seed, lambda cluster: ControlPlaneTest(cluster, seed).run())


@pytest.mark.parametrize("seed", range(6))
def test_changes_are_linearizable_and_the_cluster_recovers(seed):
    assert violations(seed) == []


def test_commit_that_is_reported_as_a_refusal_is_detected(monkeypatch):
    commit = Authority.commit

    async def careless(self, changes):
        outcome = await commit(self, changes)
        return quorum.Outcome.NO_QUORUM if changes[0].key == "registers/a" else outcome

    monkeypatch.setattr(Authority, "commit", careless)
    assert "a refused change was visible" in violations(0)


def test_check_of_a_whole_kind_without_its_guard_is_detected(monkeypatch):
    monkeypatch.setattr(quorum, "guards_of", lambda changes: {})
    assert "two objects have the same port" in violations(0)


@pytest.mark.parametrize(
    ("second", "anomaly"),
    [(Operation("k", b"", 2, 3, b""), "before one that had"), (Operation("k", b"2", 0, 3, b""), "were lost")],
)
def test_stale_read_and_lost_write_are_anomalies(second, anomaly):
    (description,) = find_anomalies([Operation("k", b"1", 0, 1, b""), second])
    assert anomaly in description
