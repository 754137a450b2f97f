"""Generate the nftables rules for a node's containers as text. `nftables.py` loads them.

There are two tables with the same name, because bridged and routed traffic use different hook families. No other rules
on the host are modified, and both tables are removed with the node's network.

- The `bridge` table filters traffic between containers on one bridge. A container may use only its own addresses, must
  stay within its rate limit, and can reach only its owner's containers and open containers.
- The `inet` table applies the same isolation between bridges and nodes. It also handles published ports, access to the
  host, and the traffic classes of outgoing packets. `host_rules.py` adds the connections of the host's accounts.

Starting or stopping a container changes only set elements, never rules. The cost of a packet or a container start is
therefore independent of the number of containers.

Containers with the same owner share a mark. The kernel looks up the mark of a packet's source and then checks whether
the pair (mark, destination) is allowed. The mark is cleared before the packet continues.
"""

import socket
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from cluster.address_book import Entry
from node.host.preflight.firewall import FORWARDED_MARK
from node.network import host_rules, remote_rules, separation_rules
from node.network.nftables import Script
from node.network.pools import AddressRange
from node.network.records import Attachment, Interface
from node.network.services.service_addresses import POOL, AddressRoutes, address_rules
from node.network.services.service_ports import SYN_TIMEOUTS, Routes, chains_changed, routes_changed
from node.network.set_elements import Element, ElementChange, Value

RATE_BURST_MIN_BYTES = 128 << 10
"""Must exceed the largest unsegmented packet on a bridge (64 KiB), or no traffic would pass."""


DNS_PORT = 53
INGRESS_PORTS = "{ 80, 443 }"
PUBLISHED = "0xf0f0ca00"
"""The mark of packets from a container to a published port of another container on the same bridge.

With br_netfilter these packets are bridged, and the bridge table cannot check their connection state. The mark cannot
collide with an owner's mark, because all user IDs are smaller.
"""
DNS_RATE_LIMIT = "limit rate over 1000/second burst 1000 packets"
"""Limits each owner's DNS queries, so that one owner cannot fill the shared queue."""
REFUSE = "iifname @bridges SERVICE_IP daddr SERVICE_POOL jump refuse"
"""Rejects connections to a service without instances.

This should happen before routing, since the host may have no route.
"""
EARLY_REFUSAL = "chain refuse { type filter hook prerouting priority 0; reject; }"
"""A probe for whether the kernel can reject packets before routing."""
ROUTED = """ip daddr @hosts4 accept
    ip6 daddr @hosts6 accept"""
"""Rules for routed mode, in which other nodes see containers' own addresses and can distinguish them from hosts."""


class IngressAccess(msgspec.Struct, frozen=True):
    """The addresses of the nodes that run the ingress, and whether this node is one of them."""

    addresses: frozenset[str] = frozenset()
    is_local: bool = False
    uid: int | None = None
    """The account of this node's Caddy, which may connect to all containers."""


@dataclass(frozen=True, slots=True)
class RuleContext:
    """The inputs to the rules other than the containers."""

    table: str
    bridges: tuple[str, ...]
    ranges: tuple[AddressRange, ...]
    published: range
    routed: bool = False
    blocked_ports: tuple[int, ...] = ()
    """Node ports that no container may reach."""
    internal_port: int = 0
    """A port on the gateway addresses that all containers may reach."""
    dns_port: int = DNS_PORT
    """The resolver's port on the gateway addresses. It differs from 53 if a host program uses that port."""
    has_syn_timeout: bool = False
    """Whether the kernel can expire unanswered connections early."""
    has_early_reject: bool = False
    """Whether the kernel can reject packets before routing."""
    has_fences: bool = False
    """Whether the chains of `remote_rules.py` apply."""
    checks_accounts: bool = False
    """Whether the chains of `host_rules.py` apply."""
    services: str = POOL
    """The subnet of the services' virtual addresses."""
    pools4: tuple[str, ...] = ()
    pools6: tuple[str, ...] = ()
    hosts4: tuple[str, ...] = ()
    """The IPv4 addresses of the cluster's nodes."""
    hosts6: tuple[str, ...] = ()


