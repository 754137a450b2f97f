"""Tests for a node's container network.

Attachments are recorded before their rules are loaded, and no address or port is assigned twice. All rules are rebuilt
if they are not in the expected state.
"""

import threading
from pathlib import Path

import msgspec
import pytest

from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork
from node.network.local_networks import DEFAULT_NETWORK, NetworkSettings
from node.network.pools import AddressRange
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.networking import Networking, Publish
from scheduler.model.task import Allocation, AllocationId

SPEC = JobSpec("a", ("true",), Resources(1, 1), networking=Networking(publish=(Publish(port=80),)))


class Tables:
    """A fake nftables backend that records scripts and rejects scripts that start with `refused`."""

    def __init__(self) -> None:
        self.texts: list[str] = []
        self.refused = "\0"

    def run(self, script) -> None:
        text = str(script)
        if text.startswith(self.refused):
            raise NetworkError("no")
        self.texts.append(text)


def network(directory: Path, tables: Tables) -> ContainerNetwork:
    networks = {DEFAULT_NETWORK: ("br0", AddressRange.parse("10.9.9.0/29"))}
    return ContainerNetwork(
        NetworkSettings(networks, "fofoca", range(1024, 2048), range(2000, 2002)), directory, tables
    )


def allocation(index: int, spec: JobSpec = SPEC) -> Allocation:
    return Allocation(AllocationId(1001, index, 1), "n1", "ann", spec)


def test_restart_preserves_network_attachments_and_releases_stale_ones(tmp_path: Path) -> None:
    tables = Tables()
    first = network(tmp_path, tables)
    assigned = [first.attach(allocation(index), 100_000) for index in range(2)]
    again = network(tmp_path, tables)
    assert [again.attach(allocation(index), 100_000) for index in range(2)] == assigned
    again.recover(["1001.1.1"])
    assert list(again.attachments()) == ["1001.1.1"]
    assert "10.9.9.2" not in tables.texts[-1]
    assert "10.9.9.3" in tables.texts[-1]
    assert again.endpoint_of("1001.1.1").ports == (("tcp", 2001, 80),)


GANG = JobSpec("a", ("true",), Resources(1, 1), network="shared", gang=Gang(nodes=1, tasks_per_node=2))


def test_gang_tasks_share_one_address_until_last_task_detaches(tmp_path: Path) -> None:
    tables = Tables()
    node = network(tmp_path, tables)
    first, second = (node.attach(allocation(index, GANG), 100_000) for index in range(2))
    assert first == second
    assert first is not None
    assert first.group
    assert node.endpoint_of("1001.0.1") == node.endpoint_of("1001.1.1")
    node.detach("1001.0.1")
    again = network(tmp_path, tables)
    again.recover(["1001.1.1"])
    assert again.endpoint_of("1001.0.1").addresses == ()
    assert again.attach(allocation(1, GANG), 100_000) == first
    again.detach("1001.1.1")
    assert not again.attachments()


def test_restarted_gang_does_not_join_network_of_previous_attempt(tmp_path: Path) -> None:
    node = network(tmp_path, Tables())
    old = [node.attach(allocation(index, GANG), 100_000) for index in range(2)]
    node.detach("1001.0.1")
    new = [
        node.attach(Allocation(AllocationId(1001, index, attempt), "n1", "ann", GANG), 100_000)
        for index, attempt in ((0, 2), (1, 3))
    ]
    assert new[0] == new[1] != old[0]
    node.recover(["1001.1.3"])
    assert node.endpoint_of("1001.1.1").addresses == ()
    assert node.endpoint_of("1001.1.3").addresses


def test_failed_network_attach_releases_address_and_record(tmp_path: Path) -> None:
    tables = Tables()
    node = network(tmp_path, tables)
    tables.refused = ""
    for _ in range(3):
        with pytest.raises(NetworkError):
            node.attach(allocation(0), 100_000)
    assert not node.attachments()
    assert not list(tmp_path.glob("*.json"))
    tables.refused = "\0"
    assert node.attach(allocation(0), 100_000) is not None


