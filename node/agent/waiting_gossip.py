"""Take part in gossip while the agent waits for etcd, so that waiting nodes can find each other and recover etcd.

The node publishes its high availability status and its API address, but no node number. Schedulers therefore do not
count it as up, and other nodes may take over its ledger. Nothing is stored, because the checks of the real start
compare the stored identity with the records of the peers.
"""

from dataclasses import dataclass

import msgspec
import trio

from node.agent.data_directory import DataDirectory
from node.agent.host_id import read_host_id
from node.api.framework.auth import Authenticator
from node.api.framework.services import RequestLimits
from node.base import logs
from node.base.errors import Starting
from node.driver.home_registry import HomeRegistry
from node.driver.members import Members
from node.ledger.managed_etcd.high_availability import HighAvailability
from node.ledger.managed_etcd.local_member import LocalMember
from node.peers.gossip import HOST_ID_KEY, WAITING_KEY, GossipService, GossipSettings
from node.peers.gossip_identity import GossipIdentity
from node.peers.rpc import Peers, body_cipher
from node.store.store import Store
from node.store.token_registry import TokenRegistry

RETRY_S = 5.0

log = logs.get("agent")


@dataclass(frozen=True)
class WaitingServices:
    """The components that serve requests and calls while the node is in gossip."""

    gossip: GossipService
    peers: Peers
    protection: HighAvailability
    authenticator: Authenticator
    bounds: RequestLimits


class WaitingGossip:
    """The gossip of one waiting agent. `services` is None while the node cannot take part."""

    def __init__(self, local: LocalMember, settings: GossipSettings, directory: DataDirectory, address: str) -> None:
        """`address` is the `host:port` of this node's API."""
        saved_peers = GossipIdentity(settings.name, settings.data_directory).last().peers
        self._settings = msgspec.structs.replace(settings, data_directory=None, seeds=(*settings.seeds, *saved_peers))
        self._local = local
        self._directory = directory
        self._address = address
        self.services: WaitingServices | None = None

    def other_waiting_nodes(self) -> list[str]:
        """Return the other nodes that wait for etcd."""
        if self.services is None:
            return []
        gossip = self.services.gossip
        peers = gossip.members()[1:]  # The first member is this node.
        return sorted(peer.name for peer in peers if gossip.is_waiting(peer.name))

    async def run(self) -> None:
        """Take part in gossip whenever the name is free, until cancelled. Raises OSError if the port is in use."""
        while True:
            gossip = GossipService(self._settings)
            peer_view = await gossip.query_name(self._settings.name)
            if peer_view.alive_at is None:  # Otherwise a failover agent uses the name.
                await self._take_part(gossip)
            await trio.sleep(RETRY_S)

    async def _take_part(self, gossip: GossipService) -> None:
        """Gossip until a failover agent takes this node's name."""
        name = self._settings.name
        peers = Peers(name, body_cipher(name, gossip.key_ring))
        members = Members(name, gossip, peers, self._address, HomeRegistry(self._directory.homes))
        gossip.subscribe(members.on_member, members.on_state)
        protection = HighAvailability(self._local, gossip, peers, lambda _: None)
        tokens = TokenRegistry(self._directory.tokens, Store(None, peers, members.alive))
        authenticator = Authenticator(gossip.key_ring, tokens)
        peers.register_later(_refuse_call)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(gossip.run)
                gossip.set_state(WAITING_KEY, self._address.encode())
                gossip.set_state(HOST_ID_KEY, read_host_id(self._directory.host_id))
                nursery.start_soon(protection.run)
                self.services = WaitingServices(gossip, peers, protection, authenticator, RequestLimits())
                await gossip.name_taken.wait()
                nursery.cancel_scope.cancel()
        finally:
            self.services = None
            await peers.close()


async def _refuse_call() -> None:
    """Reject a method that is registered only after the start, so that the caller retries it."""
    raise Starting("This node is starting.")