def all_rules(
    context: RuleContext,
    attachments: Sequence[Attachment],
    remotes: Collection[Entry],
    routes: Routes | None = None,
    addresses: AddressRoutes | None = None,
) -> str:
    contents = [
        add_attachments(context.table, attachments),
        remote_rules.entries_changed(context.table, (), remotes),
        services_changed(context, before=({}, {}), after=(routes or {}, addresses or {})),
    ]
    return "\n".join([_bridge(context), _inet(context), *map(str, contents)])


def probe(table: str, part: str) -> str:
    """Return a script with no effect that fails if the kernel does not support `part` in a table."""
    return f"table inet {table}_probe {{{part}\n}}\ndelete table inet {table}_probe"


def remove_all(table: str) -> str:
    """Return a script that removes both tables, whether or not they exist."""
    return "\n".join(f"table {family} {table} {{}}\ndelete table {family} {table}" for family in FAMILIES)


def add_attachments(table: str, attachments: Sequence[Attachment]) -> Script:
    change = ElementChange(table, added=[*_isolation_elements(attachments)])
    options = [*_option_commands(table, attachments)]
    return "\n".join([str(change), *options]) if options else change


def remove_attachments(table: str, attachments: Sequence[Attachment]) -> Script:
    change = ElementChange(table, deleted=[*_isolation_elements(attachments)])
    options = [*map(_inverse, _option_commands(table, attachments))]
    return "\n".join([*reversed(options), str(change)]) if options else change


def _inverse(command: str) -> str:
    inverse = command.replace("add", "delete", 1)
    if not inverse.startswith("delete limit"):
        return inverse
    return inverse.partition("{")[0]


def unpublish_ports(table: str, attachment: Attachment) -> str:
    """Return a script that removes only a container's published ports."""
    return "\n".join(map(_inverse, _published(table, attachment)))


def services_changed(
    context: RuleContext, before: tuple[Routes, AddressRoutes], after: tuple[Routes, AddressRoutes]
) -> str:
    """Return a script that updates the backends of published ports and service addresses."""
    rules = partial(address_rules, has_syn_timeout=context.has_syn_timeout)
    old_routes, old_addresses = before
    new_routes, new_addresses = after
    port_script = routes_changed(context.table, old_routes, new_routes, has_syn_timeout=context.has_syn_timeout)
    address_commands = chains_changed(context.table, "addresses", old_addresses, new_addresses, rules)
    return "\n".join([port_script, *address_commands])


def ingress_changed(table: str, access: IngressAccess, proxy_uids: Iterable[int]) -> str:
    lines = [f"flush set inet {table} {name}" for name in ("ingress4", "ingress6", "ingress_ports", "proxies")]
    lines += [f"add element inet {table} proxies {{ {uid} }}" for uid in filter(None, (access.uid, *proxy_uids))]
    for address in sorted(access.addresses):
        lines.append(f"add element inet {table} ingress{6 if ':' in address else 4} {{ {address} }}")
    if access.is_local:
        lines.append(f"add element inet {table} ingress_ports {INGRESS_PORTS}")
    return "\n".join(lines)


def cluster_changed(context: RuleContext) -> str:
    members = {"pools4": context.pools4, "pools6": context.pools6, "hosts4": context.hosts4, "hosts6": context.hosts6}
    lines = [f"flush set inet {context.table} {name}" for name in members]
    lines += [
        f"add element inet {context.table} {name} {{ {', '.join(sorted(set(values)))} }}"
        for name, values in members.items()
        if values
    ]
    return "\n".join(lines)


FAMILIES = ("bridge", "inet")
OWNERS = """
  map owner4 { type ipv4_addr : mark; }
  map owner6 { type ipv6_addr : mark; }
  set peers4 { type mark . ipv4_addr; }
  set peers6 { type mark . ipv6_addr; }
  set open4 { type ipv4_addr; }
  set open6 { type ipv6_addr; }"""
