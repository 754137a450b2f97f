"""Keep the kernel's nftables rules in sync with this node's containers and with the cluster."""

import hashlib
import re
import struct
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from pathlib import Path

from cluster.address_book import AddressBook
from node.base import logs
from node.network import known_cluster, remote_rules, rules
from node.network.bridges import NetworkError, enable_hairpin
from node.network.conntrack import forget_misdirected
from node.network.known_cluster import KnownCluster
from node.network.local_networks import NetworkSettings
from node.network.netlink import DUMP, NETFILTER, attributes, query_netlink
from node.network.nftables import Nftables, Script, can_extend_tables
from node.network.packet_queue import PacketQueue
from node.network.records import Attachment, AttachmentRecords
from node.network.separation_rules import LISTED, Members, SeparationSets, from_scopes
from node.network.services.service_addresses import AddressRoutes
from node.network.services.service_ports import SYN_TIMEOUTS, Backend, Routes, udp_backends
from node.network.services.udp_flows import move_flows
from node.network.set_elements import FAMILY_NUMBERS, ElementChange

log = logs.get("network")

_QUERIES = {"set": (10 << 8 | 10, 2), "chain": (10 << 8 | 4, 3), "limit": (10 << 8 | 19, 2)}
"""For each kind of object, the message that lists it and the attribute with its name (linux/netfilter/nf_tables.h)."""
_TABLE_ATTRIBUTE = 1
_ANONYMOUS_PREFIX = "__"


