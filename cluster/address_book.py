"""Decide which addresses of other nodes a firewall admits, without any message when a container starts or exits.

Two nodes *exchange* listings of their tasks when their containers first need each other. Each then admits the other's
addresses for the owners that they have in common. A listing never expires and is never revoked, so connections do not
depend on running agents.

A listing becomes wrong when one of its addresses passes to another owner. The node that reuses the address prevents
the harm alone. It records what it has disclosed to each peer, and *fences* the address: no packets pass between it
and that peer until the peer has acknowledged a newer listing. A peer for which there is no such record is not
*cleared*, and no packets pass at all until the first exchange. Isolation therefore depends neither on clocks nor on the
delivery of any message.

A new task must reach a service whose agent cannot admit it. Every listing therefore includes the node's service
instances, and the peer *guards* them: it lets only their owner's containers send to them. Once the peer has
acknowledged an instance, the check is *delegated*, and the instance accepts the peer's whole pool until it exits.

Published ports and the gateway connect from the peer's host address, which every container trusts. The fence of a
former instance's address therefore applies to that host too, for as long as `backend_fences.py` reports a stale route.

A listing also has the *scopes* of the tasks in projects. The node that checks a packet's owner separates the owner's
projects by them. An address that passes to another scope is fenced as if it had passed to another owner.

`host_access.py` extends the listings and fences to the accounts of the hosts.

After each event, the caller must apply `take_changes` and store the affected peer before it sends a listing or starts
a container.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from ipaddress import ip_address, ip_network
from math import inf
from typing import NamedTuple

import msgspec

from cluster import host_access
from cluster.host_access import EVERYONE, Gateway, HostEntry, Target, Uids

INTRODUCTION_INTERVAL_S = 1.0
"""A node starts at most one exchange in this time that no container has requested."""
SETTLED_AGE_MIN_S = 2.0
DEPARTED_MAX = 20_000
PARSE_CACHE_SIZE = 8192
THIS_NODE = ""


class TaskAddresses(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """A running task on any node: its owner, its job, and its addresses."""

    owner: str
    job: int
    index: int
    addresses: tuple[str, ...]


class Scope(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fields of a task's spec that decide which of its owner's tasks it is separated from."""

    project: str = ""
    segments: tuple[str, ...] = ()
    is_isolated: bool = False


PLAIN = Scope()


class Listing(msgspec.Struct, frozen=True, array_like=True):
    """A node's tasks. A request has all of them, and a response has those of the request's owners."""

    version: int
    pools: tuple[str, ...]
    tasks: tuple[TaskAddresses, ...]
    services: tuple[TaskAddresses, ...]
    """The instances that the receiver must guard."""
    targets: tuple[Target, ...] = ()
    """The addresses that the receiver watches, and those of open services."""
    scopes: dict[str, Scope] | None = None
    """The scopes of the listed addresses that are not PLAIN. It is None if the sender runs release 0.10."""


class Admitted(msgspec.Struct, frozen=True, gc=False):
    """The local containers with this owner's mark accept packets from a remote address."""

    mark: int
    address: str


class Cleared(msgspec.Struct, frozen=True, gc=False):
    """Local containers may send packets to a pool of the peer with this mark."""

    mark: int
    pool: str


class Fenced(msgspec.Struct, frozen=True, gc=False):
    """A local address may not exchange packets with the peer with this mark."""

    mark: int
    address: str


class Guarded(msgspec.Struct, frozen=True, gc=False):
    """Exactly the local containers that admit this remote address may exchange packets with it, even if fenced.

    If the address has passed to another owner, its own node has retired it.
    """

    address: str


class Retired(msgspec.Struct, frozen=True, gc=False):
    """The peer with this mark may still guard a fenced address, which therefore accepts not even guarded senders."""

    mark: int
    address: str


class Delegated(msgspec.Struct, frozen=True, gc=False):
    """A local address accepts packets from all containers of the peer with this mark."""

    mark: int
    address: str


