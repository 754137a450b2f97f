"""Sets up the containers' network from the agent's configuration, and publishes it in the cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path

import trio

from node.base import logs
from node.base.config.agent import AgentConfig
from node.base.config.sections import BRIDGE, split_address
from node.containers.network import docker, routes
from node.containers.network.bridges import INTERFACES, NetworkError, has_mark, remove_interface
from node.containers.network.container_network import DEFAULT_NETWORK, ContainerNetwork, NetworkSettings, open_network
from node.containers.network.dns.names import NameQuery, Requester, TaskAddresses
from node.containers.network.dns.server import HostsServers, Resolver
from node.containers.network.dns.service_names import AskedBy, ServiceNames, ServicesNamed
from node.containers.network.host_networks import bridge_in_use
from node.containers.network.nftables import Nftables
from node.containers.network.peer_networks import KEY, PeerNetworks
from node.containers.network.pools import Range
from node.containers.network.repair import Upkeep
from node.containers.network.services.service_addresses import POOL, POOL6, POOL_SIZE_MIN
from node.containers.runtime.runtime import Runtime
from node.peers.gossip import GossipService
from node.peers.rpc import Peers
from scheduler.model.task import AllocationId

log = logs.get("network")


async def open_configured(config: AgentConfig, runtime: Runtime, root: Path) -> ContainerNetwork | None:
    """Make bridges and rules; None for a runtime without networks. Raises NetworkError."""
    if "network" not in runtime.features:
        return None
    return await trio.to_thread.run_sync(open_network, settings_of(config), root / "network")


def remove(config: AgentConfig, root: Path) -> None:
    """For a node that is taken down for good: remove its rules, its routes to others, and the bridges that it made and
    nothing is attached to. Blocks."""
    settings = settings_of(config)
    routes.follow({})
    ContainerNetwork(settings, root / "network", Nftables()).remove()
    docker.remove(bridge for bridge, _ in settings.networks.values())
    for bridge, _ in settings.networks.values():
        ports = INTERFACES / bridge / "brif"
        if has_mark(bridge) and not any(ports.iterdir()):
            remove_interface(bridge)


def settings_of(config: AgentConfig) -> NetworkSettings:
    """Return the operator's settings; NetworkError for invalid address pools."""
    runtime, network = config.runtime, config.network
    own = Range.parse(runtime.address_pool, network.address_pool6)
    networks = {DEFAULT_NETWORK: (bridge_in_use(runtime.bridge, BRIDGE, own.gateways), own)}
    for name, text in network.networks.items():
        bridge, *pools = text.split()
        networks[name] = (bridge, Range.parse(*pools))
    return NetworkSettings(
        networks=networks,
        cgroup_root=runtime.cgroup_root,
        published=network.ports("published_ports"),
        picked=network.ports("picked_ports"),
        classes=network.classes,
        names=network.names,
        routed=network.mode == "routed",
        inside=config.door.inside_port,
        closed=(config.api.port, config.gossip.port, *_member_ports(config), *_door_port(config)),
        services=_service_pool(config, [each for _, range_ in networks.values() for each in range_ if each]),
    )


def _service_pool(config: AgentConfig, containers: Iterable[IPv4Network | IPv6Network]) -> str:
    six = ":" in (config.node.address or config.gossip.host) and config.network.address_pool6
    pool = config.network.service_pool or (POOL6 if six else POOL)
    try:
        network = ip_network(pool)
    except ValueError as error:
        raise NetworkError(
            f"network.service_pool: {pool!r} is not valid: {error}. Use a network such as 10.96.0.0/12."
        ) from None
    if network.num_addresses < POOL_SIZE_MIN:
        raise NetworkError(
            f"network.service_pool: {pool!r} is too small. Use a /16 or a larger network, such as 10.96.0.0/12."
        )
    if taken := next((each for each in containers if each.overlaps(network)), None):
        raise NetworkError(
            f"network.service_pool: {pool!r} overlaps the container address pool {taken}. Choose another network."
        )
    return pool


def _member_ports(config: AgentConfig) -> tuple[int, int]:
    return config.ledger.member_port, config.ledger.member_port + 1


def _door_port(config: AgentConfig) -> tuple[int, ...]:
    """Behind a node's address a container could pass for one of the door's front ends."""
    return (split_address("door.listen", config.door.listen)[1],) if config.door.listen is not None else ()


async def join_cluster(
    network: ContainerNetwork,
    config: AgentConfig,
    peers: Peers,
    gossip: GossipService,
    services_named: ServicesNamed,
    service_asked_by: AskedBy,
    nursery: trio.Nursery,
) -> None:
    """Answer DNS queries, publish this network to the other nodes, and follow theirs."""
    peer_networks = PeerNetworks(
        network,
        peers,
        gossip.set_state,
        gossip.address[0],
        routed=config.network.mode == "routed",
        boot_epoch=gossip.boot_epoch,
    )
    gossip.subscribe(peer_networks.on_member, peer_networks.on_state)
    for member in gossip.members():
        card = gossip.state_of(member.name).get(KEY)
        if card is not None and member.name != peers.name:
            peer_networks.heard(member.name, card)
    network.changed = peer_networks.changed
    address_of = network.service_addresses.of
    services = ServiceNames(peers.name, services_named, address_of, service_asked_by, routed=network.routed)
    network.names = network.names and await _serve_names(network, peer_networks.tasks_of, services, nursery)
    nursery.start_soon(peer_networks.run)
    nursery.start_soon(Upkeep(network, peer_networks).run)


async def _serve_names(
    network: ContainerNetwork,
    tasks_of: Callable[[NameQuery], Iterable[TaskAddresses]],
    services: ServiceNames,
    nursery: trio.Nursery,
) -> bool:
    def requester_at(address: str) -> Requester | None:
        attachment = network.owner_at(address)
        if attachment is None:
            return None
        job = AllocationId.parse(attachment.name).job
        return Requester(attachment.owner, job, attachment.gang_size, attachment.gang_nodes, attachment.name)

    resolver = Resolver(requester_at, tasks_of, HostsServers(network.gateways), services)
    try:
        port = await resolver.listen(network.gateways, nursery)
        await trio.to_thread.run_sync(network.answer_names_at, port)
    except (OSError, NetworkError) as error:
        log.error("DNS for tasks is disabled: cannot listen on the bridge", why=str(error))
        return False
    return True