class Firewall:
    """This node's nftables table, and the state from which its rules are generated."""

    def __init__(
        self,
        settings: NetworkSettings,
        directory: Path,
        rule_loader: Nftables,
        records: AttachmentRecords,
        book: AddressBook,
        *,
        has_fences: bool,
        saved_state_ttl_s: float,
    ) -> None:
        """Load the saved state without changing the kernel."""
        networks = settings.networks
        self._directory = directory
        self._records = records
        self._book = book
        self._rule_loader = rule_loader
        # Cluster updates arrive on another thread, possibly while all rules are being reloaded.
        self._rules_lock = threading.Lock()
        self._needs_reload = False
        self.packet_queue: PacketQueue | None = None
        self.separation = SeparationSets(known_cluster.read_separation(directory))
        self.listed = SeparationSets({})
        """The separation of the tasks in the address book. It is empty unless packets are routed between nodes."""
        self.draining = known_cluster.read_draining(directory)
        """The backends that have established UDP flows, but receive no new ones."""
        self._ingress = known_cluster.read_ingress(directory)
        self._blocked_ports = settings.blocked_ports
        self._proxy_uids = settings.proxy_uids
        self._saved_cluster, self.routes, self._addresses = known_cluster.read(directory)
        self.routed_addresses = _routed_addresses(self.routes, self._addresses)
        self._saved_until_s = time.monotonic() + saved_state_ttl_s
        self._context = rules.RuleContext(
            table=f"fofoca_{hashlib.sha256(str(directory).encode()).hexdigest()[:10]}",
            bridges=tuple(bridge for bridge, _ in networks.values()),
            ranges=tuple(range_ for _, range_ in networks.values()),
            published=settings.published,
            routed=settings.routed,
            blocked_ports=settings.blocked_ports,
            internal_port=settings.internal_port,
            services=settings.services,
            has_fences=has_fences,
            checks_accounts=settings.checks_accounts,
        )
        self._context = self._context_for(self._saved_cluster)
        self.load_count = 0
        """The number of times that the full rule set has been loaded."""

    @property
    def table(self) -> str:
        return self._context.table

    def probe_kernel(self) -> None:
        """Detect the optional rules that the kernel supports."""
        with self._rules_lock:
            has_syn_timeout = self._kernel_supports(SYN_TIMEOUTS)
            has_early_reject = self._kernel_supports(rules.EARLY_REFUSAL)
            self._context = replace(self._context, has_syn_timeout=has_syn_timeout, has_early_reject=has_early_reject)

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
            routes = self.routes
            text = rules.all_rules(self._context, containers, self._book.entries(), routes, self._addresses)
            text += f"\n{rules.ingress_changed(self.table, self._ingress, self._proxy_uids)}"
            self._needs_reload = True  # If the kernel refuses the rules, it does not have the new `listed`.
            self.listed = SeparationSets({})
            text += f"\n{self._update_listed()}"
            self._replace_tables(f"{text}\n{self.separation.change_from(SeparationSets({}), self.table)}")
            self._book.take_changes()
            self._needs_reload = False
            if self.packet_queue is not None:
                self._add_queue_rule(self.packet_queue)
        self._redirect_udp(udp_backends(routes) | _udp_ports(containers))

    def _replace_tables(self, definitions: str) -> None:
        try:
            if emptying := emptying_script(self.table, definitions):
                self._rule_loader.run(f"{emptying}\n{definitions}")
                return
        except (NetworkError, OSError) as error:  # Another release may have defined an object differently.
            log.info("cannot reuse the firewall's tables, recreating them", why=str(error))
        self._rule_loader.run(f"{rules.remove_all(self.table)}\n{definitions}")

    def remove_table(self) -> None:
        """Remove all rules, when the node is shut down permanently."""
        self._rule_loader.run(rules.remove_all(self._context.table))

    # --- containers

    def add_rules(self, *attachments: Attachment) -> None:
        self.apply_book_changes()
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

    def remove_rules(self, name: str, script: Script) -> None:
        try:
            self._rule_loader.run(script)
        except NetworkError as error:
            log.warning(
                "cannot remove a container's firewall rules, reloading all rules", container=name, why=str(error)
            )
            self._try_reload_rules()

    def set_dns_port(self, port: int) -> None:
        """Redirect the containers' DNS queries to this port on the gateway addresses.

        Raises NetworkError on failure.
        """
        if port != self._context.dns_port:
            with self._rules_lock:
                self._context = replace(self._context, dns_port=port)
            self.load_rules()

    # --- the cluster

    def update_cluster(self, pools: Iterable[str], hosts: Iterable[str]) -> None:
        """Update the pools and addresses of all nodes, including this one. Raises NetworkError on failure."""
        cluster = KnownCluster(frozenset(pools), frozenset(hosts))
        if time.monotonic() < self._saved_until_s:
            cluster = KnownCluster(cluster.pools | self._saved_cluster.pools, cluster.hosts | self._saved_cluster.hosts)
        with self._rules_lock:
            context = self._context_for(cluster)
            if context != self._context:
                self._rule_loader.run(rules.cluster_changed(context))
                self._context = context
                self._save_cluster(cluster)

    def _context_for(self, cluster: KnownCluster) -> rules.RuleContext:
        local_pools = {str(subnet) for range_ in self._context.ranges for subnet in range_ if subnet is not None}
        pools4, pools6 = _by_version(_merge_overlapping(cluster.pools | local_pools))
        hosts4, hosts6 = _by_version(cluster.hosts)
        return replace(self._context, pools4=pools4, pools6=pools6, hosts4=hosts4, hosts6=hosts6)

    def _save_cluster(self, cluster: KnownCluster) -> None:
        try:
            known_cluster.write(self._directory, cluster)
        except OSError as error:
            log.warning("cannot save the cluster's network state", why=str(error))

    def apply_book_changes(self) -> None:
        """Update the rules for other nodes' containers. Raises NetworkError on failure."""
        removed, added = self._book.take_changes()
        script = remote_rules.entries_changed(self.table, removed, added)
        listed = self._update_listed() if self._book.has_scope_changes else ElementChange(self.table)
        if removed or added or listed.deleted or listed.added:
            try:
                self._rule_loader.run(_in_one_transaction(script, listed))
            except NetworkError as error:
                log.warning("cannot update the rules for other nodes' containers, reloading all rules", why=str(error))
                self._needs_reload = True
        if self._needs_reload:
            self.load_rules()

    def _update_listed(self) -> ElementChange:
        previous = self.listed
        self.listed = SeparationSets(from_scopes(self._book.take_scopes()) if self._context.routed else {}, previous)
        return self.listed.change_from(previous, self.table, LISTED)

    def enable_fences(self, queue: PacketQueue) -> None:
        """Enforce fences with this packet queue. Raises NetworkError on failure."""
        self.packet_queue = queue
        with self._rules_lock:
            if self._context.has_fences and self.load_count:
                self._add_queue_rule(queue)
                return
            self._context = replace(self._context, has_fences=True)
        self.load_rules()

    def check_accounts(self) -> None:
        with self._rules_lock:
            self._context = replace(self._context, checks_accounts=True)
        self.load_rules()

    def block_gateway_port(self, port: int | None) -> None:
        """Close a port to containers, instead of the previous call's. Raises NetworkError, and can be repeated."""
        ports = self._blocked_ports if port is None or port in self._blocked_ports else (*self._blocked_ports, port)
        with self._rules_lock:
            is_loaded = ports == self._context.blocked_ports and not self._needs_reload
            self._context = replace(self._context, blocked_ports=ports)
        if not is_loaded:
            self.load_rules()

    def _add_queue_rule(self, queue: PacketQueue) -> None:
        try:
            self._rule_loader.run(remote_rules.queue_rule(self.table, queue.number))
        except NetworkError as refusal:
            try:
                queue.add_xtables_rule(self.table, remote_rules.QUEUE_CHAIN)
            except OSError as error:
                raise refusal from error

    def update_services(self, routes: Routes, addresses: AddressRoutes, standby: Set[Backend]) -> None:
        """Route the services' published ports and virtual addresses to their instances.

        The `standby` backends keep their UDP flows while they respond, so repeat the call while any is `draining`.
        Raises NetworkError on failure.
        """
        before = (self.routes, self._addresses)
        after = (routes, addresses)
        if after == before and not self.draining:
            return
        if after != before:
            old_udp = udp_backends(self.routes)
            with self._rules_lock:
                self._rule_loader.run(rules.services_changed(self._context, before, after))
                self.routes, self._addresses = after
                self.routed_addresses = _routed_addresses(*after)
            self.enable_hairpins()
            new_udp = udp_backends(routes)
            self._redirect_udp({port: backends for port, backends in new_udp.items() if port not in old_udp})
        try:
            draining = move_flows(_flow_backends(*before) | self.draining, _flow_backends(*after), standby)
            if draining != self.draining:
                self.draining = draining
                known_cluster.write_draining(self._directory, draining)
            if after != before:
                known_cluster.write_services(self._directory, routes, addresses)
        except OSError as error:
            log.warning("cannot save service routes or delete stale UDP flows", why=str(error))

    def update_separation(self, members: Members, *, save_as_pairs: bool) -> None:
        """Separate exactly these addresses. Raises NetworkError on failure."""
        if members == self.separation.members:
            return
        with self._rules_lock:
            separation = SeparationSets(members, self.separation)
            self._rule_loader.run(separation.change_from(self.separation, self.table))
            self.separation = separation
        try:
            known_cluster.write_separation(self._directory, members, as_pairs=save_as_pairs)
        except OSError as error:
            log.warning("cannot save the separation of networks", why=str(error))

    def update_ingress(self, access: rules.IngressAccess) -> None:
        """Let containers connect to the ingress on exactly these nodes. Raises NetworkError or OSError."""
        with self._rules_lock:
            if access != self._ingress:
                self._rule_loader.run(rules.ingress_changed(self.table, access, self._proxy_uids))
                self._ingress = access
                known_cluster.write_ingress(self._directory, access)

    def _redirect_udp(self, ports: Mapping[int, Set[Backend]]) -> None:
        """Make clients that were already sending to these newly published UDP ports reach the ports' backends."""
        try:
            forget_misdirected(ports)
        except OSError as error:
            log.warning("cannot reset UDP flows; existing clients may not reach a published port", why=str(error))

    def enable_hairpins(self) -> None:
        for address in {address for route in self._addresses.values() for address in route.instances}:
            attachment = self._records.find_by_address(address)
            if attachment is not None:
                enable_hairpin(attachment.interfaces[0].host_end)


