"""Route connections to a service's published port on any node to its ready instances.

This module converts instances to routes, and routes to nftables text. Each port has a chain that selects instances in
round-robin order, using only local instances if there are any. Chains are replaced atomically, so no connection sees a
partial list. A connection that is forwarded to another node is masqueraded, so that replies take the same path back.

The conntrack entry of an unanswered connection expires within a second. A client that retransmits after a second
therefore reaches another instance, even before the failure of the first instance's host is detected.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgspec

from node.network.pools import PortKey
from scheduler.model.service import Instance

Backend = tuple[str, int]


class ServiceRoute(msgspec.Struct, frozen=True):
    """The backends of a published port, by IP version. `remote` lists the backends on other nodes."""

    four: tuple[Backend, ...] = ()
    six: tuple[Backend, ...] = ()
    remote: tuple[Backend, ...] = ()


Routes = dict[PortKey, ServiceRoute]

SYN_TIMEOUTS = """
  ct timeout hurry4 {
    protocol tcp; l3proto ip; policy = { syn_sent : 1 };
  }
  ct timeout hurry6 {
    protocol tcp; l3proto ip6; policy = { syn_sent : 1 };
  }"""
"""Short conntrack timeouts for unanswered connections. They are added to the table if the kernel supports them."""


def routes_of(served: Mapping[str, Sequence[tuple[str, Instance]]], me: str) -> Routes:
    """Return the routes to the ready instances. If two services publish the same port, the older service gets it."""
    by_port: dict[PortKey, list[tuple[str, Backend]]] = {}
    oldest_first = sorted(
        (instances for instances in served.values() if instances), key=lambda instances: instances[0][1].born
    )
    for instances in oldest_first:
        taken = set(by_port)
        for node, instance in instances:
            unreachable_ports = {(port.protocol, port.port) for port in instance.ports if port.local and node != me}
            for key, backend in backends_of(instance, is_local=node == me):
                if key not in taken and key not in unreachable_ports:
                    by_port.setdefault(key, []).append((node, backend))
    return {key: _route(backends, me) for key, backends in by_port.items()}


def loopback_ports(served: Mapping[str, Sequence[tuple[str, Instance]]]) -> set[PortKey]:
    """Return the ports that the kernel must not publish, because the agent serves them on loopback only."""
    all_instances = (instance for instances in served.values() for _, instance in instances)
    ports = (port for instance in all_instances for port in instance.ports)
    return {(port.protocol, port.port) for port in ports if port.loopback}


def udp_backends(routes: Routes) -> dict[int, set[Backend]]:
    return {port: {*route.four, *route.six} for (protocol, port), route in routes.items() if protocol == "udp"}


def backends_of(instance: Instance, *, is_local: bool) -> Iterator[tuple[PortKey, Backend]]:
    """Yield the backends of an instance's ports, one per IP version.

    Remote instances are reached on published ports.
    """
    seen = set()
    for port in instance.ports:
        if is_local:
            targets = [(address, port.container_port) for address in instance.addresses]
        else:
            targets = [(port.address, port.target_port)]
        for address, target_port in targets:
            key = (port.protocol, port.port, ":" in address)
            if address and key not in seen:
                seen.add(key)
                yield (port.protocol, port.port), (address, target_port)


def _route(pairs: Iterable[tuple[str, Backend]], me: str) -> ServiceRoute:
    """Prefer local instances, because they see the client's real address."""
    backends = sorted({(backend, node) for node, backend in pairs})
    local_backends = [(endpoint, node) for endpoint, node in backends if node == me]
    backends = local_backends or backends
    endpoints = [endpoint for endpoint, _ in backends]
    return ServiceRoute(
        four=tuple((address, port) for address, port in endpoints if ":" not in address),
        six=tuple((address, port) for address, port in endpoints if ":" in address),
        remote=tuple(endpoint for endpoint, node in backends if node != me),
    )


def routes_changed(table: str, before: Routes, after: Routes, *, has_syn_timeout: bool = False) -> str:
    """Return a script that updates the routes. A port without instances behaves as if it were not published.

    `has_syn_timeout` means that the table contains `SYN_TIMEOUTS`.
    """

    def rules(key: PortKey, route: ServiceRoute) -> Iterator[str]:
        protocol, _ = key
        for version, family, backends in (("ipv4", "ip", route.four), ("ipv6", "ip6", route.six)):
            if backends:
                if has_syn_timeout and protocol == "tcp":
                    yield syn_timeout_rule(family)
                targets = round_robin(f"{address} . {target_port}" for address, target_port in backends)
                yield f"meta nfproto {version} meta l4proto {protocol} dnat {family} addr . port to {targets}"

    lines = [*chains_changed(table, "services", before, after, rules)]
    remote = {backend for route in after.values() for backend in route.remote}
    if remote != {backend for route in before.values() for backend in route.remote}:
        lines += _remote(table, remote)
    return "\n".join(lines)


def chains_changed[K: (PortKey, str), V](
    table: str, map_name: str, before: Mapping[K, V], after: Mapping[K, V], rules: Callable[[K, V], Iterable[str]]
) -> Iterator[str]:
    """Yield the commands that update a verdict map and its chains.

    There is one chain per key, and it is replaced as a whole.
    """
    for key in before.keys() - after.keys():
        element, chain = _names(map_name, key)
        yield f"delete element inet {table} {map_name} {{ {element} }}"
        yield f"flush chain inet {table} {chain}"
        yield f"delete chain inet {table} {chain}"
    for key, route in after.items():
        if before.get(key) != route:
            element, chain = _names(map_name, key)
            yield f"add chain inet {table} {chain}"
            yield f"flush chain inet {table} {chain}"
            yield from (f"add rule inet {table} {chain} {rule}" for rule in rules(key, route))
            yield f"add element inet {table} {map_name} {{ {element} : jump {chain} }}"


def _names(map_name: str, key: PortKey | str) -> tuple[str, str]:
    element = key if isinstance(key, str) else f"{key[0]} . {key[1]}"
    return element, f"{map_name}_{re.sub(r'[^0-9a-z]', '_', element)}"


def round_robin(targets: Iterable[str]) -> str:
    """Return an expression that selects the next of `targets` for each connection."""
    numbered = [f"{number} : {target}" for number, target in enumerate(targets)]
    return f"numgen inc mod {len(numbered)} map {{ {', '.join(numbered)} }}"


def syn_timeout_rule(family: str) -> str:
    """Return the rule that makes unanswered connections expire quickly."""
    version = "6" if family == "ip6" else "4"
    return f'meta nfproto ipv{version} meta l4proto tcp ct timeout set "hurry{version}"'


def _remote(table: str, remote: Iterable[Backend]) -> Iterator[str]:
    for version in ("4", "6"):
        is_ipv6 = version == "6"
        targets = sorted((address, port) for address, port in remote if (":" in address) == is_ipv6)
        yield f"flush set inet {table} remote{version}"
        if targets:
            elements = ", ".join(f"{address} . {target_port}" for address, target_port in targets)
            yield f"add element inet {table} remote{version} {{ {elements} }}"
