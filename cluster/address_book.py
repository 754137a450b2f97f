"""Decide which addresses of other nodes a firewall admits, without any message when a container starts or exits.

Two nodes *exchange* listings of their tasks when their containers first need each other. Each then admits the other's
addresses for the owners that they have in common. A listing never expires and is never revoked, so connections do not
depend on running agents.

A listing becomes wrong when one of its addresses passes to another owner. The node that reuses the address prevents
the harm alone. It records what it has disclosed to each peer, and *fences* the address: packets from it cannot leave
for that peer until the peer has acknowledged a newer listing. A peer for which there is no such record is not
*cleared*, and receives no packets at all until the first exchange. Isolation therefore depends neither on clocks nor
on the delivery of any message.

After each event, the caller must apply `take_changes` and store the affected peer before it sends a listing or starts
a container.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from ipaddress import ip_address, ip_network
from math import inf
from typing import NamedTuple

import msgspec

INTRODUCTION_INTERVAL_S = 1.0
"""A node starts at most one exchange in this time that no container has requested."""
SETTLED_AGE_MIN_S = 2.0
DEPARTED_MAX = 20_000
PARSE_CACHE_SIZE = 8192


class TaskAddresses(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """A running task on any node: its owner, its job, and its addresses."""

    owner: str
    job: int
    index: int
    addresses: tuple[str, ...]


class Listing(msgspec.Struct, frozen=True, array_like=True):
    """A node's tasks. A request has all of them, and a response has those of the request's owners."""

    version: int
    pools: tuple[str, ...]
    tasks: tuple[TaskAddresses, ...]


class Admitted(msgspec.Struct, frozen=True, gc=False):
    """The local containers with this owner's mark accept packets from a remote address."""

    mark: int
    address: str


class Cleared(msgspec.Struct, frozen=True, gc=False):
    """Local containers may send packets to a pool of the peer with this mark."""

    mark: int
    pool: str


class Fenced(msgspec.Struct, frozen=True, gc=False):
    """A local address may not send packets to the peer with this mark."""

    mark: int
    address: str


Entry = Admitted | Cleared | Fenced


class Peer(msgspec.Struct):
    """The state that this node shares with another node."""

    pools: tuple[str, ...]
    is_polled: bool
    """Whether the two nodes fetch each other's tasks after every change."""
    recorded_since: int
    """The local version after which `disclosed` is complete."""
    is_cleared: bool = False
    """Whether the peer admits only what `disclosed` contains."""
    disclosed: dict[str, dict[str, int]] = {}
    """For each local address, the owners for which the peer may admit it, with the version of the latest listing."""
    introduced: int = 0
    """The local version up to which the peer needs no introduction."""
    tasks: tuple[TaskAddresses, ...] = ()
    version: int = 0
    """The version of the peer's listing that `tasks` comes from."""

    @property
    def mark(self) -> int:
        """A number that identifies the peer in the firewall. Its first pool is an IPv4 network of its own."""
        return _span(self.pools[0]).start


class _Local(NamedTuple):
    """The tasks that share one set of local addresses."""

    tasks: tuple[TaskAddresses, ...]
    version: int
    since_s: float