def _in_one_transaction(script: Script, change: ElementChange) -> Script:
    if isinstance(script, str):
        return f"{script}\n{change}"
    return ElementChange(change.table, [*script.deleted, *change.deleted], [*script.added, *change.added])


def _routed_addresses(routes: Routes, addresses: AddressRoutes) -> set[str]:
    backends = [backend for route in routes.values() for backend in route.four]
    backends += (backend for route in addresses.values() for backend in route.backends)
    return {address for address, _ in backends}


def _flow_backends(routes: Routes, addresses: AddressRoutes) -> set[Backend]:
    """Return the backends that can receive a new UDP flow, through either a published port or a service address."""
    backends = {backend for route in addresses.values() for backend in route.backends}
    return backends.union(*udp_backends(routes).values())


def _udp_ports(attachments: Iterable[Attachment]) -> dict[int, set[Backend]]:
    """Return the backends of the UDP ports that these containers publish."""
    backends: dict[int, set[Backend]] = {}
    for attachment in attachments:
        for port in attachment.ports:
            if port.protocol == "udp":
                backends[port.host_port] = {(address, port.port) for address in attachment.addresses}
    return backends


def _merge_overlapping(pools: Iterable[str]) -> frozenset[str]:
    """Merge overlapping pools.

    The kernel would otherwise reject the whole set, which would block all cluster updates.
    """
    networks = [ip_network(pool) for pool in pools]
    ipv4_pools = collapse_addresses(network for network in networks if isinstance(network, IPv4Network))
    ipv6_pools = collapse_addresses(network for network in networks if isinstance(network, IPv6Network))
    return frozenset(map(str, (*ipv4_pools, *ipv6_pools)))


