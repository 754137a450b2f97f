"""Check whether the host's firewall allows the traffic of containers and of other nodes.

Any nftables table can drop a packet, and iptables rules are nftables tables too. The exception is iptables-legacy,
whose rules the kernel applies in addition.
"""

import re
from collections.abc import Iterator, Mapping
from ipaddress import ip_network
from typing import NamedTuple

from node.host.preflight.checks import Finding, Severity
from node.host.preflight.host_view import HostView

FORWARDED_MARK = "0xf0f0ca01"
"""The packet mark of connections to a published port that this node forwards to another node.

These packets never cross a bridge, so the host's firewall needs the mark to recognize them. It is set only while they
pass the forward hook."""

_TABLE = re.compile(r"^table (\w+) (\S+) \{[^\n]*\n(.*?)^\}", re.MULTILINE | re.DOTALL)
_CHAIN = re.compile(r"^\tchain (\S+) \{\n(.*?)^\t\}", re.MULTILINE | re.DOTALL)
_HOOK = re.compile(r"type filter hook (input|forward) [^\n]*policy (\w+);")
_COUNTER = r"counter packets \d+ bytes \d+"
_ACCEPTS = r"(?:accept|goto|jump|-[jg] )"
_DROP_ALL = re.compile(rf"(?:{_COUNTER} )?(?:drop|reject\b.*)")
"""Matches a catch-all rule that drops or rejects every remaining packet."""
_JUMP = re.compile(r"\b(?:jump|goto) (\S+)")
_AGENT_TABLE_PREFIX = "fofoca_"
_LEGACY = "iptables-legacy"
_FILTER = re.compile(r"^\*filter\n(.*?)^COMMIT$", re.MULTILINE | re.DOTALL)
_DOCKER_CHAIN = "DOCKER-USER"
"""The Docker chain to which the agent adds its own rules (see node/network/docker.py)."""
_HOOKS = {
    "input": "containers cannot send DNS queries to this host",
    "forward": "containers cannot connect beyond their bridge, and their published ports are unreachable",
}
_FORWARDED = "a service's published ports time out on this node unless one of its instances runs here"
_ACCEPTS_FORWARDED = re.compile(
    rf"{FORWARDED_MARK}|{_DOCKER_CHAIN}"
    rf"|^\s*ct status dnat(?: {_COUNTER})? accept|^-A \S+ -m conntrack --ctstate DNAT -j ACC",
    re.MULTILINE,
)
_PORT_RULE = re.compile(rf"dports? (\{{[\d ,-]*\}}|[\d,:-]+) .*{_ACCEPTS}")
_PORTS_BLOCKED = "other nodes need the API's port, and high availability needs the ports of etcd and failover"
_NODES_BLOCKED = "other nodes and remote users cannot reach this node's agent"


class _DenyChain(NamedTuple):
    """A chain that drops packets by default. `rules` holds its rules and those of all chains that it can jump to."""

    chain: str
    hook: str
    rules: str


def check_firewall(host: HostView) -> Iterator[Finding]:
    deny_chains = [*_deny_chains(host.ruleset()), *_legacy_deny_chains(host.legacy_ruleset())]
    for hook in _HOOKS:
        yield _containers(host, hook, [chain for chain in deny_chains if chain.hook == hook])
    if host.nodes_network:
        blocking = [deny for deny in deny_chains if deny.hook == "input" and not _allows_nodes(host, deny)]
        yield _nodes_finding(host, blocking)


def _containers(host: HostView, hook: str, deny_chains: list[_DenyChain]) -> Finding:
    """Check one hook for the containers' traffic, and for published ports that are forwarded to other nodes."""
    name = f"firewall, {hook}"
    bridge = host.bridge
    chains = [deny_chain.chain for deny_chain in deny_chains if not _allows_bridge(bridge, deny_chain)]
    forwarding = []
    if hook == "forward":
        forwarding = [deny_chain.chain for deny_chain in deny_chains if not _ACCEPTS_FORWARDED.search(deny_chain.rules)]
    fixes = [_fix(host, hook, chains), *dict.fromkeys(_accept_forwarded(host, chain) for chain in forwarding)]
    fix = " && ".join(filter(None, fixes))
    if chains:
        state = f"{', '.join(chains)}: drops by default, with no rule for {bridge}"
        return Finding(name, Severity.WARNING, state, _HOOKS[hook], fix)
    if forwarding:
        state = f"{', '.join(forwarding)}: closed, and no rule for published ports that are forwarded to other nodes"
        return Finding(name, Severity.WARNING, state, _FORWARDED, fix)
    return Finding(name, Severity.OK, f"open to {bridge}")


