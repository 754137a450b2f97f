"""Notify the cluster that this host has left permanently, after its agent and its containers have stopped.

A stopped agent looks like one that is about to restart, so other nodes wait ten minutes for it. The peer that receives
this notification removes the host, as `fofoca node rm` does.
"""

import trio

from node.agent.assembly import gossip_settings
from node.agent.data_directory import DataDirectory
from node.base import logs
from node.base.errors import NodeError, PeerError
from node.config.agent import AgentConfig
from node.config.node_address import with_node_address
from node.driver.home_registry import HomeRegistry
from node.driver.members import ANNOUNCEMENT_KEY, RETIRED_METHOD, RETIRED_TIMEOUT_S, decode_announcement
from node.peers.gossip import GossipService
from node.peers.rpc import Peers, body_cipher

TIMEOUT_S = 25.0

log = logs.get("agent")


async def announce_departure(config: AgentConfig) -> bool:
    """Notify one peer, which notifies the others. Return False if this node has peers, but none confirmed."""
    directory = DataDirectory(config.data_dir)
    others = [name for name in HomeRegistry(directory.homes).names() if name != config.node_name]
    if not others:
        return True
    try:
        gossip = GossipService(gossip_settings(with_node_address(config), config.cluster_keys()))
    except NodeError as error:  # The host's network or its key may already be gone.
        log.info("cannot announce this node's departure", why=str(error))
        return False
    name, boot_epoch = gossip.last_start()
    peers = Peers(name or config.node_name, body_cipher(name or config.node_name, gossip.key_ring))
    try:
        with trio.move_on_after(TIMEOUT_S):
            for other in others:
                known = await gossip.query_name(other)
                if not known.response_count:
                    break
                if known.alive_at is None or ANNOUNCEMENT_KEY not in known.state:
                    continue
                peers.set_member(other, None, decode_announcement(known.state[ANNOUNCEMENT_KEY]).api_address)
                try:
                    await peers.call(other, RETIRED_METHOD, (peers.name, boot_epoch), 2 * RETIRED_TIMEOUT_S)
                except PeerError as error:
                    log.debug("cannot announce this node's departure", to=other, why=str(error))
                else:
                    return True
    finally:
        await peers.close()
    return False
