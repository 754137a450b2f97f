"""Assign addresses and ports to this node's containers, and keep the kernel's rules in sync with them.

The order of steps makes crashes safe. A container's record is written before its rules, and its rules are loaded before
it starts. Teardown runs in the reverse order. After an agent restarts, it rebuilds all rules from the records of the
containers that should exist, so no stale rule survives.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import replace
from ipaddress import ip_network
from math import inf
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace as replace_fields

from cluster.address_book import AddressBook, TaskAddresses
from cluster.backend_fences import Target
from node.base import logs
from node.network import known_cluster, rules
from node.network.bridges import NetworkError, has_ipv6, mac_address
from node.network.firewall import Firewall
from node.network.interface import NetworkSpec, host_end
from node.network.listening_ports import listening_ports
from node.network.local_networks import DEFAULT_NETWORK, LocalNetworks, NetworkSettings, link_owner_of
from node.network.nftables import Nftables
from node.network.packet_queue import PacketQueue
from node.network.pools import QUARANTINE_S, AddressPool, AddressRange, PortKey, PortPool
from node.network.records import Attachment, AttachmentRecords, Interface, PublishedPort
from node.network.saved_peers import SavedPeers
from node.network.separation_rules import Members, scope_of
from node.network.services.saved_fences import SavedFences, port_purpose
from node.network.services.service_addresses import AddressRoutes, ServiceAddresses
from node.network.services.service_ports import Backend, Routes
from scheduler.model.gang_members import first_ranks, gang_element
from scheduler.model.job import JobSpec
from scheduler.model.service import service_key
from scheduler.model.spec.networking import HOST_NETWORK, SHARED, Networking, Publish
from scheduler.model.task import NO_ENDPOINT, Allocation, AllocationId, Endpoint

ADDRESS_POLL_S = 0.5
PORT_BLOCK = 100
"""The position in the range of picked ports is stored once for this many ports, rounded up."""
SAVED_STATE_TTL_S = 60.0
"""How long after startup the agent also uses the saved cluster state, while gossip converges."""

log = logs.get("network")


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


class ContainerNetwork:
    """The network of one node's containers. The methods block for at most a few milliseconds."""

    def __init__(self, settings: NetworkSettings, directory: Path, rule_loader: Nftables) -> None:
        """Load the records without changing the kernel.

        `make_links` creates the links and `recover` loads the rules.
        """
        self._settings = settings
        self.directory = directory
        self._local = LocalNetworks(settings)
        self._records = AttachmentRecords(directory)
        attachments = self._records.attachments.values()
        quarantined = self._records.quarantined()
        self._pools = {
            name: AddressPool(range_, _addresses_in(name, attachments), _within(range_, quarantined))
            for name, (_, range_) in settings.networks.items()
        }
        keys = [port.key for attachment in attachments for port in attachment.ports]
        self.fences = SavedFences(directory, self._records.attachments)
        self._ports = PortPool(settings.published, settings.dynamic_ports, keys, self.fences.state.next_port)
        self._exited: set[str] = set()
        self._service_instances: set[str] = set()
        self._saved_peers = SavedPeers(directory / "peers")
        peers = self._saved_peers.load()
        self.book = AddressBook(tuple(self.local_pools), time.time_ns(), peers, self.fences.stale_addresses)
        self.book.set_uids(known_cluster.read_uids(directory))
        for attachment in attachments:
            self._enter_in_book(attachment)
        self.book.update_misrouted(peers)
        self._gang_nodes: set[str] = set()
        self.firewall = Firewall(
            settings,
            directory,
            rule_loader,
            self._records,
            self.book,
            has_fences=settings.routed and self._saved_peers.exists(),
            saved_state_ttl_s=SAVED_STATE_TTL_S,
        )
        self.service_addresses = ServiceAddresses(ip_network(settings.services))
        self.checks_accounts = settings.checks_accounts
        self.names = settings.names
        """Whether a DNS resolver listens on the bridges."""
        self.last_missing_s = -inf
        """The monotonic time at which part of the network was last found missing."""
        self._subscribers: list[Callable[[], None]] = []
        self.before_start: Callable[[Allocation], None] = lambda _allocation: None
        """Called with one of a job's newly attached containers. If it raises NetworkError, they do not start."""
        self.on_unknown_owner: Callable[[], None] = lambda: None
        """Called when the address book has `unknown_owners`."""

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the attached containers change."""
        self._subscribers.append(callback)

    def _notify_subscribers(self) -> None:
        for callback in self._subscribers:
            callback()
        self._report_unknown_owners()

    def _report_unknown_owners(self) -> None:
        if self.book.unknown_owners:
            self.on_unknown_owner()

    def make_links(self) -> None:
        """Create missing bridges and addresses, and enable forwarding.

        Raises NetworkError on failure, or if the host uses a bridge or pool for something else.
        """
        self._local.make_links()

    def restore_links(self) -> None:
        """Run `make_links` and reattach the running containers to their bridges. Raises NetworkError on failure."""
        self.make_links()
        for attachment in [*self._records.attachments.values()]:
            self._local.join_bridges(attachment)
        self.firewall.enable_hairpins()

    # --- containers

    def recover(self, wanted: Iterable[str]) -> None:
        """Drop the records of containers that are not in `wanted`, and load the rules for the others.

        Raises NetworkError on failure.
        """
        self.firewall.probe_kernel()
        wanted_names = set(wanted)
        recorded = self._records.attachments.copy()
        for attachment in recorded.values():
            remaining = tuple(name for name in attachment.containers if name in wanted_names)
            if not remaining:
                self._forget(attachment.name)
            elif remaining != attachment.containers:
                self._remove_members(attachment, set(attachment.containers) - wanted_names)
        if not self.firewall.load_count or self._records.attachments != recorded:  # A reload can lose a packet.
            self.firewall.load_rules()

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

    async def save_backends(self, allocation: Allocation) -> None:
        """Make the record of an attached container's address and ports durable, if other nodes will route to them.

        Call this before the container starts. Raises OSError.
        """
        if allocation.spec.service is not None or allocation.spec.networking.publish:
            await self.fences.save()

    def attach_all(self, allocations: Sequence[Allocation], owner_mark: int) -> list[NetworkSpec]:
        """Set up the networks of one or more new containers of a job with one change of the rules.

        The containers must neither publish ports nor share a network. The caller must detach them even if this method
        raises NetworkError or OSError.
        """
        attachments = [
            self._attach(allocation, allocation.spec.networking, owner_mark, add_rules=False)
            for allocation in allocations
        ]
        self.firewall.add_rules(*attachments)
        self._notify_subscribers()
        self.before_start(allocations[0])
        template = self._spec(allocations[0], attachments[0])
        return [template.with_addresses(attachment.interfaces) for attachment in attachments]

    def detach_all(self, names: Iterable[str]) -> None:
        """Undo `attach_all` for these containers with one change of the rules. Unknown names are ignored."""
        attachments = list(filter(None, map(self._records.attachments.get, names)))
        for attachment in attachments:
            self._forget(attachment.name)
        if attachments:
            self.firewall.remove_rules(attachments[0].name, rules.remove_attachments(self.firewall.table, attachments))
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
        self.fences.release(name)
        self._records.shrink(msgspec.structs.replace(attachment, ports=()))
        self._ports.release(port.key for port in attachment.ports)
        self.firewall.remove_rules(name, rules.unpublish_ports(self.firewall.table, attachment))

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
        self.firewall.remove_rules(name, rules.remove_attachments(self.firewall.table, [attachment]))
        self._notify_subscribers()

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

    # --- the cluster

    def commit_peers(self, nodes: Iterable[str]) -> None:
        """Apply the address book's changes to the firewall, and store these peers. Raises NetworkError or OSError."""
        self._report_unknown_owners()
        for node in nodes:
            self._saved_peers.store(node, self.book.peers.get(node))
        self.firewall.apply_book_changes()

    def blocking_peer(self, source: str, destination: str) -> str | None:
        """Return the peer with which an exchange could allow a held packet."""
        local = self.owner_at(source) or self.owner_at(destination)
        is_separated = local is not None and self.firewall.listed.refuses(local.owner, source, destination)
        return self.book.blocking_peer(source, destination, is_separated=is_separated)

    def update_fences(self, nodes: Iterable[str]) -> None:
        """Apply these hosts' confirmations to the firewall. Raises NetworkError on failure."""
        self.book.update_misrouted(nodes)
        self.firewall.apply_book_changes()

    def backend_ports(self) -> set[PortKey]:
        """Return the host ports that are reserved for the current and former instances of services."""
        held = (target for purposes in self.fences.state.held.values() for target in purposes)
        return {target for target in held if not isinstance(target, str)}.union(self.fences.reserved_ports())

    def open_packet_queue(self) -> PacketQueue:
        """Open the packet queue and enforce fences from now on. Raises NetworkError if the kernel has no queue."""
        try:
            queue = PacketQueue()
            self.firewall.enable_fences(queue)
        except (OSError, NetworkError) as error:
            raise NetworkError(
                f"Cannot isolate users across nodes, because the kernel cannot queue packets ({error}). Install the "
                'kernel modules nfnetlink_queue and nft_queue, or set network.mode = "nat" on all nodes.'
            ) from error
        return queue

    def check_accounts(self) -> None:
        """Filter the connections of the host's accounts from now on. Raises NetworkError, and can be repeated."""
        self.firewall.check_accounts()
        self.checks_accounts = True

    def take_gang_nodes(self) -> list[str]:
        """Return the nodes of the gangs that have attached a container since the last call."""
        nodes = sorted(self._gang_nodes)
        self._gang_nodes.clear()
        return nodes

    def update_services(self, routes: Routes, addresses: AddressRoutes, standby: Set[Backend] = frozenset()) -> None:
        self.firewall.update_services(routes, addresses, standby)

    @property
    def has_draining_backends(self) -> bool:
        return bool(self.firewall.draining)

    def update_separation(self, members: Members, *, save_as_pairs: bool) -> None:
        self.firewall.update_separation(members, save_as_pairs=save_as_pairs)

    # --- node properties

    @property
    def separated(self) -> Members:
        return self.firewall.separation.members

    @property
    def routed(self) -> bool:
        """Whether containers on other nodes are reachable at their own addresses."""
        return self._settings.routed

    @property
    def links(self) -> dict[str, tuple[str, ...]]:
        """The bridges, each with its addresses in CIDR notation."""
        return {bridge: range_.gateways for bridge, range_ in self._settings.networks.values()}

    @property
    def gateways(self) -> list[str]:
        return [
            gateway
            for _, address_range in self._settings.networks.values()
            for gateway in (address_range.gateway, address_range.gateway6)
            if gateway
        ]

    @property
    def local_pools(self) -> list[str]:
        """The subnets of this node's default network, which other nodes may route to."""
        _, default_range = self._settings.networks[DEFAULT_NETWORK]
        return [str(subnet) for subnet in default_range if subnet is not None]

    def labels(self) -> dict[str, str]:
        return self._local.labels()

    # --- internals

    def _attach(
        self, allocation: Allocation, requested: Networking, owner_mark: int, *, add_rules: bool = True
    ) -> Attachment:
        name = str(allocation.id)
        gang = allocation.spec.gang
        ports: tuple[PublishedPort, ...] = ()
        try:
            interfaces = []
            for index, network in enumerate((DEFAULT_NETWORK, *requested.networks)):
                mac = requested.mac if index == 0 else ""
                interfaces.append(self._interface(name, network, index, mac, link_owner_of(allocation)))
            if any(port.host_port for port in requested.publish):
                busy_ports = listening_ports()
            else:
                busy_ports = frozenset[PortKey]()
            member = allocation.spec.service
            service = service_key(allocation.owner, member.name) if member is not None else ""
            for published in (*requested.publish, *self._service_ports(allocation)):
                if not published.loopback:  # Release 0.10 accepted such a port for a job.
                    ports += (self._allocate_port(published, busy_ports, service),)
            attachment = Attachment(
                name=name,
                owner=allocation.owner,
                owner_mark=owner_mark,
                interfaces=tuple(interfaces),
                ports=ports,
                open=requested.open,
                rate_out=requested.rate_out,
                traffic_class=self._traffic_class(requested),
                gang_size=gang.size if gang is not None else 0,
                members=(name,) if allocation.spec.network == SHARED else (),
                gang_nodes=allocation.gang_nodes,
                gang_first_ranks=first_ranks(allocation),
                gang_element=gang_element(allocation),
                internal=requested.internal,
                scope=scope_of(allocation.spec),
            )
            self._records.put(attachment)
            is_fenced = not self.fences.state.fences.keys().isdisjoint(attachment.addresses)
            self._enter_in_book(attachment, is_service=bool(service))
            if service:
                self.mark_service(attachment, service)
            if is_fenced:
                self.book.update_misrouted(self.book.peers)
            self._gang_nodes.update(allocation.gang_nodes)
            if add_rules:
                self.firewall.add_rules(attachment)
        except NetworkError, OSError:
            self._ports.release(port.key for port in ports)
            self._forget(name)
            raise
        return attachment

    def _allocate_port(self, published: Publish, busy_ports: Iterable[PortKey], service: str) -> PublishedPort:
        protocol = published.protocol.value
        fenced = self.fences.reserved_ports()
        purpose = port_purpose(service, published.port)
        position = self._ports.position
        port = self._ports.allocate(protocol, published.host_port, busy_ports, self.firewall.routes, fenced, purpose)
        if self._ports.position != position:
            # Gateways and other clients may still use the ports that were picked before a reboot.
            self.fences.state.next_port = (self._ports.position // PORT_BLOCK + 1) * PORT_BLOCK
        return PublishedPort(protocol, port, published.port)

    def _enter_in_book(self, attachment: Attachment, *, is_service: bool = False) -> None:
        """Add or update an attachment's tasks. A service's instance counts as long-running from its start."""
        ids = map(AllocationId.parse, attachment.containers)
        tasks = tuple(TaskAddresses(attachment.owner, id_.job, id_.index, attachment.addresses) for id_ in ids)
        started_s = -inf if is_service else time.monotonic()
        self.book.attach(
            attachment.name, attachment.owner_mark, tasks, started_s, is_open=attachment.open, scope=attachment.scope
        )

    def restore_scope(self, attachment: Attachment, spec: JobSpec) -> None:
        """Add the scope to a record of release 0.10. Call this before `mark_service` and before any exchange."""
        if attachment.scope != (scope := scope_of(spec)):
            attachment = replace_fields(attachment, scope=scope)
            self._records.shrink(attachment)
            self._enter_in_book(attachment)

    def mark_service(self, attachment: Attachment, service: str) -> None:
        """Record that other nodes route the service with this key to a container.

        The owner's future tasks on those nodes can then connect to it without this agent's help.
        """
        purposes: dict[Target, str] = {port.key: port_purpose(service, port.port) for port in attachment.ports}
        if self._settings.routed:
            purposes.update(dict.fromkeys(attachment.addresses, service))
        self.fences.hold(attachment.name, purposes)
        self._service_instances.add(attachment.name)
        self.book.mark_service(attachment.name)

    def _remove_members(self, attachment: Attachment, names: set[str]) -> None:
        remaining = _without(attachment, names)
        self._records.shrink(remaining)
        self._enter_in_book(remaining)

    def _service_ports(self, allocation: Allocation) -> tuple[Publish, ...]:
        """Return the ports to publish for a service instance whose address is not routable from other nodes."""
        member = allocation.spec.service
        if member is None or self._settings.routed:
            return ()
        return tuple(dict.fromkeys(replace_fields(port, host_port=0) for port in member.publish))

    def _traffic_class(self, requested: Networking) -> str:
        if requested.traffic_class and requested.traffic_class not in self._settings.classes:
            raise NetworkError(f"This node has no traffic class {requested.traffic_class!r}.")
        return self._settings.classes.get(requested.traffic_class, "")

    def _interface(self, name: str, network: str, index: int, mac: str, link_owner: str) -> Interface:
        if network not in self._pools:
            raise NetworkError(f"This node has no network {network!r}.")
        pool = self._pools[network]
        host_interface = host_end(f"{self._settings.cgroup_root}/{link_owner}", index)
        address = pool.allocate(name, time.time(), self.firewall.routed_addresses)
        # The next container with this address gets the same MAC address, so its neighbours' caches stay valid.
        mac = mac or mac_address(f"{address}/{network}")
        active_attachments = (
            attachment for attachment in self._records.attachments.values() if attachment.name not in self._exited
        )
        used_macs = [interface.mac for attachment in active_attachments for interface in attachment.interfaces]
        if mac in used_macs:
            raise NetworkError(f"The MAC address {mac} is already in use on this node.")
        return Interface(network, host_interface, address, pool.range.address6(address), mac)

    def _retire_service(self, name: str) -> None:
        self._service_instances.remove(name)
        try:
            self.commit_peers(self.book.retire_service(name))
        except (NetworkError, OSError) as error:
            log.warning("cannot save a stopped instance's address for the next agent", container=name, why=str(error))

    def _forget(self, name: str) -> None:
        if name in self._service_instances:
            self._retire_service(name)
        self.fences.release(name)
        for pool in self._pools.values():
            pool.release(name, time.time())
        attachment = self._records.attachments.get(name)
        if attachment is not None:
            self._ports.release(port.key for port in attachment.ports)
        self._records.drop(name)
        self.book.detach(name)
        self._exited.discard(name)

    def _spec(self, allocation: Allocation, attachment: Attachment) -> NetworkSpec:
        return self._local.spec(allocation, attachment, has_dns=self.names)


def _without(attachment: Attachment, removed: set[str]) -> Attachment:
    remaining = tuple(name for name in attachment.members if name not in removed)
    return msgspec.structs.replace(attachment, members=remaining, left=(*attachment.left, *sorted(removed)))


def _addresses_in(network: str, attachments: Iterable[Attachment]) -> dict[str, str]:
    return {
        attachment.name: interface.address
        for attachment in attachments
        for interface in attachment.interfaces
        if interface.network == network
    }


def _within(range_: AddressRange, quarantined: Mapping[str, float]) -> dict[str, float]:
    first = range_.network[0]
    last = range_.network[-1]
    return {address: until_s for address, until_s in quarantined.items() if first <= type(first)(address) <= last}
