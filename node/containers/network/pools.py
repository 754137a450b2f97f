"""Allocates the containers' addresses and the host's ports. Pure: no files, no clock; records.py saves the result.

A freed address is not given away again at once: neighbours may still remember the hardware address of its former
holder, and clients may still have connections to it. A container's IPv6 address has the same place in its pool as its
IPv4 address, so one record is enough for both.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from node.containers.network.bridges import NetworkError, PoolExhausted

QUARANTINE_S = 10.0
QUARANTINE_MIN_S = 3.0
"""How long an address rests even if no other is free. By then other nodes know that its holder is gone
(node/containers/network/known_cluster.py)."""


class AddressRange(NamedTuple):
    """A pool of IPv4 addresses and, maybe, one of IPv6; the first address of each is the bridge's own."""

    network: IPv4Network
    network6: IPv6Network | None = None

    @classmethod
    def parse(cls, network: str, network6: str = "") -> AddressRange:
        """Read "10.77.1.0/24" and "fd77:0:0:1::/64"; raises NetworkError, naming what is wrong."""
        try:
            four, six = ip_network(network), ip_network(network6) if network6 else None
        except ValueError as error:
            raise NetworkError(f"The address pool {network} {network6} is not valid: {error}.") from None
        if not isinstance(four, IPv4Network) or four.num_addresses < 4:
            raise NetworkError(f"The address pool {network} is not valid. Use an IPv4 network of size /30 or larger.")
        if six is not None and (not isinstance(six, IPv6Network) or six.num_addresses < four.num_addresses):
            raise NetworkError(
                f"The address pool {network6} is not valid. Use an IPv6 network at least as large as {network}."
            )
        return cls(four, six)

    @property
    def gateway(self) -> str:
        return str(self.network[1])

    @property
    def gateway6(self) -> str:
        """The bridge's IPv6 address, "" without one."""
        return str(self.network6[1]) if self.network6 else ""

    @property
    def gateways(self) -> tuple[str, ...]:
        """The bridge's addresses, each with the length of its prefix."""
        four = f"{self.gateway}/{self.network.prefixlen}"
        return (four, f"{self.gateway6}/{self.network6.prefixlen}") if self.network6 else (four,)

    def address6(self, address: str) -> str:
        """Return the IPv6 address that goes with an IPv4 address, "" without IPv6."""
        return str(self.network6[int(IPv4Address(address)) - int(self.network[0])]) if self.network6 else ""


class AddressPool:
    """The addresses of one network, given out in a circle, so that a freed one rests as long as possible."""

    def __init__(self, range_: AddressRange, held: Mapping[str, str], quarantined: Mapping[str, float]) -> None:
        """held: holder to address; resting: address to the time from which it may be given away again."""
        self.range = range_
        self._held = {name: int(IPv4Address(address)) for name, address in held.items()}
        self._quarantined = {int(IPv4Address(address)): until_s for address, until_s in quarantined.items()}
        self._taken = set(self._held.values()) | {int(range_.network[1])}
        self._next = max((*self._held.values(), *self._quarantined), default=int(range_.network[1])) + 1

    def allocate(self, name: str, now_s: float) -> str:
        """Return the name's address, the same again for one that has it; raises NetworkError when none is free."""
        if name not in self._held:
            address = self._find_free(now_s)
            self._held[name] = address
            self._taken.add(address)
            self._quarantined.pop(address, None)
            self._next = address + 1
        return str(IPv4Address(self._held[name]))

    def release(self, name: str, now_s: float) -> str | None:
        """Free an address, which then rests; return it. Idempotent."""
        address = self._held.pop(name, None)
        if address is None:
            return None
        self._taken.discard(address)
        self._quarantined[address] = now_s + QUARANTINE_S
        return str(IPv4Address(address))

    def _find_free(self, now_s: float) -> int:
        first, count = int(self.range.network[1]), self.range.network.num_addresses - 2
        for step in range(count):
            candidate = first + (self._next - first + step) % count
            if candidate not in self._taken and self._quarantined.get(candidate, now_s) <= now_s:
                return candidate
        longest = min(self._quarantined, key=self._quarantined.__getitem__, default=None)
        if longest is not None and self._quarantined[longest] - now_s <= QUARANTINE_S - QUARANTINE_MIN_S:
            return longest
        quarantined = sum(until_s > now_s for until_s in self._quarantined.values())
        rest = f", and {quarantined} will be available again in a few seconds" if quarantined else ""
        raise PoolExhausted(
            f"No address is free in {self.range.network}: {len(self._held)} are in use by containers{rest}."
        )


PortKey = tuple[str, int]
"""Protocol and port of the host."""


class PortPool:
    def __init__(self, allowed: range, dynamic: range, held: Iterable[PortKey]) -> None:
        """allowed: what users may choose from; picked: what the node picks from."""
        self._allowed = allowed
        self._dynamic = dynamic
        self._held = set(held)
        self._next = 0

    def allocate(
        self, protocol: str, wanted: int, in_use: Iterable[PortKey] = (), services: Collection[PortKey] = ()
    ) -> int:
        """Return the wanted port, or for 0 one of the range. Raises NetworkError.

        `in_use`: ports that the host listens on; `services`: ports of services, which are taken on every node.
        """
        busy = self._held | set(in_use) | set(services)
        if wanted:
            if wanted not in self._allowed:
                bounds = f"{self._allowed.start} to {self._allowed.stop - 1}"
                raise NetworkError(f"Cannot publish port {wanted}: this node allows only ports {bounds}.")
            if (protocol, wanted) in self._held:
                raise PoolExhausted(f"Port {wanted}/{protocol} is in use by another task on this node.")
            if (protocol, wanted) in services:
                raise PoolExhausted(f"Port {wanted}/{protocol} is reserved for a service on all nodes.")
            if (protocol, wanted) in busy:  # it may never end
                raise NetworkError(f"Port {wanted}/{protocol} is in use by a program on this node's host.")
            port = wanted
        else:
            port = self._pick(protocol, busy)
        self._held.add((protocol, port))
        return port

    def release(self, keys: Iterable[PortKey]) -> None:
        self._held.difference_update(keys)

    def _pick(self, protocol: str, busy: set[PortKey]) -> int:
        """Choose ports in a circle, too: a client of the former holder should reach nothing, and no other container."""
        for step in range(len(self._dynamic)):
            port = self._dynamic[(self._next + step) % len(self._dynamic)]
            if (protocol, port) not in busy:
                self._next = port - self._dynamic.start + 1
                return port
        bounds = f"{self._dynamic.start} to {self._dynamic.stop - 1}"
        raise PoolExhausted(f"No {protocol} port in the range {bounds} is free on this node.")