BRIDGE = """
  set ports { type ifname; }
  set macs { type ifname . ether_addr; }
  set bound4 { type ifname . ipv4_addr; }
  set bound6 { type ifname . ipv6_addr; }
  map rates { type ifname : limit; }
  chain speak {
    type filter hook prerouting priority -300; policy accept;
    iifname != @ports accept
    iifname . ether saddr != @macs drop
    limit name iifname map @rates drop
    iifname . arp saddr ip != @bound4 drop
    iifname . ip saddr != @bound4 drop
    icmpv6 type { nd-router-advert, nd-redirect } drop
    ip6 saddr :: icmpv6 type nd-neighbor-solicit accept
    iifname . ip6 saddr != @bound6 drop
    ether type != { arp, ip, ip6 } drop
  }
  chain between {
    type filter hook forward priority 0; policy accept;
    iifname != @ports accept
    oifname != @ports accept
    ether type arp accept
    meta mark PUBLISHED accept
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
    jump check_projects
    meta mark set ip saddr map @owner4 meta mark . ip daddr @peers4 meta mark set 0 accept
    meta mark set ip6 saddr map @owner6 meta mark . ip6 daddr @peers6 meta mark set 0 accept
    ip daddr @open4 meta l4proto { tcp, icmp } accept
    ip6 daddr @open6 meta l4proto { tcp, icmpv6 } accept
    ip saddr @open4 tcp flags & (syn | ack) != syn accept
    ip saddr @open4 icmp type echo-reply accept
    ip6 saddr @open6 tcp flags & (syn | ack) != syn accept
    ip6 saddr @open6 icmpv6 type echo-reply accept
    drop
  }"""