def _accept_forwarded(host: HostView, chain: str) -> str:
    """Return the command that makes a chain accept connections that this node forwards to another node."""
    rule = f"-m mark --mark {FORWARDED_MARK} -j ACCEPT"
    if chain.startswith(("ip filter ", _LEGACY)) and _has_ufw(host):
        # ufw's command line cannot match a mark, so the rule goes into its rule files.
        edits = (
            f"sed -i '/^:ufw{six}-before-forward /a -A ufw{six}-before-forward {rule}' /etc/ufw/before{six}.rules"
            for six in ("", "6")
        )
        return " && ".join((*edits, "ufw reload"))
    if chain.startswith(_LEGACY):
        return f"{_LEGACY} -I FORWARD {rule}"
    return f"nft insert rule {chain} meta mark {FORWARDED_MARK} accept"


def _nodes_finding(host: HostView, deny_chains: list[_DenyChain]) -> Finding:
    """Check the chains that admit other nodes only at certain ports."""
    name = "firewall, nodes"
    network = host.nodes_network
    gossip = range(host.nodes_port, host.nodes_port + 1)
    missing: dict[str, None] = {}
    blocking: dict[str, None] = {}
    meaning = _PORTS_BLOCKED
    for protocol, ports in (("tcp", gossip), ("udp", gossip), *host.other_ports):
        for deny in deny_chains:
            if not _open_ports(deny, protocol).issuperset(ports):
                numbers = f"{ports[0]}-{ports[-1]}" if len(ports) > 1 else str(ports[0])
                missing[f"{numbers}/{protocol}"] = None
                blocking[deny.chain] = None
                if ports == gossip:
                    meaning = _NODES_BLOCKED
    if not blocking:
        return Finding(name, Severity.OK, f"open to {network}")
    state = f"{', '.join(blocking)}: drops by default, with no rule for {network} or for the ports {', '.join(missing)}"
    return Finding(name, Severity.WARNING, state, meaning, _fix(host, "nodes", list(blocking)))


def _open_ports(deny_chain: _DenyChain, protocol: str) -> set[int]:
    """Return the destination ports that a chain's rules accept. A rule that names no protocol counts for both."""
    ports: set[int] = set()
    for rule in deny_chain.rules.splitlines():
        protocols = re.findall(r"\b(?:tcp|udp)\b", rule)
        match = _PORT_RULE.search(rule)
        if match and (protocol in protocols or not protocols):
            for first, last in re.findall(r"(\d+)(?:[-:](\d+))?", match[1]):
                ports.update(range(int(first), int(last or first) + 1))
    return ports


def _fix(host: HostView, traffic: str, chains: list[str]) -> str:
    """Return the shell commands that open the given chains.

    Commands for firewalld and ufw are persistent. Other rules must also be added to the firewall's configuration files.
    """
    return " && ".join(dict.fromkeys(line for chain in chains for line in _allow_commands(host, chain, traffic)))


def _allow_commands(host: HostView, chain: str, traffic: str) -> Iterator[str]:
    """Yield the commands that make a chain accept container traffic, or traffic from other nodes.

    The agent's own rules still restrict what containers can reach on the host (see node/network/rules.py).
    """
    bridge = host.bridge
    is_node_traffic = traffic == "nodes"
    if chain.startswith("inet firewalld "):
        family = "ipv6" if ":" in host.nodes_network else "ipv4"
        rule = f'rule family="{family}" source address="{host.nodes_network}" accept'
        if is_node_traffic:
            yield f"firewall-cmd --permanent --add-rich-rule='{rule}'"
        else:
            yield _firewalld_zone_command(bridge)
        yield "firewall-cmd --reload"
    elif chain.startswith("ip filter ") and _has_ufw(host):
        allow = {"input": f"in on {bridge}", "nodes": f"from {host.nodes_network}"}
        matches = [allow[traffic]] if traffic in allow else [f"in on {bridge}", f"out on {bridge}"]
        command = "ufw route allow" if traffic == "forward" else "ufw allow"
        yield from (f"{command} {match}" for match in matches)
    elif chain.startswith(_LEGACY):
        if is_node_traffic:
            matches = [f"-s {host.nodes_network}"]
        elif traffic == "forward":
            matches = [f"-i {bridge}", f"-o {bridge}"]
        else:
            matches = [f"-i {bridge}"]
        yield from (f"{_LEGACY} -I {chain.split()[1]} {match} -j ACCEPT" for match in matches)
    else:
        family = "ip6" if ":" in host.nodes_network else "ip"
        if is_node_traffic:
            matches = [f"{family} saddr {host.nodes_network}"]
        elif traffic == "forward":
            matches = [f"iifname {bridge}", f"oifname {bridge}"]
        else:
            matches = [f"iifname {bridge}"]
        yield from (f"nft insert rule {chain} {match} accept" for match in matches)


