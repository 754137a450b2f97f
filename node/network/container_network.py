"""Assign addresses and ports to this node's containers, and keep the kernel's rules in sync with them.

The order of steps makes crashes safe. A container's record is written before its rules, and its rules are loaded before
it starts. Teardown runs in the reverse order. After an agent restarts, it rebuilds all rules from the records of the
containers that should exist, so no stale rule survives.
"""

from __future__ import annotations

import hashlib
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from math import inf
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace as replace_fields

from cluster.address_book import AddressBook, TaskAddresses
from node.base import logs
from node.network import known_cluster, remote_rules, rules
from node.network.bridges import (
    NetworkError,
    bridge_mtu,
    enable_forwarding,
    enable_hairpin,
    ensure_bridge,
    has_ipv6,
    join_bridge,
    mac_address,
    run_ip,
)
from node.network.conntrack import delete_udp_flows, forget_misdirected
from node.network.dns.names import DOMAIN
from node.network.dns.search_domains import search_domains
from node.network.hidden_addresses import hide_address
from node.network.host_networks import check_bridge, check_pool, host_routes
from node.network.interface import NetworkSpec, host_end
from node.network.known_cluster import KnownCluster
from node.network.listening_ports import listening_ports
from node.network.nftables import Nftables, Script
from node.network.packet_queue import PacketQueue
from node.network.pools import QUARANTINE_S, AddressPool, AddressRange, PortKey, PortPool
from node.network.records import Attachment, AttachmentRecords, Interface, PublishedPort
from node.network.saved_peers import SavedPeers
from node.network.services.service_addresses import POOL, AddressRoutes, ServiceAddresses
from node.network.services.service_ports import SYN_TIMEOUTS, Backend, Routes, udp_backends
from scheduler.model.spec.networking import HOST_NETWORK, MTU_MIN, SHARED, Networking, Publish
from scheduler.model.task import NO_ENDPOINT, Allocation, AllocationId, Endpoint

DEFAULT_NETWORK = ""
"""The name of the network that every container joins."""
ADDRESS_POLL_S = 0.5
SAVED_STATE_TTL_S = 60.0
"""How long after startup the agent also uses the saved cluster state, while gossip converges."""

log = logs.get("network")


@dataclass(frozen=True, slots=True)
class NetworkSettings:
    """The operator's network settings.

    `networks` maps each network's name to its bridge and address range. The node's own network is under
    `DEFAULT_NETWORK`.
    """

    networks: Mapping[str, tuple[str, AddressRange]]
    cgroup_root: str
    published: range
    dynamic_ports: range
    classes: Mapping[str, str] = field(default_factory=dict)
    names: bool = True
    routed: bool = False
    blocked_ports: tuple[int, ...] = ()
    """The agents' ports, which containers may not reach on any node."""
    internal_port: int = 0
    """A port on the gateway addresses that all local containers may reach, or 0 for none."""
    services: str = POOL
    """The subnet of the services' virtual addresses."""


def open_network(settings: NetworkSettings, directory: Path) -> ContainerNetwork:
    """Create the bridges and rules. Containers get IPv6 only if the kernel has it.

    This call blocks. Raises NetworkError on failure, or if the host uses a bridge or pool for something else.
    """
    if not has_ipv6():
        networks = {
            name: (bridge, address_range._replace(network6=None))
            for name, (bridge, address_range) in settings.networks.items()
        }
        settings = replace(settings, networks=networks)
    network = ContainerNetwork(settings, directory, Nftables())
    network.make_links()
    network.recover(network.attachments().keys())
    return network


def _check_networks(networks: Mapping[str, tuple[str, AddressRange]]) -> None:
    """Reject bridges and pools that the host uses for something else."""
    routes = host_routes(every_table=True)
    for name, (bridge, range_) in networks.items():
        named = f"network.networks.{name}" if name != DEFAULT_NETWORK else ""
        pool_settings = (named or "runtime.address_pool", named or "network.address_pool6")
        check_bridge(named or "runtime.bridge", bridge, range_.gateways, may_have_ports=bool(named))
        for setting, address in zip(pool_settings, range_.gateways, strict=False):
            check_pool(setting, address, bridge, routes)


