"""A container's network interfaces, and the names of their ends on the host."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

INTERFACES_MAX = 8


@dataclass(frozen=True, slots=True)
class NetworkSpec:
    """One interface, a veth pair on a bridge of the host: `eth0`, and `more` as eth1, eth2, ..."""

    bridge: str
    address: str
    """IPv4 address with prefix length: "10.77.1.5/24"."""
    gateway: str | None = None
    mac: str | None = None
    mtu: int | None = None
    address6: str | None = None
    gateway6: str | None = None
    rate_in: int = 0
    """Bytes per second that reach the container; 0: not limited."""
    nameserver: str | None = None
    """None: the image's own resolv.conf."""
    search: str | None = None
    """Domains in which short names are looked up, separated by blanks."""
    more: tuple[NetworkSpec, ...] = ()
    """Further interfaces; they have no gateway and no interfaces of their own."""
    group: str = ""
    """Containers of one group belong to one owner and share one network namespace with this interface; "": it has its
    own."""


def host_end(cgroup: str, index: int = 0) -> str:
    """Name the host's end of a veth pair: the same for the same container, at most 15 characters."""
    return "ff" + hashlib.sha256(cgroup.encode()).hexdigest()[:12] + (str(index) if index else "")


def host_ends(cgroup: str) -> list[str]:
    first = host_end(cgroup)
    return [first, *(f"{first}{index}" for index in range(1, INTERFACES_MAX))]