INET = """
  map published4 { type inet_proto . inet_service : ipv4_addr . inet_service; }
  map published6 { type inet_proto . inet_service : ipv6_addr . inet_service; }
  set pools4 { type ipv4_addr; flags interval; }
  set pools6 { type ipv6_addr; flags interval; }
  set hosts4 { type ipv4_addr; }
  set hosts6 { type ipv6_addr; }
  set internal4 { type ipv4_addr; }
  set internal6 { type ipv6_addr; }
  set ingress_ports { type inet_service; }
  map services { type inet_proto . inet_service : verdict; }
  map addresses { type SERVICE_TYPE : verdict; }
  set remote4 { type ipv4_addr . inet_service; }
  set remote6 { type ipv6_addr . inet_service; }
  map classes4 { type ipv4_addr : classid; }
  map classes6 { type ipv6_addr : classid; }
  chain classify {
    type filter hook postrouting priority 0; policy accept;
    meta priority set ip saddr map @classes4
    meta priority set ip6 saddr map @classes6
    meta mark FORWARDED_MARK meta mark set 0
  }
  chain fit {
    type filter hook forward priority -150; policy accept;
    iifname @bridges tcp flags syn tcp option maxseg size set rt mtu
    oifname @bridges tcp flags syn tcp option maxseg size set rt mtu
  }
  chain forwarded {
    type filter hook forward priority -20; policy accept;
    iifname @bridges accept
    oifname @bridges accept
    ct status dnat ct reply ip saddr @hosts4 meta mark set FORWARDED_MARK
    ct status dnat ct reply ip saddr @pools4 meta mark set FORWARDED_MARK
    ct status dnat ct reply ip6 saddr @hosts6 meta mark set FORWARDED_MARK
    ct status dnat ct reply ip6 saddr @pools6 meta mark set FORWARDED_MARK
  }
  chain separate {
    type filter hook prerouting priority -110; policy accept;
    ct state new jump check_projects
    ct direction original ip saddr . ip daddr @misrouted4 drop
    ct direction original ip6 saddr . ip6 daddr @misrouted6 drop
  }
  chain arrive {
    type nat hook prerouting priority -100; policy accept;
    NAMES_ELSEWHERE
    NAMES_STAY
    iifname @bridges SERVICE_IP daddr vmap @addresses
    fib daddr type local meta l4proto { tcp, udp } dnat ip addr . port to meta l4proto . th dport map @published4
    fib daddr type local meta l4proto { tcp, udp } dnat ip6 addr . port to meta l4proto . th dport map @published6
    fib daddr type local meta l4proto . th dport vmap @services
  }
  chain hairpin {
    type filter hook prerouting priority -90; policy accept;
    iifname @bridges ct status dnat meta mark set PUBLISHED
    EARLY
  }
  chain leave {
    type nat hook output priority -100; policy accept;
    SERVICE_IP daddr vmap @addresses
    oifname "lo" ip daddr 127.0.0.0/8 accept
    ip6 daddr ::1 accept
    NAMES_STAY
    fib daddr type local meta l4proto { tcp, udp } dnat ip addr . port to meta l4proto . th dport map @published4
    fib daddr type local meta l4proto { tcp, udp } dnat ip6 addr . port to meta l4proto . th dport map @published6
    fib daddr type local meta l4proto . th dport vmap @services
  }
  chain asked {
    type filter hook output priority 0; policy accept;
    SERVICE_IP daddr SERVICE_POOL jump refuse
  }
  chain depart {
    type nat hook postrouting priority 100; policy accept;
    ACCOUNT_SOURCES
    SERVICE_IP saddr @SERVICE_GATEWAYS ct status dnat oifname != @bridges masquerade
    ip saddr @pools4 ct status dnat oifname @bridges masquerade
    ip6 saddr @pools6 ct status dnat oifname @bridges masquerade
    ct original SERVICE_IP daddr SERVICE_POOL SERVICE_IP daddr @SERVICE_POOLS accept
    ct status dnat ip daddr . th dport @remote4 masquerade
    ct status dnat ip6 daddr . th dport @remote6 masquerade
    ROUTED
    ip saddr @own4 ip daddr != @pools4 oifname != @bridges masquerade
    ip6 saddr @own6 ip6 daddr != @pools6 oifname != @bridges masquerade
  }
  set asking { type mark; size 65535; flags dynamic,timeout; timeout 1m; }
  chain host {
    type filter hook input priority -10; policy accept;
    iifname "lo" accept
    iifname @bridges udp dport NAMES_PORT meta mark set ip saddr map @owner4 update @asking { meta mark ASKING } drop
    iifname @bridges udp dport NAMES_PORT meta mark set ip6 saddr map @owner6 update @asking { meta mark ASKING } drop
    iifname @bridges jump of_container
    ip saddr @pools4 jump of_container
    ip6 saddr @pools6 jump of_container
  }
  chain of_container {
    ct state established,related accept
    iifname @bridges ip daddr @gateways4 meta l4proto { tcp, udp } th dport NAMES_PORT accept
    iifname @bridges ip6 daddr @gateways6 meta l4proto { tcp, udp } th dport NAMES_PORT accept
    INSIDE
    tcp dport @ingress_ports accept
    icmp type echo-request limit rate 50/second accept
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
    icmpv6 type echo-request limit rate 50/second accept
    drop
  }
  chain between {
    type filter hook forward priority -10; policy accept;
    ct state established,related accept
    LATE
    ct original SERVICE_IP daddr SERVICE_POOL goto apart
    ct status dnat accept
    ip saddr @internal4 oifname != @bridges ip daddr != @pools4 ip daddr != @hosts4 jump refuse
    ip6 saddr @internal6 oifname != @bridges ip6 daddr != @pools6 ip6 daddr != @hosts6 jump refuse
    goto apart
  }
  chain refuse {
    meta l4proto tcp reject with tcp reset
    reject
  }
  chain apart {
    oifname @bridges jump to_container
    iifname @bridges ip daddr @hosts4 jump to_host
    iifname @bridges ip6 daddr @hosts6 jump to_host
  }
  chain to_container {
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
    FROM_HOSTS
    meta mark set ip daddr map @owner4 meta mark . ip saddr @peers4 meta mark set 0 accept
    meta mark set ip6 daddr map @owner6 meta mark . ip6 saddr @peers6 meta mark set 0 accept
    iifname != @bridges meta mark set ip saddr map @cleared4 meta mark . ip daddr @delegated4 meta mark set 0 accept
    iifname != @bridges meta mark set ip6 saddr map @cleared6 meta mark . ip6 daddr @delegated6 meta mark set 0 accept
    ip saddr @pools4 ip daddr @open4 meta l4proto { tcp, icmp } accept
    ip6 saddr @pools6 ip6 daddr @open6 meta l4proto { tcp, icmpv6 } accept
    drop
  }"""


def _bridge(context: RuleContext) -> str:
    bridge = BRIDGE.replace("PUBLISHED", PUBLISHED)
    return f"table bridge {context.table} {{{OWNERS}{separation_rules.CHAINS}{bridge}\n}}"


