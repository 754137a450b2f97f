"""Track tasks on other nodes whose owners also have tasks on this node, for DNS and the firewall.

Each node gossips a `NetworkStatus` with its pools, its address, a version and short digests of its containers' owners.
When a status changes, every node that shares an owner with it requests that owner's tasks through an encrypted call. A
node therefore stores and receives only data about its own owners, and needs no home node or leader for this. A response
stays valid for as long as its sender is a cluster member.

A digest collision only causes an unnecessary request, because responses contain the full owner name. If containers are
not routed between nodes, a status contains only the pools and the address.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from ipaddress import ip_address, ip_network
from math import inf
from typing import NamedTuple

import msgspec
import trio

from cluster import MemberChanged, StateChanged
from cluster.errors import InvalidState
from node.base import logs
from node.base.errors import Busy, PeerError
from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork
from node.network.dns.names import NameQuery, TaskAddresses
from node.network.routes import Routes, has_route_to, sync_routes, usable
from node.network.rules import RemoteContainer
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler.model.task import AllocationId

KEY = "net"
METHOD = Method("network.tasks", msgpack(frozenset[str]), msgpack(list[TaskAddresses]))
DIGESTS_MAX = 24
"""Limited because a node may gossip only about a thousand bytes in total."""
POOLS_MAX = 8
TASKS_MAX = 100_000
DIGEST_CACHE_SIZE = 4096
ADDRESS_CACHE_SIZE = 8192
CALL_TIMEOUT_S = 5.0
BATCH_SIZE = 200
ANSWERS_MAX = 5_000
"""More addresses than fit in any DNS response."""
SETTLE_S = 0.1
RETRY_S = 1.0
RESYNC_INTERVAL_S = 10.0
"""The interval between checks of routes and rules while no node's pools change."""

log = logs.get("neighbours")


class NetworkStatus(msgspec.Struct, frozen=True, array_like=True):
    """The status of a node's container network, as it is gossiped.

    `many` means that the node has too many owners to list in `digests`, so peers must always query it.
    """

    version: int
    address: str
    pools: tuple[str, ...]
    routed: bool
    digests: tuple[int, ...]
    many: bool = False


_decode_status = msgspec.msgpack.Decoder(NetworkStatus).decode
_encode = msgspec.msgpack.Encoder().encode


class _RemoteTask(NamedTuple):
    """The owner and routable addresses of a task on another node."""

    owner: str
    address: str
    address6: str


class _PeerNode(msgspec.Struct):
    """Another node's gossiped status and the tasks that it last reported."""

    status: NetworkStatus
    queried: tuple[int, frozenset[str]] | None = None
    tasks: tuple[TaskAddresses, ...] = ()
    resolvable: tuple[TaskAddresses, ...] = ()
    """`tasks` with only their reachable addresses, because programs try the first address that they receive."""
    remote_tasks: tuple[_RemoteTask, ...] = ()
    """`tasks` with only the addresses in the node's own pools."""
    owners: frozenset[str] = frozenset()
    admitted: frozenset[RemoteContainer] = frozenset()
    """The containers that the firewall admits or is about to admit."""
    is_dirty: bool = False
    """Whether `admitted` must be recomputed."""


def pools_of(status: bytes) -> tuple[str, ...]:
    """Return the pools in a node's gossiped status, or none if it cannot be decoded."""
    try:
        return _decode_status(status).pools
    except msgspec.MsgspecError:
        return ()


