"""Decide which of the cluster's own addresses and ports a user's webhook may call.

The firewall trusts the agent, so it cannot decide this. A user may call published ports, the ingress, and their own
containers and services. Only the node that has an address is asked, because a published port that a program of its
host occupies is not forwarded, and because its containers' addresses are reused.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address, ip_network

from node.agent.notify.errors import DeliveryError
from node.agent.services import NodeServices
from node.base.errors import NodeError
from node.driver.host_list import HostList
from node.driver.ingress import Ingress
from node.host.addresses import Address, Network, host_addresses
from node.network.container_network import ContainerNetwork
from node.network.local_networks import NetworkSettings
from node.network.peer_networks import KEY, pools_of
from node.network.services.service_addresses import ServiceAddresses
from node.peers.gossip import GossipService
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler import Scheduler

IS_OPEN = Method("webhook.is_open", msgpack(tuple[str, int, str]), msgpack(bool))
"""Whether a user may connect to an address and port of the called node."""
TIMEOUT_S = 1.0
"""With the time to connect, this must not exceed the quarantine of a container's address."""
INGRESS_PORTS = (80, 443)

_network = lru_cache(1 << 14)(ip_network)


class ClusterAccess:
    """The cluster's addresses as one agent sees them. `host` is the node on whose machine the agent runs."""

    def __init__(
        self,
        *,
        host: str,
        pools: tuple[str, ...],
        settings: NetworkSettings,
        network: ContainerNetwork | None,
        machine: Scheduler,
        gossip: GossipService,
        peers: Peers,
        hosts: HostList,
        services: NodeServices,
    ) -> None:
        self._host = host
        self._is_routed = settings.routed
        self._service_pool = ip_network(settings.services)
        self._network = network
        self._machine = machine
        self._gossip = gossip
        self._peers = peers
        self._hosts = hosts
        self._services = services
        self.ingress = Ingress()
        self._own_pools = pools
        peers.register(IS_OPEN, self._on_is_open)

    def __contains__(self, address: Address) -> bool:
        return address in self._service_pool or bool(self._nodes_with_pool(address) or self._nodes_at(address))

    async def is_open(self, address: Address, port: int, owner: str) -> bool:
        """Return whether `owner` may call an address of the cluster. Raises DeliveryError if its node is silent."""
        if address in self._service_pool:
            addresses = ServiceAddresses(self._service_pool).assign(self._machine.service_address_steps())
            return any(addresses[service.key] == str(address) for service in self._machine.service_definitions(owner))
        pool_nodes = self._nodes_with_pool(address)
        nodes = pool_nodes or self._nodes_at(address)
        if self._host in nodes:
            return await self._ask(self._host, address, port, owner)
        if not self._machine.version.allows(11):  # Release 0.10 cannot be asked, and lets webhooks call all nodes.
            return not pool_nodes
        if len(nodes) != 1 or (pool_nodes and not self._is_routed):  # The connection may arrive somewhere else.
            return False
        return await self._ask(nodes.pop(), address, port, owner)

    async def _ask(self, node: str, address: Address, port: int, owner: str) -> bool:
        try:
            return await self._peers.call(node, IS_OPEN, (str(address), port, owner), TIMEOUT_S)
        except NodeError as error:
            raise DeliveryError(f"cannot check port {port} of {address}: {error}", retryable=True) from None

    # --- The addresses of all nodes

    def _nodes_with_pool(self, address: Address) -> set[str]:
        return {node for node, pools in self._pools() if _contains(pools, address)}

    def _pools(self) -> Iterator[tuple[str, Iterable[str]]]:
        """Yield the nodes' pools. A record lags behind gossip, and those of release 0.10 have no pools."""
        yield self._host, self._own_pools
        for node in self._hosts.names():
            if profile := self._hosts.profile(node):
                yield node, profile.pools
        for member in self._gossip.members():
            yield member.name, pools_of(self._gossip.state_of(member.name).get(KEY, b""))
        if self._network is not None:
            yield from ((node, peer.pools) for node, peer in self._network.book.peers.items())

    def _nodes_at(self, address: Address) -> set[str]:
        nodes = {self._host} if str(address) in host_addresses() else set()
        for node in self._hosts.names():
            profile = self._hosts.profile(node)
            if profile is not None and _contains((profile.gossip_address[0], *profile.addresses), address):
                nodes.add(node)
        # A failover agent is a member at another node's address, so a member counts only until its record arrives.
        return nodes or {member.name for member in self._gossip.members() if _contains(member.address[:1], address)}

    # --- This node's ports

    async def _on_is_open(self, sender: str, request: tuple[str, int, str]) -> bool:
        text, port, owner = request
        address = ip_address(text)
        if self._network is not None and _contains(self._own_pools, address):
            attachment = self._network.owner_at(text)
            # Other nodes have routes only to the default network.
            is_reachable = self._hosts.holder(sender) == self._host or _contains(self._network.local_pools, address)
            return is_reachable and attachment is not None and attachment.owner == owner
        if port in INGRESS_PORTS and self.ingress.is_running_on(self._peers.name):
            return True
        return self._is_published(port, is_ipv6=address.version == 6)

    def _is_published(self, port: int, *, is_ipv6: bool) -> bool:
        """Return whether the kernel forwards a TCP port. Otherwise a connection would reach the host's programs."""
        route = self._services.routes.get(("tcp", port))
        if route is not None and (route.six if is_ipv6 else route.four):
            return True
        # A backend port is only for other nodes, and can lead to a service that is published on loopback.
        if self._network is None or ("tcp", port) in self._network.backend_ports():
            return False
        return any(
            published.key == ("tcp", port) and (attachment.interfaces[0].address6 or not is_ipv6)
            for attachment in self._network.attachments().values()
            for published in attachment.ports
        )


def _contains(networks: Iterable[str], address: Address) -> bool:
    """Return whether an address is among networks or addresses. Loopback is never part of the cluster."""
    for text in networks:
        with suppress(ValueError):  # A node can advertise a host name.
            network: Network = _network(text)
            if address in network and not address.is_loopback:
                return True
    return False
