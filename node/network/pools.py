"""Allocate container addresses and host ports. This module performs no I/O, and `records.py` persists the result.

A released address is quarantined before it is reused, because clients may still have connections to it. A
container's IPv6 address has the same offset in its pool as its IPv4 address, so one record covers both.
"""

from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from node.network.bridges import NetworkError, PoolExhausted

QUARANTINE_S = 10.0
QUARANTINE_MIN_S = 3.0
"""The minimum quarantine, which applies even if no other address is free.

By then the previous holder's packets have arrived, and polling nodes have usually learned that it is gone.
"""


class AddressRange(NamedTuple):
    """An IPv4 network and an optional IPv6 network. The first address of each belongs to the bridge."""

    network: IPv4Network
    network6: IPv6Network | None = None

    @classmethod
    def parse(cls, network: str, network6: str = "") -> AddressRange:
        """Parse networks such as "10.77.1.0/24" and "fd77:0:0:1::/64". Raises NetworkError if either is invalid."""
        try:
            ipv4 = ip_network(network)
            ipv6 = ip_network(network6) if network6 else None
        except ValueError as error:
            raise NetworkError(f"The address pool {network} {network6} is not valid: {error}.") from None
        if not isinstance(ipv4, IPv4Network) or ipv4.num_addresses < 4:
            raise NetworkError(f"The address pool {network} is not valid. Use an IPv4 network of size /30 or larger.")
        if ipv6 is not None and (not isinstance(ipv6, IPv6Network) or ipv6.num_addresses < ipv4.num_addresses):
            raise NetworkError(
                f"The address pool {network6} is not valid. Use an IPv6 network at least as large as {network}."
            )
        return cls(ipv4, ipv6)

    @property
    def gateway(self) -> str:
        return str(self.network[1])

    @property
    def gateway6(self) -> str:
        """The bridge's IPv6 address, or "" without IPv6."""
        return str(self.network6[1]) if self.network6 else ""

    @property
    def gateways(self) -> tuple[str, ...]:
        """The bridge's addresses in CIDR notation."""
        ipv4_gateway = f"{self.gateway}/{self.network.prefixlen}"
        if not self.network6:
            return (ipv4_gateway,)
        return (ipv4_gateway, f"{self.gateway6}/{self.network6.prefixlen}")

    def address6(self, address: str) -> str:
        """Return the IPv6 address that corresponds to an IPv4 address, or "" without IPv6."""
        if not self.network6:
            return ""
        return str(self.network6[int(IPv4Address(address)) - int(self.network[0])])


class AddressPool:
    """Allocates a network's addresses in round-robin order, so that a released address is reused as late as
    possible.
    """

    def __init__(self, range_: AddressRange, held: Mapping[str, str], quarantined: Mapping[str, float]) -> None:
        """`held` maps holders to addresses. `quarantined` maps addresses to the time at which they may be reused."""
        self.range = range_
        self._held = {name: int(IPv4Address(address)) for name, address in held.items()}
        self._quarantined = {int(IPv4Address(address)): until_s for address, until_s in quarantined.items()}
        self._taken = set(self._held.values()) | {int(range_.network[1])}
        self._next = max((*self._held.values(), *self._quarantined), default=int(range_.network[1])) + 1

    def allocate(self, name: str, now_s: float, routed: Collection[str] = ()) -> str:
        """Allocate an address for `name`, or return its existing one. Raises PoolExhausted if none is free.

        `routed` lists the addresses to which this node still routes a service, for example after a reboot.
        """
        if name not in self._held:
            address = self._find_free(now_s, routed)
            self._held[name] = address
            self._taken.add(address)
            self._quarantined.pop(address, None)
            self._next = address + 1
        return str(IPv4Address(self._held[name]))

    def release(self, name: str, now_s: float) -> str | None:
        """Release and quarantine the address of `name`, and return it. Idempotent."""
        address = self._held.pop(name, None)
        if address is None:
            return None
        self._taken.discard(address)
        self._quarantined[address] = now_s + QUARANTINE_S
        return str(IPv4Address(address))

    def free_count(self, now_s: float) -> int:
        """Return the number of addresses that `allocate` could return now."""
        reusable_until_s = now_s + QUARANTINE_S - QUARANTINE_MIN_S
        quarantined_count = sum(until_s > reusable_until_s for until_s in self._quarantined.values())
        host_count = self.range.network.num_addresses - 2  # without the network and broadcast addresses
        return max(0, host_count - len(self._taken) - quarantined_count)

    def _find_free(self, now_s: float, routed: Collection[str]) -> int:
        first = int(self.range.network[1])
        host_count = self.range.network.num_addresses - 2
        for step in range(host_count):
            candidate = first + (self._next - first + step) % host_count
            is_free = candidate not in self._taken and self._quarantined.get(candidate, now_s) <= now_s
            if is_free and str(IPv4Address(candidate)) not in routed:
                return candidate
        earliest_released = min(self._quarantined, key=self._quarantined.__getitem__, default=None)
        if (
            earliest_released is not None
            and self._quarantined[earliest_released] - now_s <= QUARANTINE_S - QUARANTINE_MIN_S
            and str(IPv4Address(earliest_released)) not in routed
        ):
            return earliest_released
        quarantined = sum(until_s > now_s for until_s in self._quarantined.values())
        if quarantined:
            hint = f", and {quarantined} will be available again in a few seconds"
        else:
            hint = ""
        raise PoolExhausted(
            f"No address is free in {self.range.network}: {len(self._held)} are in use by containers{hint}."
        )