class PeerNetworks:
    def __init__(
        self,
        network: ContainerNetwork,
        peers: Peers,
        publish: Callable[[str, bytes], None],
        address: str,
        *,
        routed: bool,
        boot_epoch: int,
    ) -> None:
        self._network = network
        self._peers = peers
        self._publish = publish
        self._address = address
        self._routed = routed
        self._version = boot_epoch << 20
        self._nodes: dict[str, _PeerNode] = {}
        self._to_query: dict[str, None] = {}
        """Nodes whose tasks for this node's owners may have changed."""
        self._queried_owners = frozenset[str]()
        self._tasks_by_job: dict[int, dict[int, tuple[TaskAddresses, ...]]] = {}
        """Tasks on other nodes, by job and index."""
        self._marks: dict[str, int] = {}
        self._dirty_nodes: list[_PeerNode] = []
        self._admitted: Counter[RemoteContainer] = Counter()
        """How many nodes report each container."""
        self._pending_rules: set[RemoteContainer] = set()
        """Containers with pending firewall changes."""
        self._needs_sync = True
        self._synced_s = -inf
        self._wake = trio.Event()
        self.routes = 0
        """The expected number of routes to other nodes' containers."""
        self._unrouted_pools = frozenset[str]()
        peers.register(METHOD, self._on_tasks_request)

    # --- queries

    def tasks_of(self, query: NameQuery) -> Iterator[TaskAddresses]:
        """Yield a job's networked tasks on this node, and those on other nodes if its owner has tasks here."""
        yield from (each for each in self.local_tasks() if each.job == query.job)
        named = self._tasks_by_job.get(query.job, {})
        for index in sorted(named)[:ANSWERS_MAX] if query.index is None else (query.index,):
            yield from named.get(index, ())

    def _set_tasks(self, node: _PeerNode, tasks: tuple[TaskAddresses, ...]) -> None:
        if not tasks and not node.tasks:
            return
        reached = tuple(filter(has_route_to, node.status.pools[:POOLS_MAX])) if tasks else ()
        for each in node.resolvable:
            self._forget_name(each)
        node.tasks = tasks
        node.resolvable = (
            tasks if len(reached) == len(node.status.pools) else tuple(_with_reachable_addresses(tasks, reached))
        )
        for each in node.resolvable:
            indices = self._tasks_by_job.setdefault(each.job, {})
            indices[each.index] = (*indices.get(each.index, ()), each)
        node.owners = frozenset(each.owner for each in tasks)
        self._refresh_node(node)

    def _forget_name(self, task: TaskAddresses) -> None:
        indices = self._tasks_by_job[task.job]
        indices[task.index] = tuple(each for each in indices[task.index] if each is not task)
        if not indices[task.index]:
            del indices[task.index]
        if not indices:
            del self._tasks_by_job[task.job]

    def _refresh_node(self, node: _PeerNode) -> None:
        node.remote_tasks = tuple(_remote_tasks(node))
        self._mark_dirty(node)

    def _mark_dirty(self, node: _PeerNode) -> None:
        if not node.is_dirty:
            node.is_dirty = True
            self._dirty_nodes.append(node)

    def on_containers_changed(self) -> None:
        """Schedule a gossip update after a container was attached or detached.

        The version changes only in routed mode.
        """
        self._version += self._routed
        self._wake.set()

    # --- gossip

    def on_member(self, change: MemberChanged) -> None:
        if change.new is None:
            self._forget(change.member.name)

    def on_state(self, change: StateChanged) -> None:
        if change.key != KEY or change.name == self._peers.name:
            return
        if change.value is None:
            self._forget(change.name)
        else:
            self.apply_status(change.name, change.value)

    def _forget(self, name: str) -> None:
        node = self._nodes.pop(name, None)
        if node is not None:
            self._set_tasks(node, ())
            self._needs_sync = True
            self._wake.set()

    def apply_status(self, name: str, value: bytes) -> None:
        try:
            status = _decode_status(value)
            usable(dict.fromkeys(status.pools, status.address))
        except (msgspec.MsgspecError, ValueError) as error:
            log.warning("cannot decode a node's network status", node=name, why=str(error))
            return
        node = self._nodes.setdefault(name, _PeerNode(status))
        previous, node.status = node.status, status
        self._to_query[name] = None
        if previous is status or _routing_fields(previous) != _routing_fields(status):
            self._refresh_node(node)
            self._needs_sync = True
            self._wake.set()
        elif node.queried is not None or self._common(self._owners(), status):
            self._wake.set()

    # --- main loop

    async def run(self) -> None:
        """Publish this node's network status and apply the statuses of other nodes. Runs until cancelled."""
        while True:
            self._wake = trio.Event()
            self._publish_status()
            if self._needs_sync or trio.current_time() >= self._synced_s + RESYNC_INTERVAL_S:
                self._needs_sync, self._synced_s = False, trio.current_time()
                await trio.to_thread.run_sync(self._sync_cluster)
            settled = not self._routed or await self._query_all()
            if self._routed:
                await self._sync_remotes()
            with trio.move_on_after(inf if settled else RETRY_S):
                await self._wake.wait()
            await trio.sleep(SETTLE_S)

    def request_sync(self) -> None:
        self._needs_sync = True
        self._wake.set()

    def _publish_status(self) -> None:
        try:
            self._publish(KEY, _encode(self.status()))
        except InvalidState as error:
            log.error("cannot gossip this node's network status, remove labels to free space", why=str(error))

    def status(self) -> NetworkStatus:
        digests = sorted({_digest(owner) for owner in self._owners()}) if self._routed else []
        many = len(digests) > DIGESTS_MAX
        pools = tuple(self._network.local_pools)
        return NetworkStatus(self._version, self._address, pools, self._routed, () if many else tuple(digests), many)

    def _owners(self) -> frozenset[str]:
        return frozenset(each.owner for each in self._network.attachments().values())

    def remote_tasks(self) -> Iterator[TaskAddresses]:
        for node in self._nodes.values():
            yield from node.resolvable

    def local_tasks(self) -> Iterator[TaskAddresses]:
        for attachment in self._network.attachments().values():
            for id_ in map(AllocationId.parse, attachment.containers):
                yield TaskAddresses(attachment.owner, id_.job, id_.index, attachment.addresses)

    def _sync_cluster(self) -> None:
        statuses = [node.status for node in list(self._nodes.values())]
        routed = [status for status in statuses if status.routed and self._routed]
        pools = [pool for status in routed for pool in status.pools[:POOLS_MAX]]
        try:
            self._network.update_cluster(pools, {self._address, *(status.address for status in statuses)})
            if self._routed:
                self._sync_routes({pool: status.address for status in routed for pool in status.pools[:POOLS_MAX]})
        except NetworkError as error:
            self._needs_sync = True
            log.error("cannot apply the cluster's network state", why=str(error))

    def _sync_routes(self, wanted: Routes) -> None:
        possible = sync_routes(wanted)
        self.routes = len(possible)
        unrouted = frozenset(usable(wanted).keys() - possible.keys())
        if unrouted - self._unrouted_pools:
            log.warning("not routing to other nodes' address pools that overlap this host's networks", pools=unrouted)
        self._unrouted_pools = unrouted

    async def _query_all(self) -> bool:
        """Query all nodes with changes for this node's owners. Return whether all of them responded."""
        owners = self._owners()
        if owners != self._queried_owners:
            self._queried_owners, self._to_query = owners, dict.fromkeys(self._nodes)
        names, self._to_query = self._to_query, {}

        async def query_node(name: str, node: _PeerNode, common: frozenset[str]) -> None:
            if not await self._query(name, node, common):
                self._to_query[name] = None
                unanswered.append(name)

        unanswered: list[str] = []
        async with trio.open_nursery() as nursery:
            for name in names:
                node = self._nodes.get(name)
                if node is None:
                    continue
                common = self._common(owners, node.status)
                if not common:
                    node.queried = None
                    self._set_tasks(node, ())
                elif node.queried != (node.status.version, common):
                    nursery.start_soon(query_node, name, node, common)
        return not unanswered

    def _common(self, owners: frozenset[str], status: NetworkStatus) -> frozenset[str]:
        """Return the owners that may have containers on both nodes.

        The result is empty unless both nodes are routed.
        """
        if not (self._routed and status.routed):
            return frozenset()
        return frozenset(each for each in owners if status.many or _digest(each) in status.digests)

    async def _query(self, name: str, node: _PeerNode, owners: frozenset[str]) -> bool:
        version = node.status.version
        try:
            response = await self._peers.call(name, METHOD, owners, CALL_TIMEOUT_S)
            tasks = tuple(each for each in response if each.owner in owners)[:TASKS_MAX]
        except (PeerError, Busy) as error:
            log.debug("cannot fetch a node's tasks", node=name, why=str(error))
            return False
        if self._nodes.get(name) is node:  # the node was not removed in the meantime
            self._set_tasks(node, tasks)
            node.queried = (version, owners)
        return True

    async def _sync_remotes(self) -> None:
        marks = {each.owner: each.owner_mark for each in self._network.attachments().values()}
        if marks != self._marks:
            on_containers_changed = {owner for owner, _ in marks.items() ^ self._marks.items()}
            self._marks = marks
            for node in self._nodes.values():
                if not on_containers_changed.isdisjoint(node.owners):
                    self._mark_dirty(node)
        # Work in batches so that the agent's other tasks can run.
        while self._dirty_nodes:
            self._recompute_admitted(self._dirty_nodes.pop())
            if len(self._dirty_nodes) % BATCH_SIZE == 0:
                await trio.lowlevel.checkpoint()
        # Remove old containers first, because a new one may reuse an address.
        pending = sorted(self._pending_rules, key=self._admitted.__contains__)
        try:
            for first in range(0, len(pending), BATCH_SIZE):
                part = set(pending[first : first + BATCH_SIZE])
                added = part & self._admitted.keys()
                self._network.update_remotes(part - added, added)
                self._pending_rules -= part
                await trio.lowlevel.checkpoint()
        except NetworkError as error:
            log.error("cannot add firewall rules for other nodes' containers", why=str(error))

    def _recompute_admitted(self, node: _PeerNode) -> None:
        previous, node.is_dirty = node.admitted, False
        node.admitted = frozenset(
            RemoteContainer(self._marks[task.owner], task.address, task.address6)
            for task in node.remote_tasks
            if task.owner in self._marks
        )
        for each in node.admitted - previous:
            self._admitted[each] += 1
        for each in previous - node.admitted:
            self._admitted[each] -= 1
            if not self._admitted[each]:
                del self._admitted[each]
        self._pending_rules |= previous ^ node.admitted

    async def _on_tasks_request(self, sender: str, owners: frozenset[str]) -> list[TaskAddresses]:
        return [each for each in self.local_tasks() if each.owner in owners]