def _firewalld_zone_command(bridge: str) -> str:
    """Return the command that puts the containers' bridge in its own firewalld zone, open in both directions."""
    directory = "/etc/firewalld"
    zones = '<ingress-zone name="ANY"/><egress-zone name="fofoca"/>'
    zone = f'<zone target="ACCEPT"><interface name="{bridge}"/></zone>'
    policy = f'<policy target="ACCEPT">{zones}</policy>'
    return f"echo '{zone}' >{directory}/zones/fofoca.xml && echo '{policy}' >{directory}/policies/to-fofoca.xml"


def _has_ufw(host: HostView) -> bool:
    return host.has_program("ufw") and "ENABLED=yes" in (host.text("/etc/ufw/ufw.conf") or "")


def _deny_chains(ruleset: str) -> Iterator[_DenyChain]:
    for family, table, text in _TABLE.findall(ruleset):
        if family not in ("ip", "inet") or table.startswith(_AGENT_TABLE_PREFIX):
            continue
        chains = dict(_CHAIN.findall(text))
        for name, rules in chains.items():
            match = _HOOK.search(rules)
            if match is None:
                continue
            hook, policy = match.groups()
            last_rule = rules.splitlines()[-1].strip()
            if policy == "drop" or _DROP_ALL.fullmatch(last_rule):
                yield _DenyChain(f"{family} {table} {name}", hook, _all_rules(name, chains))


def _all_rules(name: str, chains: Mapping[str, str]) -> str:
    """Return the rules of a chain and of all chains that are reachable from it."""
    reached = dict[str, str]()
    pending = [name]
    while pending:
        chain = pending.pop()
        if chain not in reached and chain in chains:
            reached[chain] = chains[chain]
            pending += _JUMP.findall(chains[chain])
    return "\n".join(reached.values()) + "\n" + " ".join(reached)


def _legacy_deny_chains(ruleset: str) -> Iterator[_DenyChain]:
    """Yield the default-deny chains in the output of `iptables-legacy-save`."""
    for rules in _FILTER.findall(ruleset):
        for hook in ("input", "forward"):
            if f":{hook.upper()} DROP " in rules:
                yield _DenyChain(f"{_LEGACY} {hook.upper()}", hook, rules)


def _allows_bridge(bridge: str, deny_chain: _DenyChain) -> bool:
    """Return whether a rule allows the traffic of containers on the bridge."""
    if deny_chain.chain.startswith(_LEGACY):
        # The rule for the bridge may be in a separate chain that this chain jumps to.
        to_host = rf"^-A INPUT .*-i {bridge} |-i {bridge} .*--dport 53 "
        pattern = to_host if deny_chain.hook == "input" else f"-o {bridge} "
        return re.search(pattern, deny_chain.rules, re.MULTILINE) is not None
    if deny_chain.hook == "forward" and "firewalld" not in deny_chain.chain:
        return f'oifname "{bridge}"' in deny_chain.rules or _DOCKER_CHAIN in deny_chain.rules
    return f'iifname "{bridge}"' in deny_chain.rules


def _allows_nodes(host: HostView, deny_chain: _DenyChain) -> bool:
    """Return whether a rule allows all traffic from other nodes, by source network or interface."""
    if re.search(rf'(?:iifname "|-i ){host.nodes_link}"?(?: {_COUNTER})? {_ACCEPTS}', deny_chain.rules):
        return True
    network = ip_network(host.nodes_network)
    allowed = re.findall(rf"(?:saddr|-s) ([0-9a-f.:/]+)(?: {_COUNTER})? {_ACCEPTS}", deny_chain.rules)
    return any(
        allowed_network.overlaps(network) and allowed_network.prefixlen <= network.prefixlen
        for allowed_network in map(ip_network, allowed)
    )
