"""Before it has its ledger, an agent detects a copied data directory, and joins gossip without counting as up."""

import shutil
from pathlib import Path

import pytest
import trio

from cluster.gossip.config import GossipConfig
from cluster.gossip.membership import Address
from node.agent.data_directory import DataDirectory
from node.agent.host_id import ensure_host_id, refuse_copy_of_running_host
from node.agent.waiting_gossip import WaitingGossip
from node.base.errors import IdentityTaken
from node.config.agent import AgentConfig
from node.ledger.managed_etcd.local_member import LocalMember
from node.peers.gossip import HOST_ID_KEY, GossipService, GossipSettings
from tests.waiting import until


def settings(name: str, *seeds: Address, directory: Path | None = None) -> GossipSettings:
    return GossipSettings(
        name, "127.0.0.1", 0, bytes(32), seeds, data_directory=directory, config=GossipConfig(sync_interval_s=1.0)
    )


async def test_copy_of_a_running_host_is_refused_but_its_predecessor_is_not(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    original = tmp_path / "original"
    copy = tmp_path / "copy"
    original.mkdir()
    running = GossipService(settings("n1", directory=original))
    address = await nursery.start(running.run)
    running.set_state(HOST_ID_KEY, ensure_host_id(original / "host-id"))
    shutil.copytree(original, copy, ignore=shutil.ignore_patterns(".*", "gossip.json?*"))
    starting = GossipService(settings("clone", address, directory=copy))

    async def start_copy() -> None:
        for _ in range(60):  # A query can time out on a busy machine.
            await refuse_copy_of_running_host(copy / "host-id", starting)

    with pytest.raises(IdentityTaken, match="copy of the data directory of node n1"):
        await start_copy()
    (copy / "host-id").unlink()
    ensure_host_id(copy / "host-id")
    await refuse_copy_of_running_host(copy / "host-id", starting)


async def test_waiting_agent_counts_as_down_and_yields_its_name_to_a_failover_agent(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    peer = GossipService(settings("n1"))
    address = await nursery.start(peer.run)
    local = LocalMember(AgentConfig().with_node_name("n2"), tmp_path)
    waiting = WaitingGossip(local, settings("n2", address, directory=tmp_path), DataDirectory(tmp_path), "127.0.0.1:1")
    nursery.start_soon(waiting.run)
    await until(lambda: peer.is_waiting("n2"))
    assert peer.state("n2") == "down"
    assert not (tmp_path / "gossip.json").exists()

    failover = GossipService(settings("n2", address))

    async def has_response() -> bool:
        return (await failover.query_name("n2")).response_count > 0

    await until(has_response)
    await nursery.start(failover.run)
    await until(lambda: waiting.services is None and peer.state("n2") == "alive")
