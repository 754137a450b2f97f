"""The network between simulated hosts: latency, partitions, lost datagrams and reset connections."""

import hashlib
import itertools
import random
from collections.abc import Iterable, Mapping

from tests.simulation.edges.clock import Clock
lazy from tests.simulation.edges.sockets import Socket
lazy from tests.simulation.host import Host

LATENCY_S = 0.0005
FIRST_DESCRIPTOR = 1 << 24
"""Simulated sockets have descriptors above those of all real files."""


class Network:
    """The links between hosts. The host None stands for the clients, which no fault affects."""

    def __init__(self, clock: Clock, rng: random.Random, hosts: Mapping[str, Host]) -> None:
        self.clock = clock
        self.rng = rng
        self.loss = 0.0
        """The fraction of datagrams that are lost."""
        self.delay_s = 0.0
        """The highest additional delay of a packet."""
        self.reset_rate = 0.0
        """The fraction of TCP writes between hosts that reset their connection."""
        self.blocks_etcd = False
        """Whether the members of etcd cannot reach each other."""
        self.trace = hashlib.sha256()
        self.sockets: dict[int, Socket] = {}
        self.bound: dict[tuple[Host | None, int, int], list[Socket]] = {}
        """The bound sockets by host, socket type and port."""
        self.descriptors = itertools.count(FIRST_DESCRIPTOR)
        self.ports = itertools.cycle(range(32768, 61000))
        self._hosts = hosts
        self._cut: set[tuple[str, str]] = set()
        self._etcd_cut: set[tuple[str, str]] = set()

    def partition(self, *sides: Iterable[str]) -> None:
        """Cut all links between hosts on different sides."""
        for one, other in itertools.permutations(map(list, sides), 2):
            self._cut.update(itertools.product(one, other))
            self._etcd_cut.update(itertools.product(one, other))

    def heal_agents(self) -> None:
        """Reconnect the agents' gossip and calls, while etcd stays partitioned."""
        self._cut.clear()

    def heal_etcd(self) -> None:
        """Reconnect etcd's members and clients, while the agents stay partitioned."""
        self._etcd_cut.clear()

    def heal(self) -> None:
        self.heal_agents()
        self.heal_etcd()
        self.blocks_etcd = False
        self.loss = self.delay_s = self.reset_rate = 0.0

    def host_at(self, address: str, source: Host | None) -> Host | None:
        """Return the host that has this address, or whose containers have it."""
        if address.startswith("127."):
            return source
        for host in self._hosts.values():
            if address == host.address or address.startswith(host.container_prefix):
                return host
        return None

    def connects(self, source: Host | None, target: Host | None, *, etcd: bool = False) -> bool:
        if source is None or target is None:
            return (source or target).is_powered
        cut = self._etcd_cut if etcd else self._cut
        return source.is_powered and target.is_powered and (source.name, target.name) not in cut

    def latency_s(self, source: Host | None, target: Host | None) -> float:
        if source is target or source is None or target is None:
            return LATENCY_S
        return LATENCY_S + self.rng.random() * (LATENCY_S + self.delay_s)

    def bound_at(self, host: Host | None, kind: int, address: tuple[str, int]) -> Socket | None:
        for candidate in self.bound.get((host, kind, address[1]), ()):
            if candidate.address[0] in (address[0], "0.0.0.0"):
                return candidate
        return None

    def record(self, descriptor: int, size_bytes: int) -> None:
        self.trace.update(b"%f %d %d" % (self.clock.now_s, descriptor, size_bytes))