def _inet(context: RuleContext) -> str:
    ranges = context.ranges
    set_definitions: tuple[tuple[str, str, str, list[str]], ...] = (
        ("bridges", "ifname", "", [f'"{name}"' for name in context.bridges]),
        ("own4", "ipv4_addr", "flags interval;", [str(address_range.network) for address_range in ranges]),
        (
            "own6",
            "ipv6_addr",
            "flags interval;",
            [str(address_range.network6) for address_range in ranges if address_range.network6],
        ),
        ("ingress4", "ipv4_addr", "", []),
        ("ingress6", "ipv6_addr", "", []),
        ("gateways4", "ipv4_addr", "", [address_range.gateway for address_range in ranges]),
        ("gateways6", "ipv6_addr", "", [address_range.gateway6 for address_range in ranges if address_range.network6]),
    )
    sets = "".join(
        f"\n  set {name} {{ type {kind}; {flags} {_members(values)} }}" for name, kind, flags, values in set_definitions
    )
    ports = f"{context.published.start}-{context.published.stop - 1}"
    blocked_ports = ", ".join(map(str, context.blocked_ports))
    block_rule = f"meta l4proto {{ tcp, udp }} th dport {{ {blocked_ports} }} drop" if blocked_ports else ""
    to_host = f"""
  chain to_host {{
    {block_rule}
    ip daddr @ingress4 tcp dport {INGRESS_PORTS} accept
    ip6 daddr @ingress6 tcp dport {INGRESS_PORTS} accept
    icmp type echo-request accept
    icmpv6 type echo-request accept
    meta l4proto {{ tcp, udp }} th dport {ports} accept
    drop
  }}"""
    chains = remote_rules.SETS + host_rules.SETS + separation_rules.sets(separation_rules.LISTED)
    chains += separation_rules.CHAINS + INET
    chains += remote_rules.CHAINS if context.has_fences else ""
    chains += host_rules.chains(has_queue=context.has_fences) if context.checks_accounts else ""
    default_gateways = filter(None, (ranges[0].gateway, ranges[0].gateway6))
    chains = chains.replace("ACCOUNT_SOURCES", host_rules.source_rules(*default_gateways))
    chains = chains.replace("FROM_HOSTS", "\n    ".join(_other_host_rules(context)))
    chains = chains.replace("ROUTED", ROUTED if context.routed else "").replace("PUBLISHED", PUBLISHED)
    chains = chains.replace("FORWARDED_MARK", FORWARDED_MARK)
    version = "6" if ":" in context.services else "4"
    chains = chains.replace("ASKING", DNS_RATE_LIMIT).replace("SERVICE_TYPE", f"ipv{version}_addr")
    early, late = (REFUSE, "") if context.has_early_reject else ("", REFUSE)
    chains = chains.replace("EARLY", early).replace("LATE", late)
    chains = chains.replace("SERVICE_GATEWAYS", f"gateways{version}")
    chains = chains.replace("SERVICE_POOLS", f"pools{version}").replace("SERVICE_POOL", context.services)
    chains = chains.replace("SERVICE_IP", "ip6" if version == "6" else "ip")
    if context.internal_port:
        internal_port_rule = f"iifname @bridges ip daddr @gateways4 tcp dport {context.internal_port} accept"
    else:
        internal_port_rule = ""
    chains = chains.replace("INSIDE", internal_port_rule)
    chains = chains.replace("NAMES_ELSEWHERE", "\n    ".join(_dns_redirect_rules(context)))
    chains = chains.replace("NAMES_STAY", "\n    ".join(_dns_exemption_rules()))
    chains = chains.replace("NAMES_PORT", str(context.dns_port))
    syn_timeouts = SYN_TIMEOUTS if context.has_syn_timeout else ""
    return f"table inet {context.table} {{{OWNERS}{syn_timeouts}{sets}{to_host}{chains}\n}}\n{cluster_changed(context)}"


def _other_host_rules(context: RuleContext) -> Iterator[str]:
    """Yield rules that trust the other hosts. These check their accounts only for the default networks in routed mode.

    `remote_rules.py` fences a peer's gateway address only once its pool is in the set.
    """
    if not context.routed:
        return
    default = context.ranges[0]
    for family, version, pool in (("ip", 4, default.network), ("ip6", 6, default.network6)):
        if pool is None:
            continue
        selector = f"iifname != @bridges {family} daddr {pool} {family} saddr"
        yield f"{selector} @hosts{version} accept"
        yield f"{selector} @peer_gateways{version} {family} saddr @pools{version} accept"