class Misrouted(msgspec.Struct, frozen=True, gc=False):
    """A peer's host may not connect to a local address, because it may still route another owner's service there."""

    host: str
    address: str


Entry = Admitted | Cleared | Fenced | Guarded | Retired | Delegated | Misrouted | HostEntry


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
    services: tuple[TaskAddresses, ...] | None = None
    """The `services` of that listing."""
    disclosed_services: dict[str, int] = {}
    """The local addresses that the peer may guard or route to, with the version of the latest listing."""
    delegated: frozenset[TaskAddresses] = frozenset()
    """The local instances that are in a listing that the peer has acknowledged, and in all later ones."""
    host: str = ""
    """The address of the peer's host, if it is known."""
    targets: tuple[Target, ...] = ()
    """The addresses in the `services` and `targets` of the peer's listing."""
    watched: frozenset[str] = frozenset()
    """The local addresses to which the accounts of the peer's host have tried to connect."""
    scopes: dict[str, Scope] | None = None
    """The `scopes` of the addresses in `tasks`."""
    disclosed_scopes: dict[str, dict[Scope, int]] = {}
    """The scopes with which each address is in `disclosed`, with their latest versions. It is absent if only PLAIN."""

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

    def __init__(
        self,
        pools: tuple[str, ...],
        version: int,
        saved: Mapping[str, Peer],
        stale_addresses: Callable[[str], Iterable[str]] = lambda _node: (),
    ) -> None:
        """`version` should exceed the versions of all earlier agents of this node.

        `stale_addresses` returns the local addresses to which a peer may still route a former instance's service.
        """
        self._stale_addresses = stale_addresses
        self.peers = dict(saved)
        self.revision = 0
        """Counts the changes of local and remote tasks."""
        self.uids: dict[str, tuple[int, ...]] = {}
        self.unknown_owners: set[str] = set()
        """The owners whose accounts the caller must look up and pass to `set_uids`."""
        self._open: set[str] = set()
        self._open_services: set[str] = set()
        self._misrouting_peers: set[str] = set()
        self._pools = pools
        self._version = max([version, *map(_latest_local_version, saved.values())])
        self._local: dict[str, _Local] = {}
        self._local_tasks: set[TaskAddresses] = set()
        self._services: set[TaskAddresses] = set()
        self._owner_at: dict[str, str] = {}
        self._scope_at: dict[str, Scope] = {}
        """The scopes of the local addresses that are not PLAIN."""
        self._project_owners: set[str] = set()
        """Includes every owner who has a local or listed task that is not PLAIN."""
        self.has_scope_changes = False
        """Whether the result of `take_scopes` may differ from its previous one."""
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

    def attach(
        self,
        name: str,
        mark: int,
        tasks: tuple[TaskAddresses, ...],
        since_s: float,
        *,
        is_open: bool = False,
        scope: Scope = PLAIN,
    ) -> None:
        """Record the tasks that share a set of local addresses. `mark` identifies their owner in the firewall."""
        owner = tasks[0].owner
        self.detach(name)
        self._local[name] = _Local(tasks, self._next_version(), since_s)
        self._local_tasks.update(tasks)
        self._update_delegations(tasks)
        self._note_owners([owner])
        self._open.update(tasks[0].addresses if is_open else ())
        if scope != PLAIN:
            self._scope_at.update(dict.fromkeys(tasks[0].addresses, scope))
            self._project_owners.add(owner)
        self.has_scope_changes |= owner in self._project_owners
        for address in tasks[0].addresses:
            self._owner_at[address] = owner
            for node, peer in self.peers.items():
                if address in peer.disclosed and self._is_misattributed(peer, address):
                    self._set_entries(node, self._entries[node] | _fence(peer, address))
                    if address in peer.disclosed_services:
                        self._misrouting_peers.add(node)
                elif address in peer.disclosed and self._has_outdated_scope(peer, address):
                    self._set_entries(node, self._entries[node] | _container_fence(peer, address))
        if self._marks.get(owner) != mark:
            self._assign_mark(owner, mark)

    def detach(self, name: str) -> None:
        self.revision += 1
        local = self._local.pop(name, None)
        if local:
            for address in local.tasks[0].addresses:
                self._owner_at.pop(address, None)
                self._scope_at.pop(address, None)
                self._open.discard(address)
                self._open_services.discard(address)
            self.has_scope_changes |= local.tasks[0].owner in self._project_owners
            self._local_tasks.difference_update(local.tasks)
            self._services.difference_update(local.tasks)
            self._update_delegations(local.tasks)

    def mark_service(self, name: str) -> None:
        """Have the peers guard an attached container. If it is open, they let all accounts connect instead."""
        tasks = self._local[name].tasks
        if self._open.isdisjoint(tasks[0].addresses):
            self._services.update(tasks)
        else:
            self._open_services.update(tasks[0].addresses)
        self._local[name] = self._local[name]._replace(version=self._next_version(), since_s=-inf)

    def retire_service(self, name: str) -> list[str]:
        """Record that all peers may route to an instance that is about to be detached. Return the changed peers.

        Routes come from the scheduler's announcements, so a peer can have one without any listing.
        """
        task = self._local[name].tasks[0]
        version = self._next_version()
        changed = []
        for node, peer in self.peers.items():
            if peer.is_polled or task in peer.delegated:
                continue
            changed.append(node)
            for address in task.addresses:
                peer.disclosed.setdefault(address, {})[task.owner] = version
                peer.disclosed_services[address] = version
        return changed

    def take_misrouting_peers(self) -> list[str]:
        """Return the peers whose hosts were fenced since the last call. Their packets cause no exchange."""
        nodes = sorted(self._misrouting_peers)
        self._misrouting_peers.clear()
        return nodes

    def update_misrouted(self, nodes: Iterable[str]) -> None:
        """Apply a change of the stale addresses of these peers, or of the use of such an address."""
        for node in nodes:
            if node in self.peers:
                self._update_entries(node)

    def misrouted_addresses(self, node: str) -> list[str]:
        """Return the addresses of local containers to which a peer may route another service."""
        return [address for address in self._stale_addresses(node) if address in self._owner_at]

    def _update_delegations(self, tasks: tuple[TaskAddresses, ...]) -> None:
        for node, peer in self.peers.items():
            if peer.delegated and not peer.delegated.isdisjoint(tasks):
                self._update_entries(node)

    def _assign_mark(self, owner: str, mark: int) -> None:
        former_owners = [other for other, other_mark in self._marks.items() if other_mark == mark]
        for former in former_owners:
            del self._marks[former]
        self._marks[owner] = mark
        self._set_entries(THIS_NODE, {*host_access.local_entries(self._marks, self.uids)})
        for node, owners in self._owners.items():
            if not owners.isdisjoint([owner, *former_owners]):
                self._update_entries(node)

    # --- Host accounts

    def set_uids(self, uids: Uids) -> bool:
        """Record the accounts of some owners, and return whether any firewall entries depend on a change."""
        changed = {owner for owner in uids if uids[owner] != self.uids.get(owner, ())}
        self.uids.update(uids)
        self.unknown_owners.difference_update(uids)
        if changed:
            self._set_entries(THIS_NODE, {*host_access.local_entries(self._marks, self.uids)})
            for node, peer in self.peers.items():
                if any(target.owner in changed for target in peer.targets):
                    self._update_entries(node)
        return bool(changed)

    def forget_departed_owners(self) -> None:
        remote_owners = (target.owner for peer in self.peers.values() for target in peer.targets)
        self.set_uids(dict.fromkeys(departed := self.uids.keys() - {*self._owner_at.values(), *remote_owners}, ()))
        self.uids = {owner: uids for owner, uids in self.uids.items() if owner not in departed}

    def watch(self, node: str, address: str) -> None:
        """Include a local address in the listings for a peer, until one of them finds it unused."""
        if address in self._owner_at:
            self.peers[node].watched |= {address}

    def peer_to_watch(self, source: str, destination: str) -> str | None:
        """Return the peer that must watch the destination of a held packet, if an account of this host has sent it."""
        return None if source in self._owner_at else self._node_at(destination)

    def _note_owners(self, owners: Iterable[str]) -> None:
        self.unknown_owners.update(owner for owner in owners if owner not in self.uids)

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

    def set_host(self, node: str, host: str) -> None:
        self.peers[node].host = host
        self._update_entries(node)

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

    def on_peer_restarted(self, node: str) -> None:
        """Introduce the local services again, because the peer may have been rebooted or upgraded."""
        if (self._services or self._open_services) and node in self.peers:
            self.peers[node].introduced = 0

    def reset_disclosures(self, node: str) -> None:
        """Record that a peer may have received local addresses outside of an exchange."""
        peer = self.peers[node]
        peer.recorded_since = self._version
        peer.is_cleared = False
        peer.disclosed = {}
        peer.disclosed_scopes = {}
        peer.delegated = frozenset()
        peer.introduced = 0
        self._update_entries(node)

    def on_polled(self, node: str, tasks: tuple[TaskAddresses, ...]) -> None:
        if node in self.peers and self.peers[node].is_polled:
            self.peers[node].services = None
            self.peers[node].targets = ()
            self.peers[node].scopes = None
            self.peers[node].is_cleared = True  # A peer withdraws its delegations when it is polled.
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
        self._store_listing(node, request, (task for task in request.tasks if task.owner in common_owners))
        response = self._disclose(node, (task for task in self.local_tasks() if task.owner in common_owners))
        self._update_entries(node)
        # Nothing acknowledges a response, so only a request of this node can lift a fence or delegate a check.
        if self.is_open(node) and (peer.services is None or self._services <= peer.delegated):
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
        stored_owners = {task.owner for task in (*response.tasks, *request.services)}
        stored_owners.update(owner for target in request.targets for owner in target.audiences)
        _drop_replaced_disclosures(peer, request.version, stored_owners)
        for local in self._local.values():
            if local.version < request.version and local.tasks[0] in self._services:
                peer.delegated = peer.delegated.union(local.tasks)
        peer.is_cleared = True
        peer.introduced = max(peer.introduced, request.version)
        if response.version > peer.version:
            self._store_listing(node, response, response.tasks)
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

    def peers_without_scopes(self) -> list[str]:
        """Return the peers with which addresses were last exchanged while one of the nodes ran release 0.10."""
        return [node for node, peer in self.peers.items() if peer.scopes is None and (peer.tasks or peer.disclosed)]

    def _disclose(self, node: str, tasks: Iterable[TaskAddresses]) -> Listing:
        tasks = tuple(tasks)
        services = tuple(sorted(self._services))
        peer = self.peers[node]
        peer.watched = frozenset(address for address in peer.watched if address in self._owner_at)
        addresses = sorted(peer.watched | self._open_services)
        targets = tuple(Target(address, self._owner_at[address], address in self._open) for address in addresses)
        version = self._next_version()
        listed = (address for task in (*tasks, *services) for address in task.addresses)
        scopes = self._disclose_scopes(peer, (*addresses, *listed), version)
        listing = Listing(version, self._pools, tasks, services, targets, scopes)
        for target in targets:
            peer.disclosed.setdefault(target.address, {}).update(dict.fromkeys(target.audiences, listing.version))
        if not peer.delegated <= self._services:
            peer.delegated &= self._services
            self._update_entries(node)
        for task in (*listing.tasks, *services):
            for address in task.addresses:
                peer.disclosed.setdefault(address, {})[task.owner] = listing.version
        for task in services:
            peer.disclosed_services.update(dict.fromkeys(task.addresses, listing.version))
        return listing

    def _disclose_scopes(self, peer: Peer, addresses: Iterable[str], version: int) -> dict[str, Scope]:
        """Record and return the scopes of a listing. Call this before its addresses are added to `peer.disclosed`."""
        scopes = {}
        for address in addresses:
            if address in self._scope_at:
                scopes[address] = self._scope_at[address]
            if address in scopes or address in peer.disclosed_scopes:
                scope = scopes.get(address, PLAIN)
                peer.disclosed_scopes[address] = _disclosed_scopes(peer, address) | {scope: version}
        return scopes

    def _store_listing(self, node: str, listing: Listing, relevant_tasks: Iterable[TaskAddresses]) -> None:
        peer = self.peers[node]
        peer.version = listing.version
        peer.services = listing.services
        instances = (Target(address, task.owner) for task in listing.services for address in task.addresses)
        peer.targets = tuple(each for each in (*instances, *listing.targets) if is_within(each.address, peer.pools))
        distinct_tasks = dict.fromkeys((*relevant_tasks, *listing.services))
        peer.scopes = None
        if (scopes := listing.scopes) is not None:
            peer.scopes = {each: scopes[each] for task in distinct_tasks for each in task.addresses if each in scopes}
        self._set_tasks(node, tuple(distinct_tasks))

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
        former_owners = self._owners.get(node, ())
        self._owners[node] = {task.owner for task in tasks}
        self._project_owners.update(_project_owners(peer))
        self.has_scope_changes |= not self._project_owners.isdisjoint((*former_owners, *self._owners[node]))
        self._note_owners(target.owner for target in peer.targets)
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

    def blocking_peer(self, source: str, destination: str, *, is_separated: bool = False) -> str | None:
        """Return the peer with which an exchange could allow a held packet. No delegation applies to it.

        `is_separated` is the verdict of the two addresses' scopes, of which the remote one may be outdated.
        """
        is_outbound = source in self._owner_at
        local, remote = (source, destination) if is_outbound else (destination, source)
        node = self._node_at(remote)
        mark = self._marks.get(self._owner_at.get(local, ""))
        if node is None or mark is None:
            return None
        peer = self.peers[node]
        entries = self._entries[node]
        is_admitted = Admitted(mark, remote) in entries
        is_allowed = is_admitted if Guarded(remote) in entries else Fenced(peer.mark, local) not in entries
        if not is_outbound:
            is_allowed = is_allowed and is_admitted and Retired(peer.mark, local) not in entries
        return None if peer.is_cleared and is_allowed and not is_separated else node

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

    def take_scopes(self) -> dict[tuple[str, str], Scope]:
        """Return the scope of each known (owner, address), for the owners who have both projects and local tasks."""
        self.has_scope_changes = False
        self._project_owners = {self._owner_at[address] for address in self._scope_at}
        self._project_owners.update(*map(_project_owners, self.peers.values()))
        owners = self._project_owners & self.local_owners()
        local = ((owner, address) for address, owner in self._owner_at.items() if owner in owners)
        scopes = {(owner, address): self._scope_at.get(address, PLAIN) for owner, address in local}
        for node, peer in self.peers.items():
            if peer.scopes is None or owners.isdisjoint(self._owners.get(node, ())):
                continue
            for task in peer.tasks:
                for address in task.addresses:
                    if task.owner in owners and is_within(address, peer.pools):
                        scopes[task.owner, address] = peer.scopes.get(address, PLAIN)
        return scopes

    def _has_outdated_scope(self, peer: Peer, address: str) -> bool:
        """Return whether a peer that checks scopes may have another one for a disclosed address that is in use."""
        if peer.scopes is None or address not in self._owner_at:
            return False
        return _disclosed_scopes(peer, address).keys() != {self._scope_at.get(address, PLAIN)}

    def _is_misattributed(self, peer: Peer, address: str) -> bool:
        owner = self._owner_at.get(address)
        audiences = (owner, EVERYONE) if address in self._open else (owner,)
        return owner is not None and any(disclosed not in audiences for disclosed in peer.disclosed[address])

    def _update_entries(self, node: str) -> None:
        peer = self.peers[node]
        entries: set[Entry] = {*host_access.remote_entries(peer.targets, self.uids)}
        entries.update(Gateway(_gateway(pool)) for pool in peer.pools)
        for task in peer.tasks:
            for address in task.addresses:
                # The addresses of additional networks are not routed, and other nodes may use them too.
                if task.owner in self._marks and is_within(address, peer.pools):
                    entries.add(Admitted(self._marks[task.owner], address))
        for task in peer.services or ():
            entries.update(Guarded(address) for address in task.addresses if is_within(address, peer.pools))
        for task in peer.delegated & self._local_tasks:
            routed_addresses = (address for address in task.addresses if is_within(address, self._pools))
            entries.update(Delegated(peer.mark, address) for address in routed_addresses)
        if peer.is_cleared or peer.is_polled:
            entries.update(Cleared(peer.mark, pool) for pool in peer.pools)
        for address in peer.disclosed:
            if self._is_misattributed(peer, address):
                entries |= _fence(peer, address)
            elif self._has_outdated_scope(peer, address):
                entries |= _container_fence(peer, address)
        for address in self.misrouted_addresses(node):
            entries |= _host_fence(peer, address)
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


