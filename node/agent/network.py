"""Set up the container network from the agent's configuration, and publish it to the cluster."""

import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path

import trio

from node.agent import dns
from node.base import lab_hints, logs
from node.base.errors import InvalidConfig
from node.config.addresses import split_address
from node.config.agent import AgentConfig
from node.config.node_address import with_own_pool
from node.config.sections import BRIDGE
from node.containers.runtime.runtime import Runtime
from node.network import docker, known_cluster, routes
from node.network.bridges import INTERFACES, NetworkError, is_agent_bridge, remove_interface
from node.network.container_network import ContainerNetwork, open_network
from node.network.dns.standby import take_sockets
from node.network.hidden_addresses import reveal_address
from node.network.host_networks import bridge_in_use
from node.network.local_networks import DEFAULT_NETWORK, NetworkSettings
from node.network.nftables import Nftables
from node.network.owner_accounts import OwnerAccounts, uid_of
from node.network.peer_networks import KEY, PeerNetworks
from node.network.pools import AddressRange
from node.network.remote.exchanges import Exchanges
from node.network.remote.task_names import TaskNames
from node.network.repair import NetworkRepairer
from node.network.services.service_addresses import POOL, POOL6, POOL_SIZE_MIN
from node.peers.gossip import GossipService
from node.peers.rpc import Peers
from scheduler import Scheduler
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.service import service_key
from scheduler.model.task import AllocationId

FINAL_EXCHANGE_TIMEOUT_S = 1.0
RETURN_CALLS_S = 0.2
"""The time in which peers can lift their own fences after the final exchange."""
VERSION_POLL_S = 0.2

log = logs.get("network")


async def open_configured(
    config: AgentConfig, runtime: Runtime, root: Path, version: ActiveVersion, *, has_slept: bool
) -> ContainerNetwork | None:
    """Create the bridges and firewall rules, or return None if the runtime has no network support.

    Raises NetworkError on failure.
    """
    if "network" not in runtime.features:
        return None
    directory = root / "network"
    if has_slept:
        await trio.to_thread.run_sync(_discard_service_routes, directory)
    settings = replace(settings_of(config), checks_accounts=version.allows(11), proxy_uids=proxy_uids(config))
    return await trio.to_thread.run_sync(open_network, settings, directory)


def proxy_uids(config: AgentConfig) -> tuple[int, ...]:
    """Return the IDs of `network.proxy_accounts`. Raises InvalidConfig."""
    uids = []
    for name in config.network.proxy_accounts:
        uid = uid_of(name)
        if uid is None:
            raise InvalidConfig("network.proxy_accounts", name, "This host has no such account. Create or remove it.")
        uids.append(uid)
    return tuple(uids)


def _discard_service_routes(directory: Path) -> None:
    """Empty the saved routes. Other nodes lift their fences without a sleeping host, and then reuse the targets."""
    try:
        known_cluster.write_services(directory, {}, {})
        known_cluster.write_instances(directory, [])
        known_cluster.sync_routes(directory)
    except OSError as error:
        log.warning("cannot discard the service routes from before this host's sleep", why=str(error))


def remove(config: AgentConfig, root: Path) -> None:
    """Remove the node's firewall rules, its routes to other nodes, and the unused bridges that it created.

    This is for a node that is shut down permanently. The call blocks.
    """
    with suppress(InvalidConfig):  # A host that has lost its address must still be able to remove the rules.
        config = with_own_pool(config)
    settings = settings_of(config)
    for dns_socket in take_sockets(root / dns.DIRECTORY):
        dns_socket.close()
    routes.sync_routes({})
    ContainerNetwork(settings, root / "network", Nftables()).firewall.remove_table()
    docker.remove(bridge for bridge, _ in settings.networks.values())
    for bridge, range_ in settings.networks.values():
        reveal_address(bridge, range_.gateways[0])
        ports = INTERFACES / bridge / "brif"
        if is_agent_bridge(bridge) and not any(ports.iterdir()):
            remove_interface(bridge)


def settings_of(config: AgentConfig) -> NetworkSettings:
    """Return the network settings from the configuration. Raises NetworkError if an address pool is invalid."""
    runtime = config.runtime
    network = config.network
    default_range = AddressRange.parse(runtime.address_pool, network.address_pool6)
    networks = {DEFAULT_NETWORK: (bridge_in_use(runtime.bridge, BRIDGE, default_range.gateways), default_range)}
    for name, text in network.networks.items():
        bridge, *pools = text.split()
        networks[name] = (bridge, AddressRange.parse(*pools))
    return NetworkSettings(
        networks=networks,
        cgroup_root=runtime.cgroup_root,
        published=network.ports("published_ports"),
        dynamic_ports=network.ports("picked_ports"),
        classes=network.classes,
        names=network.names,
        routed=network.mode == "routed",
        internal_port=config.gateway.inside_port,
        blocked_ports=(*agent_ports(config), *_gateway_port(config)),
        services=_service_pool(config, [subnet for _, range_ in networks.values() for subnet in range_ if subnet]),
    )