class ContainerNetwork:
    """The network of one node's containers. The methods block for at most a few milliseconds."""

    def __init__(self, settings: NetworkSettings, directory: Path, rule_loader: Nftables) -> None:
        """Load the records without changing the kernel.

        `make_links` creates the links and `recover` loads the rules.
        """
        self._settings = settings
        networks = self._networks = settings.networks
        self._directory = directory
        self._records = AttachmentRecords(directory)
        held = self._records.attachments.values()
        quarantined = self._records.quarantined()
        self._pools = {
            name: AddressPool(range_, _addresses_in(name, held), _within(range_, quarantined))
            for name, (_, range_) in networks.items()
        }
        keys = [port.key for attachment in held for port in attachment.ports]
        self._ports = PortPool(settings.published, settings.dynamic_ports, keys)
        self._exited: set[str] = set()
        self._rule_loader = rule_loader
        # Cluster updates arrive on another thread, possibly while all rules are being reloaded.
        self._rules_lock = threading.Lock()
        self._needs_reload = False
        self._saved_peers = SavedPeers(directory / "peers")
        self.book = AddressBook(tuple(self.local_pools), time.time_ns(), self._saved_peers.load())
        for attachment in held:
            self._enter_in_book(attachment)
        self._gang_nodes: set[str] = set()
        self.packet_queue: PacketQueue | None = None
        self.separated = known_cluster.read_separation(directory)
        self._ingress = known_cluster.read_ingress(directory)
        self._saved_cluster, self._routes, self._addresses = known_cluster.read(directory)
        self.service_addresses = ServiceAddresses(ip_network(settings.services))
        self._saved_until_s = time.monotonic() + SAVED_STATE_TTL_S
        self._context = rules.RuleContext(
            table=f"fofoca_{hashlib.sha256(str(directory).encode()).hexdigest()[:10]}",
            bridges=tuple(bridge for bridge, _ in networks.values()),
            ranges=tuple(range_ for _, range_ in networks.values()),
            published=settings.published,
            routed=settings.routed,
            blocked_ports=settings.blocked_ports,
            internal_port=settings.internal_port,
            services=settings.services,
            has_fences=settings.routed and self._saved_peers.exists(),
        )
        self._context = self._context_for(self._saved_cluster)
        self.names = settings.names
        """Whether a DNS resolver listens on the bridges."""
        self.load_count = 0
        """The number of times that the full rule set has been loaded."""
        self.last_missing_s = -inf
        """The monotonic time at which part of the network was last found missing."""
        self._subscribers: list[Callable[[], None]] = []
        self.before_start: Callable[[Allocation], None] = lambda _allocation: None
        """Called with one of a job's newly attached containers. If it raises NetworkError, they do not start."""

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the attached containers change."""
        self._subscribers.append(callback)

    def _notify_subscribers(self) -> None:
        for callback in self._subscribers:
            callback()

    def make_links(self) -> None:
        """Create missing bridges and addresses, and enable forwarding.

        Raises NetworkError on failure, or if the host uses a bridge or pool for something else.
        """
        _check_networks(self._networks)
        for bridge, range_ in self._networks.values():
            ensure_bridge(bridge, *range_.gateways)
            hide_address(bridge, range_.gateways[0])
        enable_forwarding(any(range_.network6 for _, range_ in self._networks.values()))
        # Programs on the host also connect to services, and not every host has a default route.
        run_ip("route", "replace", self._settings.services, "dev", self._networks[DEFAULT_NETWORK][0])

    def restore_links(self) -> None:
        """Run `make_links` and reattach the running containers to their bridges. Raises NetworkError on failure."""
        self.make_links()
        for attachment in [*self._records.attachments.values()]:
            for interface in attachment.interfaces:
                join_bridge(interface.host_end, self._networks[interface.network][0])
        self._enable_hairpins()

    # --- containers

    def recover(self, wanted: Iterable[str]) -> None:
        """Drop the records of containers that are not in `wanted`, and reload all rules.

        Raises NetworkError on failure.
        """
        with self._rules_lock:
            hurries = self._kernel_supports(SYN_TIMEOUTS)
            refuses = self._kernel_supports(rules.EARLY_REFUSAL)
            self._context = replace(self._context, has_syn_timeout=hurries, has_early_reject=refuses)
        wanted_names = set(wanted)
        for attachment in [*self._records.attachments.values()]:
            living = tuple(name for name in attachment.containers if name in wanted_names)
            if not living:
                self._forget(attachment.name)
            elif living != attachment.containers:
                self._remove_members(attachment, set(attachment.containers) - wanted_names)
        self.load_rules()

    def attach(self, allocation: Allocation, owner_mark: int) -> NetworkSpec | None:
        """Set up the network that a container requests, or return its existing one.

        Returns None if the container uses only loopback or the host's network. Raises NetworkError on failure.
        """
        if allocation.spec.network in ("none", HOST_NETWORK):
            return None
        attachment = self._find_attachment(str(allocation.id)) or self._join_shared(allocation)
        if attachment is None:
            attachment = self._attach(allocation, allocation.spec.networking, owner_mark)
            self._notify_subscribers()
        self.before_start(allocation)
        return self._spec(allocation, attachment)

    def attach_all(self, allocations: Sequence[Allocation], owner_mark: int) -> list[NetworkSpec]:
        """Set up the networks of one or more new containers of a job with one change of the rules.

        The containers must neither publish ports nor share a network. The caller must detach them even if this method
        raises NetworkError or OSError.
        """
        attachments = [
            self._attach(allocation, allocation.spec.networking, owner_mark, add_rules=False)
            for allocation in allocations
        ]
        self._add_rules(*attachments)
        self._notify_subscribers()
        self.before_start(allocations[0])
        common = self._spec(allocations[0], attachments[0])
        return [common.with_addresses(attachment.interfaces) for attachment in attachments]

    def detach_all(self, names: Iterable[str]) -> None:
        """Undo `attach_all` for these containers with one change of the rules. Unknown names are ignored."""
        attachments = list(filter(None, map(self._records.attachments.get, names)))
        for attachment in attachments:
            self._forget(attachment.name)
        if attachments:
            self._remove_rules(attachments[0].name, rules.remove_attachments(self.table, attachments))
            self._notify_subscribers()

    def spec_of(self, allocation: Allocation) -> NetworkSpec | None:
        """Return the network of a container, or None if it is not attached."""
        attachment = self._find_attachment(str(allocation.id))
        return None if attachment is None else self._spec(allocation, attachment)

    def free_addresses(self, requested: Networking) -> int:
        """Return how many more containers with these networks could get addresses now."""
        pools = (self._pools[name] for name in (DEFAULT_NETWORK, *requested.networks) if name in self._pools)
        return min(pool.free_count(time.time()) for pool in pools)

    async def wait_for_address(self, allocation: Allocation) -> None:
        """Wait a limited time if `attach` would find no address. Admission counts a quarantined address as free."""
        with trio.move_on_after(QUARANTINE_S):
            while self._lacks_address(allocation):  # noqa: ASYNC110
                await trio.sleep(ADDRESS_POLL_S)

    def _lacks_address(self, allocation: Allocation) -> bool:
        if allocation.spec.network in ("none", HOST_NETWORK) or self.free_addresses(allocation.spec.networking):
            return False
        attachments = self._records.attachments.values()
        can_share = allocation.spec.network == SHARED and any(other.can_join(allocation.id) for other in attachments)
        return not can_share and self._find_attachment(str(allocation.id)) is None

    def _find_attachment(self, name: str) -> Attachment | None:
        """Return a container's attachment, which may be shared. The fast lookup by its own name comes first."""
        attachment = self._records.attachments.get(name)
        if attachment is not None and name in attachment.containers:
            return attachment
        return next((candidate for candidate in self._records.attachments.values() if name in candidate.members), None)

    def _join_shared(self, allocation: Allocation) -> Attachment | None:
        """Add a container to the network of another task in its gang, if both request a shared network."""
        if allocation.spec.network != SHARED:
            return None
        candidates = (
            attachment for attachment in self._records.attachments.values() if attachment.can_join(allocation.id)
        )
        attachment = next(candidates, None)
        if attachment is not None:
            attachment = msgspec.structs.replace(attachment, members=(*attachment.members, str(allocation.id)))
            self._records.put(attachment)
            self._enter_in_book(attachment)
            self._gang_nodes.update(allocation.gang_nodes)
            self._notify_subscribers()
        return attachment

    def release_exited(self, name: str) -> None:
        """Release the ports and MAC address of a container whose processes have exited. Idempotent.

        The next container may need them before this one is removed. Its IP addresses stay allocated until then.
        """
        attachment = self._records.attachments.get(name)
        if attachment is None or attachment.members:
            return
        self._exited.add(name)
        if not attachment.ports:
            return
        self._records.shrink(msgspec.structs.replace(attachment, ports=()))
        self._ports.release(port.key for port in attachment.ports)
        self._remove_rules(name, rules.unpublish_ports(self._context.table, attachment))

    def detach(self, name: str) -> None:
        """Release all network resources of a removed container. Idempotent."""
        attachment = self._find_attachment(name)
        if attachment is None:
            return
        if attachment.containers != (name,):
            self._remove_members(attachment, {name})
            self._notify_subscribers()
            return
        self._forget(attachment.name)
        self._remove_rules(name, rules.remove_attachments(self.table, [attachment]))
        self._notify_subscribers()

    def _remove_rules(self, name: str, script: Script) -> None:
        try:
            self._rule_loader.run(script)
        except NetworkError as error:
            log.warning(
                "cannot remove a container's firewall rules, reloading all rules", container=name, why=str(error)
            )
            self._try_reload_rules()

    def attachments(self) -> Mapping[str, Attachment]:
        return self._records.attachments

    def endpoint_of(self, name: str) -> Endpoint:
        attachment = self._find_attachment(name)
        if attachment is None:
            return NO_ENDPOINT
        ports = tuple((port.protocol, port.host_port, port.port) for port in attachment.ports)
        return Endpoint(attachment.addresses, ports)

    def owner_at(self, address: str) -> Attachment | None:
        return self._records.find_by_address(address)

    def remove(self) -> None:
        """Remove all rules, when the node is shut down permanently."""
        self._rule_loader.run(rules.remove_all(self._context.table))

    # --- the cluster

    def update_cluster(self, pools: Iterable[str], hosts: Iterable[str]) -> None:
        """Update the pools and addresses of all nodes, including this one. Raises NetworkError on failure."""
        known = KnownCluster(frozenset(pools), frozenset(hosts))
        if time.monotonic() < self._saved_until_s:
            known = KnownCluster(known.pools | self._saved_cluster.pools, known.hosts | self._saved_cluster.hosts)
        with self._rules_lock:
            context = self._context_for(known)
            if context != self._context:
                self._rule_loader.run(rules.cluster_changed(context))
                self._context = context
                self._save_cluster(known)

    def _context_for(self, known: KnownCluster) -> rules.RuleContext:
        local_pools = {str(subnet) for _, range_ in self._networks.values() for subnet in range_ if subnet is not None}
        pools4, pools6 = _by_version(_merge_overlapping(known.pools | local_pools))
        hosts4, hosts6 = _by_version(known.hosts)
        return replace(self._context, pools4=pools4, pools6=pools6, hosts4=hosts4, hosts6=hosts6)

    def _save_cluster(self, known: KnownCluster) -> None:
        try:
            known_cluster.write(self._directory, known)
        except OSError as error:
            log.warning("cannot save the cluster's network state", why=str(error))

    def commit_peers(self, nodes: Iterable[str]) -> None:
        """Apply the address book's changes to the firewall, and store these peers. Raises NetworkError or OSError."""
        for node in nodes:
            self._saved_peers.store(node, self.book.peers.get(node))
        removed, added = self.book.take_changes()
        if removed or added:
            try:
                self._rule_loader.run(remote_rules.entries_changed(self.table, removed, added))
            except NetworkError as error:
                log.warning("cannot update the rules for other nodes' containers, reloading all rules", why=str(error))
                self._needs_reload = True
        if self._needs_reload:
            self.load_rules()

    def open_packet_queue(self) -> None:
        """Open `packet_queue` and enforce fences from now on, if the kernel supports that. Idempotent."""
        if self.packet_queue is not None:
            return
        try:
            self.packet_queue = PacketQueue()
            with self._rules_lock:
                self._context = replace(self._context, has_fences=True)
            self.load_rules()
        except (OSError, NetworkError) as error:
            log.warning(
                "cannot queue packets, so every container start causes work on other nodes; "
                "install the kernel modules nfnetlink_queue and nft_queue, and restart the agent",
                why=str(error),
            )
            if self.packet_queue is not None:
                self.packet_queue.close()
            self.packet_queue = None
            self._try_reload_rules()

    def _add_queue_rule(self, queue: PacketQueue) -> None:
        try:
            self._rule_loader.run(remote_rules.queue_rule(self.table, queue.number))
        except NetworkError as refusal:
            try:
                queue.add_xtables_rule(self.table, remote_rules.QUEUE_CHAIN)
            except OSError as error:
                raise refusal from error

    def take_gang_nodes(self) -> list[str]:
        """Return the nodes of the gangs that have attached a container since the last call."""
        nodes = sorted(self._gang_nodes)
        self._gang_nodes.clear()
        return nodes

    def update_services(self, routes: Routes, addresses: AddressRoutes) -> None:
        """Route the services' published ports and virtual addresses to their instances.

        Raises NetworkError on failure.
        """
        with self._rules_lock:
            before = (self._routes, self._addresses)
            after = (routes, addresses)
            if after == before:
                return
            self._rule_loader.run(rules.services_changed(self._context, before, after))
            self._routes, self._addresses = after
        self._enable_hairpins()
        old_backends, new_backends = (
            {at for route in known.values() for at in route.backends} for known in (before[1], addresses)
        )
        old_udp = udp_backends(before[0])
        new_udp = udp_backends(routes)
        # Flows to an instance that is still ready continue, even if new flows now prefer a local instance.
        removed = old_backends.union(*old_udp.values()) - new_backends.union(*new_udp.values())
        removed = {backend for backend in removed if (backend[0], 0) not in new_backends}
        self._redirect_udp({port: backends for port, backends in new_udp.items() if port not in old_udp})
        try:
            delete_udp_flows(removed)
            known_cluster.write_services(self._directory, routes, addresses)
        except OSError as error:
            log.warning("cannot save service routes or delete stale UDP flows", why=str(error))

    def update_separation(self, pairs: frozenset[tuple[str, str]]) -> None:
        """Block exactly these (source, destination) pairs of one owner's containers. Raises NetworkError on failure."""
        if pairs == self.separated:
            return
        with self._rules_lock:
            self._rule_loader.run(rules.separation_changed(self._context.table, self.separated, pairs))
            self.separated = pairs
        try:
            known_cluster.write_separation(self._directory, pairs)
        except OSError as error:
            log.warning("cannot save the separation of networks", why=str(error))

    def update_ingress(self, access: rules.IngressAccess) -> None:
        """Let containers connect to the ingress on exactly these nodes. Raises NetworkError or OSError."""
        with self._rules_lock:
            if access != self._ingress:
                self._rule_loader.run(rules.ingress_changed(self.table, access))
                self._ingress = access
                known_cluster.write_ingress(self._directory, access)

    def _redirect_udp(self, ports: Mapping[int, Set[Backend]]) -> None:
        """Make clients that were already sending to these newly published UDP ports reach the ports' backends."""
        try:
            forget_misdirected(ports)
        except OSError as error:
            log.warning("cannot reset UDP flows; existing clients may not reach a published port", why=str(error))

    def _enable_hairpins(self) -> None:
        for address in {address for route in self._addresses.values() for address in route.instances}:
            attachment = self._records.find_by_address(address)
            if attachment is not None:
                enable_hairpin(attachment.interfaces[0].host_end)

    # --- node properties

    @property
    def table(self) -> str:
        return self._context.table

    @property
    def routed(self) -> bool:
        """Whether containers on other nodes are reachable at their own addresses."""
        return self._context.routed

    @property
    def links(self) -> dict[str, tuple[str, ...]]:
        """The bridges, each with its addresses in CIDR notation."""
        return {bridge: range_.gateways for bridge, range_ in self._networks.values()}

    @property
    def gateways(self) -> list[str]:
        return [
            gateway
            for address_range in self._context.ranges
            for gateway in (address_range.gateway, address_range.gateway6)
            if gateway
        ]

    @property
    def local_pools(self) -> list[str]:
        """The subnets of this node's default network, which other nodes may route to."""
        return [str(subnet) for subnet in self._networks[DEFAULT_NETWORK][1] if subnet is not None]

    def set_dns_port(self, port: int) -> None:
        """Redirect the containers' DNS queries to this port on the gateway addresses.

        Raises NetworkError on failure.
        """
        if port != self._context.dns_port:
            with self._rules_lock:
                self._context = replace(self._context, dns_port=port)
            self.load_rules()

    def labels(self) -> dict[str, str]:
        """Return node labels for the network features that jobs can request."""
        features = ["hosts", "isolation", "local-ports", "mac", "mtu", "publish"]
        if self._networks[DEFAULT_NETWORK][1].network6:
            features.append("ipv6")
        if shutil.which("tc"):
            features.append("rates")
        if shutil.which("unshare") and shutil.which("nsenter"):
            features.append("shared")
        named = sorted(set(self._networks) - {DEFAULT_NETWORK})
        mtu = bridge_mtu(self._networks[DEFAULT_NETWORK][0])
        labels = {"network": ",".join(sorted(features)), "max.mtu": str(mtu)}
        if named:
            labels |= {"networks": ",".join(named)}
        return labels | ({"classes": ",".join(sorted(self._settings.classes))} if self._settings.classes else {})

    # --- internals

    def _kernel_supports(self, part: str) -> bool:
        try:
            self._rule_loader.run(rules.probe(self._context.table, part))
        except NetworkError:
            return False
        return True

    def _try_reload_rules(self) -> None:
        try:
            self.load_rules()
        except NetworkError as error:  # the container is gone anyway, and the next start retries
            log.error("cannot remove stale firewall rules", why=str(error))

    def load_rules(self) -> None:
        """Reload all rules atomically. Raises NetworkError on failure."""
        with self._rules_lock:
            containers = [*self._records.attachments.values()]
            self.load_count += 1
            services = self._routes, self._addresses
            text = rules.all_rules(self._context, containers, self.book.entries(), *services)
            text += f"\n{rules.ingress_changed(self.table, self._ingress)}"
            self._rule_loader.run(f"{text}\n{rules.separation_changed(self.table, frozenset(), self.separated)}")
            self.book.take_changes()
            self._needs_reload = False
            if self.packet_queue is not None:
                self._add_queue_rule(self.packet_queue)
        self._redirect_udp(udp_backends(services[0]) | _udp_ports(containers))

    def _attach(
        self, allocation: Allocation, requested: Networking, owner_mark: int, *, add_rules: bool = True
    ) -> Attachment:
        name = str(allocation.id)
        ports: tuple[PublishedPort, ...] = ()
        try:
            interfaces = tuple(
                self._interface(name, network, index, requested.mac if index == 0 else "", _link_owner(allocation))
                for index, network in enumerate((DEFAULT_NETWORK, *requested.networks))
            )
            if any(port.host_port for port in requested.publish):
                busy = listening_ports()
            else:
                busy = frozenset[PortKey]()
            for published in (*requested.publish, *self._service_ports(allocation)):
                port = self._ports.allocate(published.protocol.value, published.host_port, busy, self._routes)
                ports += (PublishedPort(published.protocol.value, port, published.port),)
            attachment = Attachment(
                name=name,
                owner=allocation.owner,
                owner_mark=owner_mark,
                interfaces=interfaces,
                ports=ports,
                open=requested.open,
                rate_out=requested.rate_out,
                traffic_class=self._class(requested),
                gang_size=allocation.spec.gang.size if allocation.spec.gang is not None else 0,
                members=(name,) if allocation.spec.network == SHARED else (),
                gang_nodes=allocation.gang_nodes,
                internal=requested.internal,
            )
            self._records.put(attachment)
            self._enter_in_book(attachment, is_service=allocation.spec.service is not None)
            self._gang_nodes.update(allocation.gang_nodes)
            if add_rules:
                self._add_rules(attachment)
        except (NetworkError, OSError):
            self._ports.release(port.key for port in ports)
            self._forget(name)
            raise
        return attachment

    def _enter_in_book(self, attachment: Attachment, *, is_service: bool = False) -> None:
        """Add or update an attachment's tasks. A service's instance counts as long-running from its start."""
        ids = map(AllocationId.parse, attachment.containers)
        tasks = tuple(TaskAddresses(attachment.owner, id_.job, id_.index, attachment.addresses) for id_ in ids)
        self.book.attach(attachment.name, attachment.owner_mark, tasks, -inf if is_service else time.monotonic())

    def _remove_members(self, attachment: Attachment, names: set[str]) -> None:
        remaining = _without(attachment, names)
        self._records.shrink(remaining)
        self._enter_in_book(remaining)

    def _add_rules(self, *attachments: Attachment) -> None:
        self.commit_peers([])
        try:
            self._rule_loader.run(rules.add_attachments(self.table, attachments))
        except NetworkError as error:
            log.warning(
                "cannot add a container's firewall rules, reloading all rules",
                container=attachments[0].name,
                why=str(error),
            )
            self.load_rules()
        else:
            self._redirect_udp(_udp_ports(attachments))

    def _service_ports(self, allocation: Allocation) -> tuple[Publish, ...]:
        """Return the ports to publish for a service instance whose address is not routable from other nodes."""
        member = allocation.spec.service
        if member is None or self._settings.routed:
            return ()
        return tuple(dict.fromkeys(replace_fields(port, host_port=0) for port in member.publish if not port.loopback))

    def _class(self, requested: Networking) -> str:
        if requested.traffic_class and requested.traffic_class not in self._settings.classes:
            raise NetworkError(f"This node has no traffic class {requested.traffic_class!r}.")
        return self._settings.classes.get(requested.traffic_class, "")

    def _interface(self, name: str, network: str, index: int, mac: str, link_owner: str) -> Interface:
        if network not in self._pools:
            raise NetworkError(f"This node has no network {network!r}.")
        pool = self._pools[network]
        end = host_end(f"{self._settings.cgroup_root}/{link_owner}", index)
        address = pool.allocate(name, time.time())
        # The next container with this address gets the same MAC address, so its neighbours' caches stay valid.
        mac = mac or mac_address(f"{address}/{network}")
        others = (
            attachment for attachment in self._records.attachments.values() if attachment.name not in self._exited
        )
        used = [interface.mac for other in others for interface in other.interfaces]
        if mac in used:
            raise NetworkError(f"The MAC address {mac} is already in use on this node.")
        return Interface(network, end, address, pool.range.address6(address), mac)

    def _forget(self, name: str) -> None:
        for pool in self._pools.values():
            pool.release(name, time.time())
        attachment = self._records.attachments.get(name)
        if attachment is not None:
            self._ports.release(port.key for port in attachment.ports)
        self._records.drop(name)
        self.book.detach(name)
        self._exited.discard(name)

    def _spec(self, allocation: Allocation, attachment: Attachment) -> NetworkSpec:
        requested = allocation.spec.networking
        first, *others = (self._interface_spec(interface, requested) for interface in attachment.interfaces)
        range_ = self._networks[DEFAULT_NETWORK][1]
        return replace(
            first,
            gateway=range_.gateway,
            gateway6=range_.gateway6 or None,
            rate_in=requested.rate_in,
            nameserver=range_.gateway if self.names else None,
            search=search_domains((f"job-{allocation.id.job}.{DOMAIN}", DOMAIN)) if self.names else None,
            more=tuple(others),
            group=_group(attachment.name) if attachment.members else "",
        )

    def _interface_spec(self, interface: Interface, requested: Networking) -> NetworkSpec:
        bridge, range_ = self._networks[interface.network]
        if range_.network6 and interface.address6:
            six = f"{interface.address6}/{range_.network6.prefixlen}"
        else:
            six = None
        mtu = min(requested.mtu, bridge_mtu(bridge)) if requested.mtu else bridge_mtu(bridge)
        return NetworkSpec(
            bridge=bridge,
            address=f"{interface.address}/{range_.network.prefixlen}",
            mac=interface.mac,
            mtu=max(MTU_MIN, mtu),
            address6=six,
        )