class AddressBook:
    """One node's local tasks, the listings of its peers, and the firewall entries that follow from them."""

    def __init__(self, pools: tuple[str, ...], version: int, saved: Mapping[str, Peer]) -> None:
        """`version` should exceed the versions of all earlier agents of this node."""
        self.peers = dict(saved)
        self.revision = 0
        """Counts the changes of local and remote tasks."""
        self._pools = pools
        self._version = max([version, *map(_latest_local_version, saved.values())])
        self._local: dict[str, _Local] = {}
        self._owner_at: dict[str, str] = {}
        self._marks: dict[str, int] = {}
        self._by_job: dict[int, dict[str, list[TaskAddresses]]] = {}
        self._owners: dict[str, set[str]] = {}
        """The owners in each peer's listing."""
        self._entries: dict[str, set[Entry]] = {}
        self._removed: set[Entry] = set()
        self._added: set[Entry] = set()
        self._requested: dict[str, int] = {}
        """The version of the latest request to each peer."""
        self._departed: dict[str, int] = {}
        """The last version of recently forgotten peers, whose older listings may still be in transit."""
        for name, peer in saved.items():
            self._set_tasks(name, peer.tasks)
            self._update_entries(name)

    # --- Local containers

    def attach(self, name: str, mark: int, tasks: tuple[TaskAddresses, ...], since_s: float) -> None:
        """Record the tasks that share a set of local addresses. `mark` identifies their owner in the firewall."""
        owner = tasks[0].owner
        self.revision += 1
        self._local[name] = _Local(tasks, self._next_version(), since_s)
        for address in tasks[0].addresses:
            self._owner_at[address] = owner
            for node, peer in self.peers.items():
                if address in peer.disclosed and self._is_misattributed(peer, address):
                    self._set_entries(node, self._entries[node] | {Fenced(peer.mark, address)})
        if self._marks.get(owner) != mark:
            self._assign_mark(owner, mark)

    def detach(self, name: str) -> None:
        self.revision += 1
        local = self._local.pop(name, None)
        if local:
            for address in local.tasks[0].addresses:
                self._owner_at.pop(address, None)

    def _assign_mark(self, owner: str, mark: int) -> None:
        former_owners = [other for other, other_mark in self._marks.items() if other_mark == mark]
        for former in former_owners:
            del self._marks[former]
        self._marks[owner] = mark
        for node, owners in self._owners.items():
            if not owners.isdisjoint([owner, *former_owners]):
                self._update_entries(node)

    # --- Membership

    def set_peer(self, node: str, pools: tuple[str, ...], *, is_polled: bool) -> list[str]:
        """Add or update a peer, which replaces any peer with an overlapping pool. Return the changed peers."""
        peer = self.peers.get(node)
        if peer is not None and peer.pools == pools:
            if peer.is_polled == is_polled:
                return []
            peer.is_polled = is_polled
            self.reset_disclosures(node)
            return [node]
        replaced = [name for name, other in self.peers.items() if name == node or overlap(pools, other.pools)]
        for name in replaced:
            self.forget(name)
        self.peers[node] = Peer(pools, is_polled, self._version, version=self._departed.pop(node, 0))
        self._update_entries(node)
        return [*replaced, node]

    def forget(self, node: str) -> None:
        if node in self.peers:
            self._set_tasks(node, ())
            self._set_entries(node, set())
            self._departed[node] = self.peers[node].version
            if len(self._departed) > DEPARTED_MAX:
                oldest = next(iter(self._departed))
                del self._departed[oldest]
            del self.peers[node], self._entries[node], self._owners[node]
            self._requested.pop(node, None)

    def reset_disclosures(self, node: str) -> None:
        """Record that a peer may have received local addresses outside of an exchange."""
        peer = self.peers[node]
        peer.recorded_since = self._version
        peer.is_cleared = False
        peer.disclosed = {}
        peer.introduced = 0
        self._update_entries(node)

    def on_polled(self, node: str, tasks: tuple[TaskAddresses, ...]) -> None:
        if node in self.peers and self.peers[node].is_polled:
            self._set_tasks(node, tasks)
            self._update_entries(node)

    # --- Exchanges

    def request(self, node: str) -> Listing:
        """Begin an exchange, and return the listing to send."""
        listing = self._disclose(node, self.local_tasks())
        self._requested[node] = listing.version
        return listing

    def on_request(self, node: str, request: Listing) -> Listing | int:
        """Return the response to a peer's listing. If the listing is outdated, return the version to exceed."""
        peer = self.peers[node]
        if request.version <= peer.version:
            return peer.version
        common_owners = {task.owner for task in request.tasks} & self.local_owners()
        peer.version = request.version
        self._set_tasks(node, tuple(task for task in request.tasks if task.owner in common_owners))
        response = self._disclose(node, (task for task in self.local_tasks() if task.owner in common_owners))
        self._update_entries(node)
        # Nothing acknowledges a response, so only a request of this node can lift a fence.
        if self.is_open(node):
            peer.introduced = response.version
        return response

    def on_response(self, node: str, request: Listing, response: Listing | int) -> bool:
        """Finish an exchange, and return whether it has succeeded."""
        if isinstance(response, int):
            self._version = max(self._version, response)
            return False
        peer = self.peers.get(node)
        if peer is None or request.version <= peer.recorded_since or response.pools != peer.pools:
            return False
        _drop_replaced_disclosures(peer, request.version, {task.owner for task in response.tasks})
        peer.is_cleared = True
        peer.introduced = max(peer.introduced, request.version)
        if response.version > peer.version:
            peer.version = response.version
            self._set_tasks(node, response.tasks)
        self._update_entries(node)
        return True

    def next_introduction(self, now_s: float) -> str | None:
        """Return the next peer that has not received a long-running local container, if there is one.

        Introductions let such containers connect for the first time while an agent is down. A container qualifies once
        it has run for as long as a round of all peers takes. Its cost per second is then the same in any cluster.
        """
        settled_s = now_s - max(SETTLED_AGE_MIN_S, len(self.peers) * INTRODUCTION_INTERVAL_S)
        version = max((local.version for local in self._local.values() if local.since_s <= settled_s), default=0)
        due = (node for node, peer in self.peers.items() if peer.introduced < version and not peer.is_polled)
        return min(due, key=lambda node: self._requested.get(node, -inf), default=None)

    def _disclose(self, node: str, tasks: Iterable[TaskAddresses]) -> Listing:
        listing = Listing(self._next_version(), self._pools, tuple(tasks))
        disclosed = self.peers[node].disclosed
        for task in listing.tasks:
            for address in task.addresses:
                disclosed.setdefault(address, {})[task.owner] = listing.version
        return listing

    def _next_version(self) -> int:
        self._version += 1
        return self._version

    def _set_tasks(self, node: str, tasks: tuple[TaskAddresses, ...]) -> None:
        peer = self.peers[node]
        for job in {task.job for task in peer.tasks} & self._by_job.keys():
            self._by_job[job].pop(node, None)
            if not self._by_job[job]:
                del self._by_job[job]
        if tasks != peer.tasks:
            self.revision += 1
        peer.tasks = tasks
        self._owners[node] = {task.owner for task in tasks}
        for task in tasks:
            self._by_job.setdefault(task.job, {}).setdefault(node, []).append(task)

    # --- Queries

    def local_tasks(self) -> Iterator[TaskAddresses]:
        for local in self._local.values():
            yield from local.tasks

    def is_open(self, node: str) -> bool:
        """Return whether all local containers may send packets to a peer."""
        return self.peers[node].is_cleared and not any(isinstance(entry, Fenced) for entry in self._entries[node])

    def accepts_pools(self, pools: tuple[str, ...]) -> bool:
        """Return whether a node with these pools can be a peer. Its addresses must differ from the local ones."""
        return bool(pools) and not overlap(pools, self._pools)

    def local_owners(self) -> frozenset[str]:
        return frozenset(self._owner_at.values())

    def remote_tasks(self, job: int) -> Mapping[str, list[TaskAddresses]]:
        """Return a job's tasks by node, according to the latest listings."""
        return self._by_job.get(job, {})

    def blocking_peer(self, source: str, destination: str) -> str | None:
        """Return the peer with which an exchange could allow a packet that the entries do not allow."""
        if source in self._owner_at:
            node = self._node_at(destination)
            if node is None:
                return None
            peer = self.peers[node]
            is_allowed = peer.is_cleared and Fenced(peer.mark, source) not in self._entries[node]
        else:
            node = self._node_at(source)
            mark = self._marks.get(self._owner_at.get(destination, ""))
            if node is None or mark is None:
                return None
            is_allowed = Admitted(mark, source) in self._entries[node]
        return None if is_allowed else node

    def _node_at(self, address: str) -> str | None:
        for node, peer in self.peers.items():
            if is_within(address, peer.pools):
                return node
        return None

    # --- Firewall entries

    def entries(self) -> list[Entry]:
        return [entry for entries in self._entries.values() for entry in entries]

    def take_changes(self) -> tuple[set[Entry], set[Entry]]:
        """Return the entries that were removed and added since the last call."""
        changes = self._removed, self._added
        self._removed = set()
        self._added = set()
        return changes

    def _is_misattributed(self, peer: Peer, address: str) -> bool:
        owner = self._owner_at.get(address)
        return owner is not None and any(disclosed != owner for disclosed in peer.disclosed[address])

    def _update_entries(self, node: str) -> None:
        peer = self.peers[node]
        entries: set[Entry] = set()
        for task in peer.tasks:
            for address in task.addresses:
                # The addresses of additional networks are not routed, and other nodes may use them too.
                if task.owner in self._marks and is_within(address, peer.pools):
                    entries.add(Admitted(self._marks[task.owner], address))
        if peer.is_cleared or peer.is_polled:
            entries.update(Cleared(peer.mark, pool) for pool in peer.pools)
        misattributed = (address for address in peer.disclosed if self._is_misattributed(peer, address))
        entries.update(Fenced(peer.mark, address) for address in misattributed)
        self._set_entries(node, entries)

    def _set_entries(self, node: str, entries: set[Entry]) -> None:
        previous = self._entries.get(node, set())
        self._entries[node] = entries
        removed = previous - entries
        added = entries - previous
        # A change cancels its opposite if `take_changes` has not returned that yet.
        self._removed |= removed - self._added
        self._added -= removed
        self._added |= added - self._removed
        self._removed -= added


