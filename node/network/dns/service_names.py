"""Resolve service names for containers.

A service name resolves to the service's virtual address, and an instance name to the instance's reachable addresses.
Responses with several instances are shuffled, because most programs use the first one.
"""

import random
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from itertools import islice

from msgspec.structs import replace

from node.network.dns.messages import SrvTarget
from node.network.dns.names import DOMAIN, Requester, ServiceQuery
from node.network.routes import has_route_to
from node.network.services.service_ports import backends_of
from scheduler.model.service import Instance, service_key
from scheduler.model.user_names import dns_name

TARGETS_MAX = 12
"""The number of instances that fit in a datagram together with their addresses."""

Served = Sequence[tuple[str, Instance]]
ServicesNamed = Callable[[str], Iterable[tuple[str, Served]] | None]
"""Returns the owner and the ready instances, with their nodes, of each service with a name.

Returns None until services are known.
"""


AddressOf = Callable[[str], str]
"""Returns a service's address, given its key."""
ExpandName = Callable[[str, str], str]
"""Returns the full name of the service to which a local container refers by a name, or "" if there is none."""


@dataclass(eq=False)
class ServiceNames:
    """Resolves service names on the node `me`.

    `routed` means that remote containers are reachable at their own addresses.
    """

    me: str
    services_named: ServicesNamed
    address_of: AddressOf
    expand_name: ExpandName = lambda container, name: name
    _: KW_ONLY
    routed: bool = True

    @property
    def is_ready(self) -> bool:
        """Whether the agent has received the list of services since it started."""
        return self.services_named("") is not None

    def qualify(self, query: ServiceQuery, requester: Requester) -> ServiceQuery:
        """Return the query with the full service name. Within a project, services can be addressed by short names."""
        if query.owner not in (None, dns_name(requester.owner)):
            return query
        return replace(query, name=self.expand_name(requester.container, query.name))

    def exists(self, query: ServiceQuery, requester_owner: str) -> bool:
        return any(True for _ in self._matching(query, requester_owner))

    def addresses(self, query: ServiceQuery, requester_owner: str) -> list[str]:
        """Return the service's virtual address, or an instance's addresses if the query names one instance."""
        if query.job:
            return self.instance_addresses(query, requester_owner)
        return [self.address_of(service_key(owner, query.name)) for owner, _ in self._matching(query, requester_owner)]

    def instance_addresses(self, query: ServiceQuery, requester_owner: str) -> list[str]:
        """Return the addresses at which the requester can reach the ready instances that the query selects."""
        addresses: list[str] = []
        for _, served in self._matching(query, requester_owner):
            for node, instance in served:
                addresses += self._reachable_addresses(node, instance)
        return addresses

    def targets(self, query: ServiceQuery, requester_owner: str) -> list[SrvTarget]:
        """Return the SRV targets of the instances for the published ports that the query selects."""
        instances = [(owner, *pair) for owner, served in self._matching(query, requester_owner) for pair in served]
        random.shuffle(instances)
        targets = []
        for owner, node, instance in instances[:TARGETS_MAX]:
            for port, addresses in self._addresses_by_port(query, node, instance).items():
                name = f"job-{instance.id.job}.{query.name}.{dns_name(owner)}.{DOMAIN}"
                targets.append(SrvTarget(name, port, tuple(addresses)))
        return targets

    # --- internals

    def _matching(self, query: ServiceQuery, requester_owner: str) -> Iterator[tuple[str, Served]]:
        """Yield the one service that the query selects, if the requester may see it.

        Several users can have the same DNS name. The requester takes precedence, then the user with exactly that name.
        """
        services = dict(self.services_named(query.name) or ())
        if query.owner in (None, dns_name(requester_owner)):
            owner = requester_owner
        else:
            owners = (candidate for candidate in services if dns_name(candidate) == query.owner)
            owner = min(owners, key=lambda candidate: (candidate != query.owner, candidate), default="")
        is_own = owner == requester_owner
        visible = [(node, instance) for node, instance in services.get(owner, ()) if is_own or instance.open]
        if visible or (is_own and owner in services):
            yield owner, [(node, instance) for node, instance in visible if query.job in (0, instance.id.job)]

    def _reachable_addresses(self, node: str, instance: Instance) -> Iterator[str]:
        """Yield one address per IP version from the first interface, since the requester may not be in other
        networks.
        """
        is_remote = node != self.me
        if is_remote and not self.routed:
            addresses = [port.address for port in instance.ports]
        else:
            addresses = list(instance.addresses)
        for is_ipv6 in (False, True):
            same_family = (address for address in addresses if address and (":" in address) == is_ipv6)
            usable = (address for address in same_family if not is_remote or has_route_to(address))
            yield from islice(usable, 1)

    def _addresses_by_port(self, query: ServiceQuery, node: str, instance: Instance) -> dict[int, list[str]]:
        by_port: dict[int, list[str]] = {}
        wanted = _ports(query, instance)
        for (protocol, port), (address, backend_port) in backends_of(instance, is_local=node == self.me):
            if (protocol, port) in wanted and (node == self.me or has_route_to(address)):
                by_port.setdefault(backend_port, []).append(address)
        return by_port


def _ports(query: ServiceQuery, instance: Instance) -> list[tuple[str, int]]:
    """Return the published ports that a query selects.

    A port is selected by number or by well-known name. An unmatched name selects the first port, and a query without a
    port selects all.
    """
    ports = [port for port in instance.ports if query.protocol in ("", port.protocol)]
    if query.port:
        number = int(query.port) if query.port.isdecimal() else 0
        with suppress(OSError):
            number = number or socket.getservbyname(query.port, query.protocol)
        matching_ports = [port for port in ports if number in (port.port, port.container_port)]
        ports = matching_ports[:1] if matching_ports or query.port.isdecimal() else ports[:1]
    return [(port.protocol, port.port) for port in ports]