PortKey = tuple[str, int]
"""A protocol and a host port."""


class PortPool:
    def __init__(self, allowed: range, dynamic: range, held: Iterable[PortKey], position: int = 0) -> None:
        """`allowed` holds the ports that users may request.

        `dynamic` holds the ports that the node assigns automatically, starting at `position`.
        """
        self._allowed = allowed
        self._dynamic = dynamic
        self._held = set(held)
        self.position = position

    def allocate(
        self,
        protocol: str,
        wanted: int,
        in_use: Iterable[PortKey] = (),
        services: Collection[PortKey] = (),
        fenced: Mapping[PortKey, str] = frozendict(),
        purpose: str | None = None,
    ) -> int:
        """Allocate the port `wanted`, or a dynamic port if `wanted` is 0. Raises NetworkError if that is impossible.

        `in_use` lists the ports on which the host listens. `services` lists the ports of services, which are reserved
        on every node. `fenced` has the ports to which other nodes may still route, each with its purpose. Only a
        request with the same `purpose` gets such a port, and prefers it, so that a crash loop cannot exhaust the pool.
        """
        busy = self._held | set(in_use) | set(services)
        inherited = [key for key in fenced if fenced[key] == purpose and key[0] == protocol and key not in busy]
        if wanted:
            if wanted not in self._allowed:
                bounds = f"{self._allowed.start} to {self._allowed.stop - 1}"
                raise NetworkError(f"Cannot publish port {wanted}: this node allows only ports {bounds}.")
            if (protocol, wanted) in self._held:
                raise PoolExhausted(f"Port {wanted}/{protocol} is in use by another task on this node.")
            if (protocol, wanted) in services:
                raise PoolExhausted(f"Port {wanted}/{protocol} is reserved for a service on all nodes.")
            if (protocol, wanted) in fenced:
                raise PoolExhausted(f"Port {wanted}/{protocol} is reserved while nodes may route a service to it.")
            if (protocol, wanted) in busy:  # a host program may never release it
                raise NetworkError(f"Port {wanted}/{protocol} is in use by a program on this node's host.")
            port = wanted
        elif inherited:
            _, port = inherited[0]
        else:
            port = self._pick(protocol, busy.union(fenced))
        self._held.add((protocol, port))
        return port

    def release(self, keys: Iterable[PortKey]) -> None:
        self._held.difference_update(keys)

    def _pick(self, protocol: str, busy: set[PortKey]) -> int:
        """Pick ports in round-robin order, so that clients of a port's previous holder do not reach another
        container.
        """
        for step in range(len(self._dynamic)):
            port = self._dynamic[(self.position + step) % len(self._dynamic)]
            if (protocol, port) not in busy:
                self.position = port - self._dynamic.start + 1
                return port
        bounds = f"{self._dynamic.start} to {self._dynamic.stop - 1}"
        raise PoolExhausted(f"No {protocol} port in the range {bounds} is free on this node.")