def _drop_replaced_disclosures(peer: Peer, acknowledged: int, common_owners: set[str]) -> None:
    """Keep only the part of the acknowledged listing that the peer has stored, and all later listings."""
    for address, owners in list(peer.disclosed.items()):
        for owner, version in list(owners.items()):
            if version < acknowledged or (version == acknowledged and owner not in common_owners):
                del owners[owner]
        if not owners:
            del peer.disclosed[address]


def _latest_local_version(peer: Peer) -> int:
    disclosed = (version for owners in peer.disclosed.values() for version in owners.values())
    return max(peer.recorded_since, peer.introduced, *disclosed)


def overlap(pools: Iterable[str], others: tuple[str, ...]) -> bool:
    """Return whether two nodes' pools have an address in common."""
    return any(
        span.start < other.stop and other.start < span.stop
        for span in map(_span, pools)
        for other in map(_span, others)
    )


def is_within(address: str, pools: Iterable[str]) -> bool:
    number = _number(address)
    return any(number in _span(pool) for pool in pools)


@lru_cache(PARSE_CACHE_SIZE)
def _number(address: str) -> int:
    return int(ip_address(address))


@lru_cache(PARSE_CACHE_SIZE)
def _span(pool: str) -> range:
    network = ip_network(pool)
    return range(int(network[0]), int(network[-1]) + 1)
