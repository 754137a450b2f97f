"""A busy cluster of an older release is upgraded by stopping all agents and starting the current ones."""

import pytest

from scheduler.model.cluster_version import CURRENT
from tests.end_to_end.command_line import eventually
from tests.upgrade.checks import NEEDS_ETCD, NEEDS_LXC, busy_cluster
from tests.upgrade.mixed_lab import NODES
from tests.upgrade.released import COMMITS

pytestmark = [pytest.mark.slow, NEEDS_LXC]


@pytest.mark.parametrize(
    ("released_code", "ha"),
    [
        pytest.param(COMMITS[0], False, id=COMMITS[0][:7]),
        pytest.param(COMMITS[1], False, id=COMMITS[1][:7]),
        pytest.param(COMMITS[2], True, id=f"{COMMITS[2][:7]} with HA", marks=NEEDS_ETCD),
        pytest.param(COMMITS[3], True, id=f"{COMMITS[3][:7]} with HA", marks=NEEDS_ETCD),
        pytest.param(COMMITS[4], True, id=f"{COMMITS[4][:7]} with HA", marks=NEEDS_ETCD),
        pytest.param(COMMITS[5], True, id=f"{COMMITS[5][:7]} with HA", marks=NEEDS_ETCD),
        pytest.param(COMMITS[6], True, id=f"{COMMITS[6][:7]} with HA", marks=NEEDS_ETCD),
        pytest.param(COMMITS[7], True, id=f"{COMMITS[7][:7]} with HA", marks=NEEDS_ETCD),
        pytest.param(COMMITS[8], True, id=f"{COMMITS[8][:7]} with HA", marks=NEEDS_ETCD),
    ],
    indirect=["released_code"],
)
def test_upgrade_loses_and_restarts_nothing(released_code, tmp_path, ha):
    with busy_cluster(released_code, tmp_path, ha=ha) as cluster:
        cluster.lab.restart_together(NODES)

        eventually("the version rises", lambda: all(cluster.version(node)["active"] == CURRENT for node in NODES))
        cluster.check()
        cluster.check_command_line("n1")
        cluster.finish()
