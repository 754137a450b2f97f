"""Resolves names for containers: a service's to its own address, an instance's to those that can be reached.

Answers with several instances are shuffled, because programs mostly take the first one.
"""

from __future__ import annotations

import random
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from msgspec.structs import replace

from node.containers.network.dns.messages import Target
from node.containers.network.dns.names import DOMAIN, Requester, ServiceQuery
from node.containers.network.routes import has_route_to
from node.containers.network.services.service_ports import backends_of
from scheduler.model.service import Instance, service_key

TARGETS_MAX = 12
"""So many instances with their addresses fit into a datagram."""

Served = Sequence[tuple[str, Instance]]
ServicesNamed = Callable[[str], Iterable[tuple[str, Served]] | None]
"""Returns all services of a name: the owner, and the ready instances with their nodes. None until these are known."""


AddressOf = Callable[[str], str]
"""Returns the address of a service by its key."""
ExpandName = Callable[[str, str], str]
"""Returns the whole name of the service that a container here means by a name, "" for none."""


class ServiceNames:
    """The service names of one node, `me`. `routed`: its containers reach others' at their own addresses."""

    def __init__(
        self,
        me: str,
        services_named: ServicesNamed,
        address_of: AddressOf,
        expand_name: ExpandName = lambda container, name: name,
        *,
        routed: bool = True,
    ) -> None:
        self._me = me
        self._services_named = services_named
        self._address_of = address_of
        self._routed = routed
        self._expand_name = expand_name

    @property
    def is_ready(self) -> bool:
        """Whether the agent has run long enough to know the services."""
        return self._services_named("") is not None

    def qualify(self, query: ServiceQuery, requester: Requester) -> ServiceQuery:
        """Return the question with the service's whole name: inside a project its services have short names."""
        if query.owner not in (None, requester.owner.lower()):
            return query
        return replace(query, name=self._expand_name(requester.container, query.name))

    def exists(self, query: ServiceQuery, requester_owner: str) -> bool:
        return any(True for _ in self._matching(query, requester_owner))

    def addresses(self, query: ServiceQuery, requester_owner: str) -> list[str]:
        """Return the service's own address, or those of one instance if the question is for that."""
        matches = list(self._matching(query, requester_owner))
        if not query.job:
            return [self._address_of(service_key(owner, query.name)) for owner, _ in matches]
        return [
            address
            for _, served in matches
            for node, each in served
            for address in self._reachable_addresses(node, each)
        ]

    def targets(self, query: ServiceQuery, requester_owner: str) -> list[Target]:
        """Return where each instance takes connections for the published ports that are asked for."""
        instances = [(owner, *each) for owner, served in self._matching(query, requester_owner) for each in served]
        random.shuffle(instances)
        return [
            Target(f"job-{each.id.job}.{query.name}.{owner.lower()}.{DOMAIN}", port, tuple(addresses))
            for owner, node, each in instances[:TARGETS_MAX]
            for port, addresses in self._addresses_by_port(query, node, each).items()
        ]

    # --- inside

    def _matching(self, query: ServiceQuery, requester_owner: str) -> Iterator[tuple[str, Served]]:
        for owner, served in self._services_named(query.name) or ():
            # DNS names come in small letters, users' names may have others.
            if owner.lower() == query.owner or (query.owner is None and owner == requester_owner):
                seen = [(node, each) for node, each in served if owner == requester_owner or each.open]
                if seen or owner == requester_owner:
                    yield owner, [each for each in seen if query.job in (0, each[1].id.job)]

    def _reachable_addresses(self, node: str, instance: Instance) -> Iterator[str]:
        """Yield one address of each version of IP, of the first interface: the asker may not be in other networks."""
        is_remote = node != self._me
        addresses = [each.address for each in instance.ports] if is_remote and not self._routed else instance.addresses
        for six in (False, True):
            usable = (
                each
                for each in addresses
                if each and (":" in each) == six and not (is_remote and not has_route_to(each))
            )
            yield from islice(usable, 1)

    def _addresses_by_port(self, query: ServiceQuery, node: str, instance: Instance) -> dict[int, list[str]]:
        by_port: dict[int, list[str]] = {}
        wanted = _ports(query, instance)
        for (protocol, port), (address, at) in backends_of(instance, is_local=node == self._me):
            if (protocol, port) in wanted and (node == self._me or has_route_to(address)):
                by_port.setdefault(at, []).append(address)
        return by_port


def _ports(query: ServiceQuery, instance: Instance) -> list[tuple[str, int]]:
    """Return the published ports that a question means: one by its number or usual name, else the first; or all."""
    ports = [each for each in instance.ports if query.protocol in ("", each.protocol)]
    if query.port:
        number = int(query.port) if query.port.isdecimal() else 0
        with suppress(OSError):
            number = number or socket.getservbyname(query.port, query.protocol)
        named = [each for each in ports if number in (each.port, each.container_port)]
        ports = named[:1] if named or query.port.isdecimal() else ports[:1]
    return [(each.protocol, each.port) for each in ports]