def _service_pool(config: AgentConfig, containers: Iterable[IPv4Network | IPv6Network]) -> str:
    use_ipv6 = ":" in (config.node.address or config.gossip.host) and config.network.address_pool6
    pool = config.network.service_pool or (POOL6 if use_ipv6 else POOL)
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
    for subnet in containers:
        if subnet.overlaps(network):
            raise NetworkError(
                f"network.service_pool: {pool!r} overlaps the container address pool {subnet}. Choose another network."
            )
    return pool


def agent_ports(config: AgentConfig) -> tuple[int, ...]:
    """Return the ports of the API, of gossip and of the managed etcd."""
    return config.api.port, config.gossip.port, config.ledger.member_port, config.ledger.member_port + 1


def _gateway_port(config: AgentConfig) -> tuple[int, ...]:
    """Return the gateway's port, if there is one, so that it can be closed to containers.

    A container's connection would come from the node's address, so it could pose as a trusted reverse proxy.
    """
    if config.gateway.listen is None:
        return ()
    _, port = split_address("gateway.listen", config.gateway.listen)
    return (port,)


def _administrator_uids(config: AgentConfig) -> dict[str, int | None]:
    """Return the owners whose commands on the host's network run as `host.admin_uid`, each with that account."""
    is_lab = lab_hints.AGENT_VARIABLE in os.environ
    return dict.fromkeys(("root", lab_hints.ADMINISTRATOR) if is_lab else ("root",), config.host.admin_uid)


async def _check_accounts_after_upgrade(network: ContainerNetwork, version: ActiveVersion) -> None:
    """Wait for cluster version 11, because release 0.10 would drop the owners' connections from this host."""
    while not network.checks_accounts:
        if version.allows(11):
            try:
                network.check_accounts()
            except NetworkError as error:
                log.error("cannot filter the connections of the host's accounts", why=str(error))
        await trio.sleep(VERSION_POLL_S)


async def join_cluster(
    network: ContainerNetwork,
    config: AgentConfig,
    peers: Peers,
    gossip: GossipService,
    machine: Scheduler,
    nursery: trio.Nursery,
) -> Callable[[], Awaitable[None]]:
    """Start the DNS server, publish this node's network to its peers, and track their networks.

    Call the returned function before a planned stop. It prepares the connections and names of all running containers.
    """
    machine.retain_instances(await trio.to_thread.run_sync(known_cluster.read_instances, network.directory))
    for attachment in [*network.attachments().values()]:
        spec = machine.local_spec(AllocationId.parse(attachment.containers[0]))
        if spec is None:
            continue
        network.restore_scope(attachment, spec)
        if spec.service is not None:
            network.mark_service(attachment, service_key(attachment.owner, spec.service.name))
    accounts = OwnerAccounts(network, _administrator_uids(config))
    nursery.start_soon(accounts.run)
    nursery.start_soon(_check_accounts_after_upgrade, network, machine.version)
    exchanges = Exchanges(network, accounts, peers, nursery)
    address = gossip.address[0]
    peer_networks = PeerNetworks(network, peers, exchanges, gossip.set_state, address, boot_epoch=gossip.boot_epoch)
    await peer_networks.restore()
    if network.routed:
        peer_networks.start_exchanges()
    gossip.subscribe(peer_networks.on_member, peer_networks.on_state)
    for member in gossip.members():
        status = gossip.state_of(member.name).get(KEY)
        if status is not None and member.name != peers.name:
            peer_networks.apply_status(member.name, status)
    tasks = TaskNames(network.book, exchanges, peers, nursery)
    node_dns = dns.NodeDns(network, tasks, machine, config.data_dir, list(network.links))
    if network.names:
        network.names = await node_dns.start(nursery)
    nursery.start_soon(peer_networks.run)
    nursery.start_soon(peer_networks.forget_departed_peers)
    nursery.start_soon(peer_networks.expire_statuses, machine.is_host_removed)
    nursery.start_soon(NetworkRepairer(network, peer_networks).run)

    async def prepare_for_stop() -> None:
        if network.attachments() and network.book.peers:
            with trio.move_on_after(FINAL_EXCHANGE_TIMEOUT_S):
                await exchanges.refresh(network.book.peers)
            await trio.sleep(RETURN_CALLS_S)
        if network.names:
            await node_dns.save_snapshot()

    return prepare_for_stop
