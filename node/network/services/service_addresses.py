"""The permanent virtual address of each service, and its backends on this node.

Every node derives the same address from the service's owner and name, without coordination. No container has this
address. Each node translates it for its own containers to the service's ready instances in round-robin order. The
kernel pins each connection to its first instance.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from ipaddress import IPv4Network, IPv6Network

import msgspec

from node.network.pools import PortKey
from node.network.services.service_ports import Backend, round_robin, syn_timeout_rule
from scheduler.model.service import Instance

POOL = "240.0.0.0/4"
POOL6 = "fdf0:f0ca::/64"
"""The default pools for nodes with IPv4 and IPv6 addresses. The IPv4 range is reserved and unused by real networks."""
POOL_SIZE_MIN = 1 << 16
"""Far more addresses than there can be services."""
ADDRESS_CACHE_SIZE = 8192


class AddressRoute(msgspec.Struct, frozen=True):
    """The backends of a service address. Ports in `ports` have their own backends, and all others go to `instances`."""

    instances: tuple[str, ...] = ()
    ports: tuple[tuple[PortKey, tuple[Backend, ...]], ...] = ()

    @property
    def backends(self) -> Iterator[Backend]:
        """All backends. Port 0 stands for every port."""
        yield from ((address, 0) for address in self.instances)
        yield from (target for _, targets in self.ports for target in targets)


AddressRoutes = dict[str, AddressRoute]


class ServiceAddresses:
    def __init__(self, pool: IPv4Network | IPv6Network) -> None:
        self._pool = pool
        self._steps: list[tuple[str, int]] = []
        self._known: dict[str, str] = {}
        self._taken: set[str] = set()
        self.displaced: dict[str, int] = {}
        """The steps of services that collided in the last `assign`. They must be stored in the definitions."""

    def assign(self, steps: Mapping[str, int]) -> Mapping[str, str]:
        """Assign addresses to services, given the oldest first and each with its stored `address_step`.

        Each service has its own sequence of candidate addresses, and gets the first free one from its step on.
        """
        earlier, self._steps = self._steps, list(steps.items())
        if self._steps[: len(earlier)] != earlier:  # Newer services do not affect the addresses of older ones.
            earlier = []
            self._known = {}
            self._taken = set()
            self.displaced = {}
        for key, stored_step in self._steps[len(earlier) :]:
            step, address = self._first_free(key, stored_step)
            self._known[key] = address
            self._taken.add(address)
            if step != stored_step:
                self.displaced[key] = step
        return self._known

    def address_of(self, key: str) -> str:
        """Return a service's address, even if the service was created after the last `assign`."""
        if key in self._known:
            return self._known[key]
        _, address = self._first_free(key, step=0)
        return address

    def _first_free(self, key: str, step: int) -> tuple[int, str]:
        while (address := _address(self._pool, key, step)) in self._taken:
            step += 1
        return step, address


@lru_cache(ADDRESS_CACHE_SIZE)
def _address(pool: IPv4Network | IPv6Network, key: str, step: int) -> str:
    digest = blake2b(f"{key}/{step}".encode(), digest_size=8).digest()
    host_count = pool.num_addresses - 2  # without the pool's first and last address
    return str(pool[1 + int.from_bytes(digest, "big") % host_count])


def address_route(address: str, served: Sequence[tuple[str, Instance]], me: str, *, routed: bool) -> AddressRoute:
    """Return the backends of a service address on the node `me`.

    Without `routed`, instances on other nodes are reachable only on published ports. Such a port can be addressed by
    its container port number or by its published port number.
    """
    is_ipv6 = ":" in address
    instances = []
    for node, instance in served:
        if routed or node == me:
            same_family = (candidate for candidate in instance.addresses if (":" in candidate) == is_ipv6)
            instances.append(next(same_family, ""))
    container_ports: dict[PortKey, set[Backend]] = {}
    published: dict[PortKey, set[Backend]] = {}
    if not routed:
        for node, instance in served:
            for port in instance.ports:
                if node == me:
                    targets = [(instance_address, port.container_port) for instance_address in instance.addresses]
                elif port.loopback:
                    continue
                else:
                    targets = [(port.address, port.target_port)]
                backends = {(host, host_port) for host, host_port in targets if (":" in host) == is_ipv6}
                container_ports.setdefault((port.protocol, port.container_port), set()).update(backends)
                published.setdefault((port.protocol, port.port), set()).update(backends)
    ports = {key: tuple(sorted(targets)) for key, targets in {**published, **container_ports}.items() if targets}
    return AddressRoute(
        tuple(sorted({instance_address for instance_address in instances if instance_address})),
        tuple(sorted(ports.items())),
    )


def address_rules(address: str, route: AddressRoute, *, has_syn_timeout: bool) -> Iterator[str]:
    """Yield the rules of the chain that handles packets to a service address."""
    family = "ip6" if ":" in address else "ip"
    if has_syn_timeout:
        yield syn_timeout_rule(family)
    for (protocol, port), targets in route.ports:
        choice = round_robin(f"{host} . {backend_port}" for host, backend_port in targets)
        yield f"{protocol} dport {port} dnat {family} addr . port to {choice}"
    if route.instances:
        yield f"dnat {family} to {round_robin(route.instances)}"
