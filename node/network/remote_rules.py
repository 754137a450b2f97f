"""Generate the part of the `inet` table that enforces the address book on packets between two nodes' containers.

The same check runs twice. The first run sends a packet that fails it to the packet queue, so that the agent can
exchange listings with the other node. The second run drops the packet if it still fails.

Whichever node checks a packet's owner also separates the owner's projects: the receiver unless it has delegated the
check, and the sender if it guards the destination.

UDP packets are checked even in an established flow, because such a flow can outlast the owner of an address.

A packet that left before its node guarded the destination can arrive after the check was delegated. A delegation
therefore never accepts a held packet, and a guard also applies to established connections. Likewise, a held packet of
another host's account may have passed an outdated check there.
"""

from collections.abc import Collection

from cluster.address_book import Admitted, Cleared, Delegated, Entry, Fenced, Guarded, Misrouted, Retired
from cluster.host_access import Account, Gateway, Opened, Reachable
from node.network import separation_rules
from node.network.nftables import Script
from node.network.set_elements import Element, ElementChange, Value

QUEUE_CHAIN = "to_agent"
HELD_MARK = "0xf0f0ca02"
HOLD_RATE_LIMIT = "limit rate over 100/second burst 2000 packets"
"""Limits the work that one container's forbidden packets cause in the agent."""
SETS = """
  map cleared4 { type ipv4_addr : mark; flags interval; }
  map cleared6 { type ipv6_addr : mark; flags interval; }
  set guarded4 { type ipv4_addr; }
  set guarded6 { type ipv6_addr; }
  set delegated4 { type mark . ipv4_addr; }
  set delegated6 { type mark . ipv6_addr; }
  set retired4 { type mark . ipv4_addr; }
  set retired6 { type mark . ipv6_addr; }
  set misrouted4 { type ipv4_addr . ipv4_addr; }
  set misrouted6 { type ipv6_addr . ipv6_addr; }
  set peer_gateways4 { type ipv4_addr; }
  set peer_gateways6 { type ipv6_addr; }
  set fenced4 { type mark . ipv4_addr; }
  set fenced6 { type mark . ipv6_addr; }"""
_SET_NAMES = {Admitted: "peers", Fenced: "fenced", Retired: "retired", Delegated: "delegated"}
_ADDRESS_SET_NAMES = {Guarded: "guarded", Opened: "opened", Gateway: "peer_gateways"}
_HOLD = f"""
  set holding4 {{ type ipv4_addr; size 65535; flags dynamic,timeout; timeout 20s; }}
  set holding6 {{ type ipv6_addr; size 65535; flags dynamic,timeout; timeout 20s; }}
  chain {QUEUE_CHAIN} {{
  }}
  chain held {{
    meta mark set {HELD_MARK}
    update @holding4 {{ ip saddr {HOLD_RATE_LIMIT} }} accept
    update @holding6 {{ ip6 saddr {HOLD_RATE_LIMIT} }} accept
    goto {QUEUE_CHAIN}
  }}"""


def _entry_rules(name: str, family: str, version: int) -> str:
    """Return the rules that accept the packets that the entries allow, as in `AddressBook.blocking_peer`."""
    source = f"{family} saddr"
    destination = f"{family} daddr"
    outbound = f"meta mark set {destination} map @cleared{version}"
    inbound = f"meta mark set {source} map @cleared{version}"
    source_admits = f"meta mark set {source} map @owner{version} meta mark . {destination} @peers{version}"
    destination_admits = f"meta mark set {destination} map @owner{version} meta mark . {source} @peers{version}"
    is_unfenced = f"meta mark . {destination} != @fenced{version}"
    # These come first, because the other rules overwrite the mark.
    checked_by_sender = (
        f"meta mark != {HELD_MARK} {inbound} meta mark . {destination} @delegated{version}",
        f"meta mark != {HELD_MARK} {source} @peer_gateways{version} {inbound} {is_unfenced}",
    )
    project_checks = (
        f"{source} != @own{version} jump {name}_projects",
        f"{destination} @guarded{version} jump {name}_projects",
    )
    checked_here = (
        f"{outbound} {destination} @guarded{version} {source_admits}",
        f"{outbound} {destination} != @guarded{version} meta mark . {source} != @fenced{version}",
        f"{inbound} {source} @guarded{version} meta mark . {destination} != @retired{version} {destination_admits}",
        f"{inbound} {is_unfenced} {destination_admits}",
    )
    accept = "{} meta mark set 0 accept".format
    return "\n    ".join((*map(accept, checked_by_sender), *project_checks, *map(accept, checked_here)))


def _check(name: str, priority: int, verdict: str) -> str:
    return f"""{separation_rules.chains(name, separation_rules.LISTED, verdict)}
  chain {name} {{
    type filter hook forward priority {priority}; policy accept;
    ip daddr @guarded4 iifname @bridges ct direction original goto {name}_flow
    ip6 daddr @guarded6 iifname @bridges ct direction original goto {name}_flow
    ct state established,related meta l4proto != udp accept
    iifname @bridges oifname @bridges accept
    iifname != @bridges oifname != @bridges accept
    ip saddr @pools4 ip daddr @pools4 goto {name}_flow
    ip6 saddr @pools6 ip6 daddr @pools6 goto {name}_flow
  }}
  chain {name}_flow {{
    ct original SERVICE_IP daddr SERVICE_POOL goto {name}_owner
    ct status dnat accept
    goto {name}_owner
  }}
  chain {name}_owner {{
    {_entry_rules(name, "ip", 4)}
    {_entry_rules(name, "ip6", 6)}
    ip daddr @open4 meta l4proto {{ tcp, icmp }} meta mark set 0 accept
    ip6 daddr @open6 meta l4proto {{ tcp, icmpv6 }} meta mark set 0 accept
    {verdict}
  }}"""


CHAINS = _HOLD + _check("hold", -30, "goto held") + _check("enforce", -25, "drop")


def queue_rule(table: str, number: int) -> str:
    return f"add rule inet {table} {QUEUE_CHAIN} queue num {number} bypass"


def entries_changed(table: str, removed: Collection[Entry], added: Collection[Entry]) -> Script:
    change = ElementChange(table, [*map(_element, removed)], [*map(_element, added)])
    # Only a script can express an interval.
    has_intervals = any(isinstance(entry, Cleared) for entry in (*removed, *added))
    return str(change) if has_intervals else change


def _element(entry: Entry) -> Element:
    if isinstance(entry, Guarded | Opened | Gateway):
        return Element("inet", _set_for(_ADDRESS_SET_NAMES[type(entry)], entry.address), Value.address(entry.address))
    if isinstance(entry, Account):
        return Element("inet", "accounts", Value.mark(entry.mark).concatenate(Value.mark(entry.uid)))
    if isinstance(entry, Reachable):
        pair = Value.mark(entry.uid).concatenate(Value.address(entry.address))
        return Element("inet", _set_for("reachable", entry.address), pair)
    if isinstance(entry, Misrouted):
        pair = Value.address(entry.host).concatenate(Value.address(entry.address))
        return Element("inet", _set_for("misrouted", entry.address), pair)
    mark = Value.mark(entry.mark)
    if isinstance(entry, Cleared):
        return Element("inet", _set_for("cleared", entry.pool), Value(entry.pool, b""), mark)
    name = _SET_NAMES[type(entry)]
    return Element("inet", _set_for(name, entry.address), mark.concatenate(Value.address(entry.address)))


def _set_for(name: str, address: str) -> str:
    return f"{name}6" if ":" in address else f"{name}4"
