"""A busy cluster of the previous release is upgraded one node at a time, rolled back, and upgraded again."""

import pytest

from scheduler.model.cluster_version import CURRENT, PREVIOUS
from tests.end_to_end.command_line import eventually
from tests.upgrade import released
from tests.upgrade.checks import NEEDS_ETCD, NEEDS_LXC, BusyCluster, busy_cluster
from tests.upgrade.mixed_lab import NODES

pytestmark = [
    pytest.mark.slow,
    NEEDS_LXC,
    pytest.mark.parametrize("released_code", [released.PREVIOUS], indirect=True, ids=["previous"]),
]


@NEEDS_ETCD
def test_ha_cluster_loses_and_restarts_nothing(released_code, tmp_path):
    with busy_cluster(released_code, tmp_path, ha=True) as cluster:
        check_upgrade_and_rollback(cluster)


def test_cluster_without_ha_loses_and_restarts_nothing(released_code, tmp_path):
    with busy_cluster(released_code, tmp_path, ha=False) as cluster:
        check_upgrade_and_rollback(cluster)


def check_upgrade_and_rollback(cluster: BusyCluster) -> None:
    upgrade_first_node(cluster)
    upgrade_all_nodes_under_hold(cluster)
    roll_back(cluster)
    upgrade_and_release(cluster)
    cluster.finish()


def upgrade_first_node(cluster: BusyCluster) -> None:
    lab = cluster.lab
    (first, second, third) = NODES
    array = cluster.start_ranges(first)
    lab.old_fofoca.ok("cluster", "version", "--hold")
    cluster.run_present_on(first)

    assert cluster.version(first)["blockers"] == {second: "not_upgraded", third: "not_upgraded"}
    assert f"Not upgraded yet: {second}, {third}." in lab.fofoca.ok("cluster", "--node-api", lab.url(first)).out
    cluster.check_ranges(array)
    cluster.check()
    cluster.check_command_line(first)
    cluster.check_command_line(second)
    cluster.check_search(first)
    cluster.check_backups(first)
    cluster.check_backups(second)
    cluster.objects.add(first, "mixed")
    cluster.objects.compose(cluster.objects.new_cli, "up")  # Features of the previous release stay available.


def upgrade_all_nodes_under_hold(cluster: BusyCluster) -> None:
    cluster.run_present_on(*NODES)

    cluster.check()
    cluster.objects.add("n3", "held")
    held = {"active": PREVIOUS, "supported": CURRENT, "held": True, "blockers": {}, "excluded": []}
    assert [cluster.version(node) for node in NODES] == [held] * 3


def roll_back(cluster: BusyCluster) -> None:
    cluster.run_present_on()

    cluster.check()


def upgrade_and_release(cluster: BusyCluster) -> None:
    cluster.run_present_on(*NODES)
    assert cluster.version("n1")["active"] == PREVIOUS

    cluster.lab.fofoca.ok("cluster", "version", "--release")

    eventually("the version rises", lambda: all(cluster.version(node)["active"] == CURRENT for node in NODES))
    cluster.objects.add("n2", "risen")
    cluster.lab.restart_together(NODES)  # The agents now load what they stored in the current formats.
    cluster.check()
    cluster.check_command_line("n1")
