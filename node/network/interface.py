"""A container's network interfaces and the names of their host ends."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace

from node.network.records import Interface

INTERFACES_MAX = 8


@dataclass(frozen=True, slots=True)
class NetworkSpec:
    """A container interface, which is a veth pair on a host bridge.

    This one is eth0, and `more` lists eth1, eth2 and so on.
    """

    bridge: str
    address: str
    """IPv4 address with prefix length: "10.77.1.5/24"."""
    gateway: str | None = None
    mac: str | None = None
    mtu: int | None = None
    address6: str | None = None
    gateway6: str | None = None
    rate_in: int = 0
    """The limit on incoming traffic in bytes per second, or 0 for no limit."""
    nameserver: str | None = None
    """The DNS server, or None to use the image's resolv.conf."""
    search: str | None = None
    """DNS search domains, separated by spaces."""
    more: tuple[NetworkSpec, ...] = ()
    """Additional interfaces. These have no gateway and no additional interfaces of their own."""
    group: str = ""
    """The name of a shared network namespace, or "" for a private one.

    All containers in a group have the same owner.
    """
    hides_address6: bool = False
    """Whether the container's host name resolves only to its IPv4 address."""

    def with_addresses(self, interfaces: Sequence[Interface]) -> NetworkSpec:
        """Return the spec for another container in the same networks."""
        first, *others = interfaces
        return replace(
            self,
            address=f"{first.address}/{self.address.partition('/')[2]}",
            address6=self.address6 and f"{first.address6}/{self.address6.partition('/')[2]}",
            mac=first.mac,
            more=tuple(spec.with_addresses([other]) for spec, other in zip(self.more, others, strict=True)),
        )


def host_end(cgroup: str, index: int = 0) -> str:
    """Return the name of the host end of a veth pair. It is stable for a container and has at most 15 characters."""
    suffix = str(index) if index else ""
    return "ff" + hashlib.sha256(cgroup.encode()).hexdigest()[:12] + suffix


def host_ends(cgroup: str) -> list[str]:
    first = host_end(cgroup)
    return [first, *(f"{first}{index}" for index in range(1, INTERFACES_MAX))]