def _dns_redirect_rules(context: RuleContext) -> Iterator[str]:
    """Yield rules that redirect DNS queries to the resolver's fallback port."""
    gateways = (gateway for range_ in context.ranges for gateway in (range_.gateway, range_.gateway6) if gateway)
    if context.dns_port != DNS_PORT:
        for gateway in gateways:
            family, destination = ("ip6", f"[{gateway}]") if ":" in gateway else ("ip", gateway)
            selector = f"iifname @bridges {family} daddr {gateway} meta l4proto {{ tcp, udp }} th dport {DNS_PORT}"
            yield f"{selector} dnat {family} to {destination}:{context.dns_port}"


def _dns_exemption_rules() -> Iterator[str]:
    """Yield rules that keep DNS queries from being redirected to a service that publishes the DNS port."""
    for family, gateways in (("ip", "gateways4"), ("ip6", "gateways6")):
        yield f"{family} daddr @{gateways} meta l4proto {{ tcp, udp }} th dport {DNS_PORT} accept"


def _members(values: list[str]) -> str:
    return f"elements = {{ {', '.join(values)} }};" if values else ""


def _version(address: str) -> int:
    return 6 if ":" in address else 4


def _isolation_elements(attachments: Iterable[Attachment]) -> Iterator[Element]:
    """Yield the elements that bind containers to their addresses, and the addresses to their owners."""
    for attachment in attachments:
        for interface in attachment.interfaces:
            yield from _port_elements(interface)
        mark = Value.mark(attachment.owner_mark)
        for address in map(Value.address, attachment.addresses):
            version = _version(address.text)
            for family in FAMILIES:
                yield Element(family, f"owner{version}", address, mark)
                yield Element(family, f"peers{version}", mark.concatenate(address))
                if attachment.open:
                    yield Element(family, f"open{version}", address)
            if attachment.internal:
                yield Element("inet", f"internal{version}", address)


def _option_commands(table: str, attachments: Iterable[Attachment]) -> Iterator[str]:
    """Yield the commands that add traffic classes, published ports and rate limits. Each has an `_inverse`."""
    for attachment in attachments:
        if traffic_class := attachment.traffic_class:
            for address in attachment.addresses:
                yield f"add element inet {table} classes{_version(address)} {{ {address} : {traffic_class} }}"
        yield from _published(table, attachment)
        if attachment.rate_out:
            first = attachment.interfaces[0]
            burst = max(RATE_BURST_MIN_BYTES, attachment.rate_out // 10)
            limit = f"rate over {attachment.rate_out} bytes/second burst {burst} bytes"
            yield f"add limit bridge {table} {first.host_end} {{ {limit}; }}"
            yield f'add element bridge {table} rates {{ "{first.host_end}" : "{first.host_end}" }}'


def _published(table: str, attachment: Attachment) -> Iterator[str]:
    first = attachment.interfaces[0]
    for port in attachment.ports:
        key = f"{port.protocol} . {port.host_port}"
        yield f"add element inet {table} published4 {{ {key} : {first.address} . {port.port} }}"
        if first.address6:
            yield f"add element inet {table} published6 {{ {key} : {first.address6} . {port.port} }}"


def _port_elements(interface: Interface) -> Iterator[Element]:
    port = Value.interface(interface.host_end)
    yield Element("bridge", "ports", port)
    yield Element("bridge", "macs", port.concatenate(Value.mac(interface.mac)))
    for address in filter(None, (interface.address, link_local(interface.mac), interface.address6)):
        yield Element("bridge", f"bound{_version(address)}", port.concatenate(Value.address(address)))


def link_local(mac: str) -> str:
    """Return the link-local address that the kernel derives from a MAC address (RFC 4291, appendix A)."""
    value = [int(byte, 16) for byte in mac.split(":")]
    identifier = bytes([value[0] ^ 0x02, *value[1:3], 0xFF, 0xFE, *value[3:]])
    return socket.inet_ntop(socket.AF_INET6, b"\xfe\x80" + bytes(6) + identifier)