def _fence(peer: Peer, address: str) -> set[Entry]:
    entries = _container_fence(peer, address)
    return entries | _host_fence(peer, address) if address in peer.disclosed_services else entries


def _container_fence(peer: Peer, address: str) -> set[Entry]:
    entries: set[Entry] = {Fenced(peer.mark, address)}
    if address in peer.disclosed_services:
        entries.add(Retired(peer.mark, address))
    return entries


def _host_fence(peer: Peer, address: str) -> set[Entry]:
    has_same_family = (":" in peer.host) == (":" in address)
    return {Misrouted(peer.host, address)} if peer.host and has_same_family else set()


def _drop_replaced_disclosures(peer: Peer, acknowledged: int, common_owners: set[str]) -> None:
    """Keep only the part of the acknowledged listing that the peer has stored, and all later listings."""
    services = peer.disclosed_services.items()
    peer.disclosed_services = {address: version for address, version in services if version >= acknowledged}
    for address, owners in list(peer.disclosed.items()):
        for owner, version in list(owners.items()):
            if version < acknowledged or (version == acknowledged and owner not in common_owners):
                del owners[owner]
        if not owners:
            del peer.disclosed[address]
    for address, scopes in list(peer.disclosed_scopes.items()):
        peer.disclosed_scopes[address] = {
            scope: version for scope, version in scopes.items() if version >= acknowledged
        }
        if address not in peer.disclosed or peer.disclosed_scopes[address].keys() <= {PLAIN}:
            del peer.disclosed_scopes[address]


def _disclosed_scopes(peer: Peer, address: str) -> dict[Scope, int]:
    if address in peer.disclosed_scopes:
        return peer.disclosed_scopes[address]
    return {PLAIN: max(peer.disclosed[address].values())} if address in peer.disclosed else {}


def _project_owners(peer: Peer) -> set[str]:
    scopes = peer.scopes
    return {task.owner for task in peer.tasks if not scopes.keys().isdisjoint(task.addresses)} if scopes else set()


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
def _gateway(pool: str) -> str:
    return str(ip_network(pool).network_address + 1)


@lru_cache(PARSE_CACHE_SIZE)
def _number(address: str) -> int:
    return int(ip_address(address))


@lru_cache(PARSE_CACHE_SIZE)
def _span(pool: str) -> range:
    network = ip_network(pool)
    return range(int(network[0]), int(network[-1]) + 1)