def _udp_ports(attachments: Iterable[Attachment]) -> dict[int, set[Backend]]:
    """Return the backends of the UDP ports that these containers publish."""
    return {
        port.host_port: {(address, port.port) for address in attachment.addresses}
        for attachment in attachments
        for port in attachment.ports
        if port.protocol == "udp"
    }


def _group(name: str) -> str:
    """Return the name for a shared network's records. It cannot collide with a container's name."""
    return f"{name}.net"


def _link_owner(allocation: Allocation) -> str:
    if allocation.spec.network == SHARED:
        return _group(str(allocation.id))
    return str(allocation.id)


def _without(attachment: Attachment, removed: set[str]) -> Attachment:
    living = tuple(name for name in attachment.members if name not in removed)
    return msgspec.structs.replace(attachment, members=living, left=(*attachment.left, *sorted(removed)))


def _addresses_in(network: str, attachments: Iterable[Attachment]) -> dict[str, str]:
    return {
        attachment.name: one.address
        for attachment in attachments
        for one in attachment.interfaces
        if one.network == network
    }


def _within(range_: AddressRange, quarantined: Mapping[str, float]) -> dict[str, float]:
    first = range_.network[0]
    last = range_.network[-1]
    return {address: until_s for address, until_s in quarantined.items() if first <= type(first)(address) <= last}


def _merge_overlapping(pools: Iterable[str]) -> frozenset[str]:
    """Merge overlapping pools.

    The kernel would otherwise reject the whole set, which would block all cluster updates.
    """
    networks = [ip_network(pool) for pool in pools]
    four = collapse_addresses(network for network in networks if isinstance(network, IPv4Network))
    six = collapse_addresses(network for network in networks if isinstance(network, IPv6Network))
    return frozenset(map(str, (*four, *six)))


def _by_version(texts: frozenset[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    six = {text for text in texts if ":" in text}
    return tuple(sorted(texts - six)), tuple(sorted(six))
