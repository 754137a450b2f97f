"""Generate the part of the `inet` table that filters the connections of the host's own processes by their account.

`cluster/host_access.py` has the design. A local container needs one check. For another node's container, the first
check sends a packet that fails it to the packet queue, and the second check refuses it if it still fails.

A socket without an owner reaches only open containers, because a user can make the kernel open one, as with MPTCP.
The chains run after address translation, but `oifname` is still the interface of the original destination.
"""

from node.network.remote_rules import HOLD_RATE_LIMIT, QUEUE_CHAIN

ACCOUNT_MARK = "0xf0f0ca03"
"""The mark of an account's first packet to another node's container."""
SETS = """
  set accounts { type mark . uid; }
  set proxies { type uid; }
  set reachable4 { type uid . ipv4_addr; }
  set reachable6 { type uid . ipv6_addr; }
  set opened4 { type ipv4_addr; }
  set opened6 { type ipv6_addr; }"""
_LOCAL = """
  chain account_local {
    meta mark set ip daddr map @owner4 meta mark . meta skuid @accounts meta mark set 0 accept
    meta mark set ip6 daddr map @owner6 meta mark . meta skuid @accounts meta mark set 0 accept
    meta mark set 0
    ip daddr @open4 meta l4proto { tcp, icmp } accept
    ip6 daddr @open6 meta l4proto { tcp, icmpv6 } accept
    goto refuse
  }
  chain account_allowed {
    ct state new meta mark set ACCOUNT_MARK
    accept
  }""".replace("ACCOUNT_MARK", ACCOUNT_MARK)
_HOLD = f"""
  set holding_accounts {{ type uid; size 65535; flags dynamic,timeout; timeout 20s; }}
  chain account_held {{
    update @holding_accounts {{ meta skuid {HOLD_RATE_LIMIT} }} accept
    meta skuid != 0 goto {QUEUE_CHAIN}
  }}"""


def _selection(name: str, priority: int, local_verdict: str) -> str:
    """Return the chains that send a packet to `NAME_remote` or `local_verdict` unless it needs no check.

    TCP is checked only when it connects. UDP is always checked, because a flow can outlast the owner of an address.
    """
    return f"""
  chain {name} {{
    type filter hook output priority {priority}; policy accept;
    tcp flags & (syn | ack) != syn accept
    meta skuid 0 accept
    meta skuid @proxies accept
    ct direction reply accept
    icmp type != echo-request accept
    icmpv6 type != echo-request accept
    meta l4proto igmp accept
    ct original SERVICE_IP daddr SERVICE_POOL goto {name}_address
    ct status dnat accept
    goto {name}_address
  }}
  chain {name}_address {{
    ip daddr @gateways4 accept
    ip6 daddr @gateways6 accept
    ip daddr @own4 {local_verdict}
    ip6 daddr @own6 {local_verdict}
    ip daddr @peer_gateways4 accept
    ip6 daddr @peer_gateways6 accept
    ip daddr @pools4 goto {name}_remote
    ip6 daddr @pools6 goto {name}_remote
    ct status dnat accept
    oifname @bridges goto refuse
  }}"""


def _remote_check(name: str, allowed: str, otherwise: str) -> str:
    return f"""
  chain {name}_remote {{
    meta skuid . ip daddr @reachable4 {allowed}
    meta skuid . ip6 daddr @reachable6 {allowed}
    ip daddr @opened4 meta l4proto {{ tcp, icmp }} {allowed}
    ip6 daddr @opened6 meta l4proto {{ tcp, icmpv6 }} {allowed}
    {otherwise}
  }}"""


def chains(*, has_queue: bool) -> str:
    parts = [
        _LOCAL,
        _HOLD if has_queue else "",
        _selection("account_hold", 10, "goto account_local"),
        _remote_check("account_hold", "accept", "goto account_held" if has_queue else "accept"),
        _selection("account_enforce", 11, "accept"),
        _remote_check("account_enforce", "goto account_allowed", "goto refuse"),
    ]
    return "".join(parts)


def source_rules(*gateways: str) -> str:
    """Return the rules that give the accounts' packets to other nodes' containers these source addresses."""
    families = (("ipv6", "ip6", address) if ":" in address else ("ipv4", "ip", address) for address in gateways)
    return "\n    ".join(
        f"meta nfproto {version} meta mark {ACCOUNT_MARK} meta mark set 0 snat {family} to {address}"
        for version, family, address in families
    )