def _remote_tasks(node: _PeerNode) -> Iterator[_RemoteTask]:
    """Yield only addresses in the node's own pools, so that a node cannot claim another node's containers."""
    for task in node.tasks:
        in_pools = [each for each in task.addresses if _within(each, node.status.pools)]
        four = [each for each in in_pools if ":" not in each]
        six = [each for each in in_pools if ":" in each]
        if four:
            yield _RemoteTask(task.owner, four[0], six[0] if six else "")


def _with_reachable_addresses(tasks: Iterable[TaskAddresses], pools: tuple[str, ...]) -> Iterator[TaskAddresses]:
    for task in tasks:
        reached = tuple(each for each in task.addresses if _within(each, pools))
        yield msgspec.structs.replace(task, addresses=reached or task.addresses)


@lru_cache(ADDRESS_CACHE_SIZE)
def _within(address: str, pools: tuple[str, ...]) -> bool:
    """Return whether an address is in one of the pools. Every response repeats most addresses, and parsing is slow."""
    parsed = ip_address(address)
    return any(parsed in _parse_pool(pool) for pool in pools)


_parse_pool = lru_cache(ADDRESS_CACHE_SIZE)(ip_network)


def _routing_fields(status: NetworkStatus) -> tuple[object, ...]:
    """Return the fields of a status that affect routes and rules."""
    return status.address, status.pools, status.routed


@lru_cache(DIGEST_CACHE_SIZE)
def _digest(owner: str) -> int:
    return int.from_bytes(hashlib.sha256(owner.encode()).digest()[:2], "big")