def _by_version(texts: frozenset[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    ipv6_texts = {text for text in texts if ":" in text}
    return tuple(sorted(texts - ipv6_texts)), tuple(sorted(ipv6_texts))


def emptying_script(table: str, definitions: str) -> str:
    """Return the script that must precede `definitions`, or "" if the table cannot be reused. Raises OSError.

    The kernel loses packets while it replaces a table, even within one transaction. That is far rarer if the chains and
    sets stay and only their contents change.
    """
    if not can_extend_tables():
        return ""
    defined_names = set(re.findall(r"[\w-]+", definitions))
    commands = []
    for family in FAMILY_NUMBERS:
        names = {kind: list(_object_names(family, table, kind)) for kind in _QUERIES}
        if not names["chain"]:
            return ""
        commands.append(f"flush table {family} {table}")
        for name in names["set"]:
            kind = "map" if f"map {name} {{" in definitions else "set"
            commands.append(f"flush {kind} {family} {table} {name}")
        for kind in _QUERIES:
            commands += [f"delete {kind} {family} {table} {name}" for name in names[kind] if name not in defined_names]
    return "\n".join(commands)


def _object_names(family: str, table: str, kind: str) -> Iterator[str]:
    message_type, name_attribute = _QUERIES[kind]
    header = struct.pack("=BBH", FAMILY_NUMBERS[family], 0, 0)  # struct nfgenmsg
    for response in query_netlink(NETFILTER, message_type, DUMP, header):
        fields = dict(attributes(response[len(header) :]))
        if fields[_TABLE_ATTRIBUTE].rstrip(b"\0") == table.encode():
            name = fields[name_attribute].rstrip(b"\0").decode()
            if not name.startswith(_ANONYMOUS_PREFIX):
                yield name
