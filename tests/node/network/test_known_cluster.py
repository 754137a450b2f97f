"""The saved state of the cluster's network."""

import os

from node.network import known_cluster
from node.network.remote.status import NetworkStatus


def test_statuses_are_durable_because_a_silent_node_must_be_fenced_after_a_power_cut(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    statuses = {"n3": NetworkStatus(0, "192.0.2.3", ("10.131.0.0/22",), routed=True, can_exchange=True)}
    known_cluster.write_statuses(tmp_path, statuses)
    assert synced == [(tmp_path / known_cluster.STATUSES_FILE).stat().st_ino, tmp_path.stat().st_ino]
    assert known_cluster.read_statuses(tmp_path) == statuses