def test_network_attach_rebuilds_firewall_rules_after_external_flush(tmp_path: Path) -> None:
    tables = Tables()
    node = network(tmp_path, tables)
    node.attach(allocation(0), 100_000)
    tables.refused = "add element"
    node.attach(allocation(1), 100_000)
    assert tables.texts[-1].startswith("table bridge")
    assert "10.9.9.2" in tables.texts[-1]
    assert "10.9.9.3" in tables.texts[-1]


def test_failed_rule_deletion_rebuilds_all_rules(tmp_path: Path) -> None:
    tables = Tables()
    node = network(tmp_path, tables)
    for index in range(2):
        node.attach(allocation(index), 100_000)
    tables.refused = "delete"
    node.detach("1001.0.1")
    assert tables.texts[-1].startswith("table bridge")
    assert "10.9.9.2" not in tables.texts[-1]
    assert "10.9.9.3" in tables.texts[-1]
    assert list(node.attachments()) == ["1001.1.1"]


def test_cluster_update_during_rule_rebuild_is_not_lost(tmp_path: Path) -> None:
    class Slow(Tables):
        """Delivers a cluster update from another thread while the full rule set is being loaded."""

        def run(self, text: str) -> None:
            if text.startswith("table bridge") and following.ident is None:
                following.start()
                following.join(0.2)
            super().run(text)

    tables = Slow()
    node = network(tmp_path, tables)
    following = threading.Thread(target=node.firewall.update_cluster, args=([], ["10.78.0.2"]))
    node.recover([])
    following.join(30)
    assert "10.78.0.2" in tables.texts[-1], "the last word of the rules is what is known"


def test_initial_rules_after_restart_include_previously_known_nodes_and_pools(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a container could reach other owners' containers on those nodes through this host's address until
    gossip catches up.
    """
    network(tmp_path, Tables()).firewall.update_cluster(["10.9.8.0/29", "fd00:8::/64"], ["10.78.0.2"])
    tables = Tables()
    again = network(tmp_path, tables)
    again.recover([])
    for known in ("10.9.8.0/29", "fd00:8::/64", "10.78.0.2"):
        assert known in tables.texts[-1]
    again.firewall.update_cluster([], ["10.78.0.3"])
    assert "10.78.0.2, 10.78.0.3" in tables.texts[-1], "gossip needs its time"
    monkeypatch.setattr("node.network.container_network.SAVED_STATE_TTL_S", 0.0)
    again = network(tmp_path, tables)
    again.firewall.update_cluster([], ["10.78.0.3"])
    assert "10.78.0.2" not in tables.texts[-1]
    (tmp_path / "cluster").write_text("torn")
    network(tmp_path, tables).recover([])


def test_overlapping_pools_do_not_break_cluster_updates(tmp_path: Path) -> None:
    tables = Tables()
    network(tmp_path, tables).firewall.update_cluster(["10.9.0.0/16", "10.9.8.0/29"], [])
    assert "pools4 { 10.9.0.0/16 }" in tables.texts[-1]


def test_containers_attached_together_get_the_same_networks_as_single_ones(tmp_path: Path) -> None:
    networks = {
        DEFAULT_NETWORK: ("br0", AddressRange.parse("10.9.9.0/29", "fd00:9::/64")),
        "storage": ("br1", AddressRange.parse("10.9.8.0/28")),
    }
    settings = NetworkSettings(networks, "fofoca", range(1024, 2048), range(2000, 2002))
    spec = JobSpec("a", ("true",), Resources(1, 1), networking=Networking(networks=("storage",), mtu=1400))
    tasks = [allocation(index, spec) for index in range(3)]
    together = ContainerNetwork(settings, tmp_path / "together", Tables())
    single = ContainerNetwork(settings, tmp_path / "single", Tables())
    assert together.attach_all(tasks, 100_000) == [single.attach(task, 100_000) for task in tasks]


def test_stored_loopback_port_of_a_job_is_not_published(tmp_path: Path) -> None:
    spec = msgspec.structs.replace(SPEC, networking=Networking(publish=(Publish(80, loopback=True), Publish(81))))
    node = network(tmp_path, Tables())
    node.attach(allocation(0, spec), 100_000)
    assert node.endpoint_of("1001.0.1").ports == (("tcp", 2000, 81),)
