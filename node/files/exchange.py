"""Locate, fetch and replicate archives between nodes.

An archive is stored on the node that received or produced it, and on one other node before it is acknowledged. Nodes
that run a task with the archive store further copies. There is no index: a node finds an archive by querying the
others. Every node maintains the copies of the archives that it stores, as `cluster/copies.py` decides. Such a
copy expires with its source, or two nodes would keep reviving an unused archive.
"""

import os
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import trio

from cluster.copies import CopyPlanner, Goal, counted_holders, preferred_hosts
from fofoca.archives import NEVER_UNIX_S
from node.base import logs
from node.base.errors import Busy, CallerError, NodeError, NotFound, PeerError
from node.base.keyed_locks import KeyedLocks
from node.base.supervision import start_supervised
from node.files.removals import Removals
from node.files.store import BLOCK_BYTES, FileStore
from node.peers.dependents import Dependents
from node.peers.fan_out import Targets
from node.peers.method import BYTES, NOTHING, Method, flag, msgpack
from node.peers.replicator import Replicator
from node.peers.rpc import Peers
from scheduler.model.formatting import abbreviate_list

REJOIN_S = 5.0
DOWNLOADS_BATCH_S = 1.0
"""How long downloads are collected, so that those of an array do not each query all nodes."""
QUERY_TIMEOUT_S = 5.0
READ_TIMEOUT_S = 30.0
READ_ATTEMPTS = 3
COPY_WAIT_S = 10.0
"""How long one `files.copy` call waits for the transfer. The caller repeats the call until the transfer finishes."""
READ_BYTES = 2 << 20
DIGESTS_PER_QUERY = 2_000
NAMED_HOSTS_MAX = 5
EVICTED_FRACTION = 1 / 64
"""The part of the quota that an eviction frees beyond the excess, because each eviction queries all nodes."""

log = logs.get("files")


class FilesUnreachable(NotFound):
    """No reachable node has an archive, but an absent host may have it. A task that needs the archive waits."""


class StoredCopy(msgspec.Struct, frozen=True, array_like=True):
    """One node's copy of an archive."""

    size_bytes: int
    expires_unix_s: float


class _Query(msgspec.Struct, frozen=True, array_like=True):
    owner: str
    digests: list[str] | None
    """None selects all of the owner's archives."""
    action: str = ""
    """What to do with the archives that are found: "renew", "remove", "expend", "downloaded" or nothing."""


class _Position(msgspec.Struct, frozen=True, array_like=True):
    owner: str
    digest: str
    offset: int = 0


@dataclass(slots=True)
class _Fetch:
    finished: trio.Event = field(default_factory=trio.Event)
    error: NodeError | None = None


Copies = dict[str, dict[str, StoredCopy]]
"""The copies of archives, by digest and then by node."""

QUERY = Method("files.query", msgpack(_Query), msgpack(dict[str, StoredCopy]))
OWNERS = Method("files.owners", NOTHING, msgpack(list[str]))
READ = Method("files.read", msgpack(_Position), BYTES)
COPY = Method("files.copy", msgpack(_Position), flag(b"stored"))


class FileExchange:
    """One node's access to the cluster's archives.

    `alive` returns the other reachable nodes. Without a `goal`, each of them can hold a copy. `hosts` returns the other
    hosts that have not been removed, and defaults to the reachable nodes.
    """

    def __init__(
        self,
        store: FileStore,
        peers: Peers,
        alive: Callable[[], Sequence[str]],
        nursery: trio.Nursery,
        goal: Callable[[], Goal] | None = None,
        removals: Removals | None = None,
        hosts: Callable[[], Targets] | None = None,
    ) -> None:
        self.removals = removals
        self.store = store
        self._peers = peers
        self._alive = alive
        self._hosts = hosts or (lambda: Targets(alive()))
        self._nursery = nursery
        self._fetches: dict[tuple[str, str], _Fetch] = {}
        self._downloaded: dict[str, list[str]] = {}
        self._evictions = KeyedLocks()
        store.evict = self._evict
        planner = CopyPlanner(self.store.maintenance_interval_s, self.store.maintenance_interval_s)
        self._goal = goal or self._default_goal
        self._replicator = Replicator(self, planner, self._goal)
        self.hand_over = self._replicator.hand_over
        peers.register(QUERY, self._on_query)
        peers.register(OWNERS, self._on_owners)
        peers.register(READ, self._on_read)
        peers.register(COPY, self._on_copy)

    async def locate(self, owner: str, digests: Sequence[str] | None, action: str = "") -> Copies:
        """Return the copies of archives on all reachable nodes, and apply `action` (see `_Query`) to them."""
        copies, _ = await self.survey(owner, digests, action)
        return copies

    async def survey(self, owner: str, digests: Sequence[str] | None, action: str = "") -> tuple[Copies, list[str]]:
        """Like `locate`, but also return the nodes that did not respond."""
        query = _Query(owner, None if digests is None else list(digests), action)
        copies = Copies()
        responses = await self._peers.call_each([self._peers.name, *self._alive()], QUERY, query, QUERY_TIMEOUT_S)
        for node, located in responses.values.items():
            for digest, copy in located.items():
                copies.setdefault(digest, {})[node] = copy
        return copies, responses.silent

    async def single_copies(self, owner: str = "", diskless: Collection[str] = ()) -> list[tuple[str, str]]:
        """Return each (owner, node) for which the node has the only reachable copy of an archive. "" selects all."""
        owners = {owner}
        if not owner:
            responses = await self._peers.call_each([self._peers.name, *self._alive()], OWNERS, None, QUERY_TIMEOUT_S)
            owners = set[str]().union(*responses.values.values())
        pairs = set[tuple[str, str]]()
        for file_owner in owners:
            located = await self.locate(file_owner, digests=None)
            counted = (counted_holders(nodes, diskless) for nodes in located.values())
            pairs.update((file_owner, nodes[0]) for nodes in counted if len(nodes) == 1)
        return sorted(pairs)

    async def missing(self, owner: str, digests: Iterable[str]) -> list[str]:
        """Return the digests that no reachable node has, and protect the others from expiry and eviction."""
        recent_unix_s = time.time() + self.store.keep_s - self.store.maintenance_interval_s
        stale = [
            digest
            for digest in dict.fromkeys(digests)
            if self.store.expires_unix_s(owner, digest) < recent_unix_s or self.store.is_expendable(owner, digest)
        ]
        located = await self.locate(owner, stale, "renew") if stale else {}
        return [digest for digest in stale if digest not in located]

    async def add(
        self, owner: str, chunks: AsyncIterator[bytes], expected: str = "", *, is_result: bool = False
    ) -> tuple[str, list[str]]:
        """Store an archive here and on a second node. Return its digest and the nodes. See `FileStore.add`.

        A result does not expire before it has been downloaded.
        """
        digest = await self._store_new(owner, chunks, expected)
        if is_result:
            self.store.await_download(owner, digest)
        holders = await self._replicator.ensure(f"{owner}/{digest}", [self._peers.name])
        return digest, [self._peers.name, *sorted(holders - {self._peers.name})]

    async def add_replicated(self, owner: str, chunks: AsyncIterator[bytes]) -> str:
        """Like `add`, but raise Busy and store nothing if another host is reachable and has not taken a copy."""
        digest = await self._store_new(owner, chunks)
        with ExitStack() as cleanup:
            cleanup.callback(self.remove_soon, owner, [digest])
            holders = await self._replicator.ensure(f"{owner}/{digest}", [self._peers.name])
            if self._goal().targets(holders):
                raise Busy("no second host has taken a copy. The others may lack disk space, or quota for your files")
            cleanup.pop_all()
        return digest

    async def _store_new(self, owner: str, chunks: AsyncIterator[bytes], expected: str = "") -> str:
        digest = await self.store.add(owner, chunks, expected)
        if self.removals is not None:
            self.removals.withdraw(owner, digest)
        return digest

    def remove_soon(self, owner: str, digests: Sequence[str]) -> None:
        """Delete archives from all reachable nodes in the background."""
        self._nursery.start_soon(self._remove, owner, digests)

    async def _remove(self, owner: str, digests: Sequence[str]) -> None:
        # A returning node can report its outdated archives just before gossip shows it as alive.
        asked = set(self._alive())
        await self.locate(owner, digests, "remove")
        await trio.sleep(REJOIN_S)
        if not asked.issuperset(self._alive()):
            await self.locate(owner, digests, "remove")

    def mark_downloaded_soon(self, owner: str, digest: str) -> None:
        """Let an archive expire on all reachable nodes, because its owner has received it."""
        if owner not in self._downloaded:
            self._nursery.start_soon(self._mark_downloaded, owner)
        self._downloaded.setdefault(owner, []).append(digest)

    async def _mark_downloaded(self, owner: str) -> None:
        await trio.sleep(DOWNLOADS_BATCH_S)
        for batch in _batches(self._downloaded.pop(owner)):
            await self.locate(owner, batch, "downloaded")

    async def open(
        self, owner: str, digest: str, offset: int = 0, *, skips_obsolete: bool = False
    ) -> tuple[int, AsyncIterator[bytes]]:
        """Return an archive's size, and its content from `offset`. Raises NotFound if no reachable node has it."""

        def is_usable(copy: StoredCopy) -> bool:
            return not (skips_obsolete and self.store.is_obsolete(copy.expires_unix_s))

        # Try this node and the preferred holder before querying all nodes.
        for node in (self._peers.name, *preferred_hosts(f"{owner}/{digest}", self._alive())[:1]):
            copy = await self._copy_on(node, owner, digest)
            if copy is not None and is_usable(copy):
                return copy.size_bytes, self._stream(owner, digest, copy.size_bytes, node, offset)
        copies = await self._copies_of(owner, digest, is_usable=lambda _, copy: is_usable(copy))
        size_bytes = max(stored_copy.size_bytes for stored_copy in copies.values())
        return size_bytes, self._stream(owner, digest, size_bytes, random.choice(list(copies)), offset)

    async def _copy_on(self, node: str, owner: str, digest: str) -> StoredCopy | None:
        responses = await self._peers.call_each([node], QUERY, _Query(owner, [digest]), QUERY_TIMEOUT_S)
        return responses.values.get(node, {}).get(digest)

    async def _copies_of(
        self, owner: str, digest: str, is_usable: Callable[[str, StoredCopy], bool]
    ) -> dict[str, StoredCopy]:
        """Return the usable copies. Raises FilesUnreachable, or NotFound if no absent host can have one."""
        hosts = self._hosts()  # A host that returns during the survey has still missed it.
        unasked = set(hosts.reachable).difference(self._alive())
        located, silent = await self.survey(owner, [digest])
        if copies := {node: copy for node, copy in located.get(digest, {}).items() if is_usable(node, copy)}:
            return copies
        absent = sorted({*hosts.unreachable, *hosts.sleeping, *unasked, *set(hosts.reachable).intersection(silent)})
        problem = f"No reachable node has the files {digest[:19]}"
        if not absent or (self.removals is not None and self.removals.is_removed(owner, digest)):
            raise NotFound(f"{problem}. They have expired or were removed, or their hosts were removed.")
        raise FilesUnreachable(
            f"{problem}, which may be on absent hosts: {abbreviate_list(absent, NAMED_HOSTS_MAX)}. "
            "Start or wake these hosts, or remove those that will not return with `fofoca node rm`."
        )

    async def _stream(
        self, owner: str, digest: str, size_bytes: int, node: str, offset: int = 0
    ) -> AsyncIterator[bytes]:
        """Yield an archive from `node`. If that node fails, continue from another one.

        A node whose connection was reset may have the only reachable copy, so it gets further attempts.
        """
        failures: Counter[str] = Counter()
        while offset < size_bytes:
            try:
                chunk = await self._peers.call(node, READ, _Position(owner, digest, offset), READ_TIMEOUT_S)
            except (PeerError, Busy) as error:
                log.info("cannot read a file from a node", node=node, why=str(error))
                chunk = b""
            if chunk:
                offset += len(chunk)
                yield chunk
            else:
                failures[node] += 1
                copies = await self._copies_of(owner, digest, lambda name, _: failures[name] < READ_ATTEMPTS)
                node = min(copies, key=lambda name: failures[name])

    async def fetch(self, owner: str, digest: str) -> Path:
        """Return the local path of an archive, fetching it if necessary, and postpone its expiry.

        Concurrent callers share one transfer, which continues if they are cancelled. Raises NodeError on failure.
        """
        await self._ensure_local(owner, digest)
        self.store.renew(owner, digest)
        return self.store.path(owner, digest)

    async def _ensure_local(self, owner: str, digest: str, source: str = "") -> None:
        self.store.renew(owner, digest)
        if self.store.size(owner, digest) is None:
            fetch = self._fetches.get((owner, digest))
            if fetch is None:
                fetch = self._fetches[owner, digest] = _Fetch()
                self._nursery.start_soon(self._transfer, owner, digest, source, fetch)
            await fetch.finished.wait()
            if fetch.error is not None:
                raise fetch.error

    async def _transfer(self, owner: str, digest: str, source: str, fetch: _Fetch) -> None:
        try:
            copy = await self._copy_on(source, owner, digest) if source else None
            if copy is not None:
                await self.store.add(owner, self._stream(owner, digest, copy.size_bytes, source), digest)
                self.store.shorten(owner, digest, copy.expires_unix_s)
                if copy.expires_unix_s == NEVER_UNIX_S:
                    self.store.await_download(owner, digest)
            else:
                _, chunks = await self.open(owner, digest)
                await self.store.add(owner, chunks, digest)
        except NodeError as error:
            fetch.error = error
        except Exception as error:  # a failed transfer must not stop the agent
            log.exception("cannot fetch a file", digest=digest)
            fetch.error = Busy(f"Cannot store the files {digest[:19]} on node {self._peers.name}: {error}.")
        finally:
            del self._fetches[owner, digest]
            fetch.finished.set()

    # --- Maintenance

    async def _evict(self, owner: str) -> None:
        """Remove expendable archives that no workload needs, until the owner is below this node's quota.

        They are removed from all nodes, because another holder would restore the copy.
        """
        store = self.store
        async with self._evictions.acquire(owner):
            while store.excess_bytes(owner) > 0 and store.expendable(owner):
                needed = await Dependents(self._peers, self._alive).archives_of(owner)
                missing_bytes = store.excess_bytes(owner) + store.quota_bytes * EVICTED_FRACTION
                evicted: list[str] = []
                for digest in store.expendable(owner):
                    if missing_bytes > 0 and digest not in needed and len(evicted) < DIGESTS_PER_QUERY:
                        evicted.append(digest)
                        missing_bytes -= max(store.size(owner, digest) or 0, BLOCK_BYTES)
                if not evicted:
                    return
                log.info("evicting expendable files", owner=owner, count=len(evicted))
                for digest in evicted:
                    store.remove(owner, digest)
                await self.locate(owner, evicted, "remove")

    async def renew_forever(self, needed: Callable[[], Awaitable[Mapping[str, Sequence[str]]]]) -> None:
        """Postpone the expiry of the archives that `needed` returns by owner, until cancelled."""
        await trio.sleep(min(60.0, self.store.maintenance_interval_s))
        while True:
            for owner, digests in (await needed()).items():
                for batch in _batches(digests):
                    await self.locate(owner, batch, "renew")
            await trio.sleep(self.store.maintenance_interval_s)

    async def run(self) -> None:
        """Delete expired archives and restore lost second copies, until cancelled."""
        await self.store.in_use.wait()
        async with trio.open_nursery() as nursery:
            start_supervised(nursery, self._replicator.run)
            while True:
                await trio.sleep(self.store.maintenance_interval_s)
                try:
                    await self.store.remove_expired()
                except OSError as error:
                    log.warning("cannot delete the expired files", why=str(error))

    # --- The content of the replicator, whose items are OWNER/DIGEST

    def _default_goal(self) -> Goal:
        return Goal(frozenset([self._peers.name, *self._alive()]))

    def needed(self) -> list[str]:
        return [f"{owner}/{digest}" for owner in self.store.owners() for digest in self.store.sizes(owner)]

    async def holders(self, items: Sequence[str]) -> dict[str, list[str]]:
        """Return the nodes that store each archive. One whose local copy has expired is left to the other nodes."""
        digests_by_owner: dict[str, list[str]] = {}
        for item in items:
            owner, _, digest = item.rpartition("/")
            if self.store.expires_unix_s(owner, digest) > time.time():
                digests_by_owner.setdefault(owner, []).append(digest)
        holders = {}
        for owner, digests in digests_by_owner.items():
            located = await self.locate(owner, digests)
            for digest, copies in located.items():
                holders[f"{owner}/{digest}"] = list(copies)
        return holders

    async def copy(self, item: str, host: str) -> None:
        owner, _, digest = item.rpartition("/")
        while not await self._peers.call(host, COPY, _Position(owner, digest), COPY_WAIT_S + QUERY_TIMEOUT_S):
            log.debug("waiting for the second copy of a file", node=host, digest=digest)

    # --- Calls from other nodes

    async def _on_query(self, _sender: str, query: _Query) -> dict[str, StoredCopy]:
        store = self.store
        located = {}
        digests = store.sizes(query.owner) if query.digests is None else query.digests
        for digest in digests:
            size_bytes = store.size(query.owner, digest)
            if size_bytes is None:
                continue
            if query.action == "renew":
                store.renew(query.owner, digest)
                store.retain(query.owner, digest)
            if query.action == "downloaded":
                store.mark_downloaded(query.owner, digest)
            if query.action == "expend":
                store.mark_expendable(query.owner, digest)
            located[digest] = StoredCopy(size_bytes, store.expires_unix_s(query.owner, digest))
            if query.action == "remove":
                store.remove(query.owner, digest)
            await trio.lowlevel.checkpoint()
        return located

    async def _on_owners(self, _sender: str, _request: None) -> list[str]:
        return self.store.owners()

    async def _on_read(self, _sender: str, position: _Position) -> bytes:
        return await trio.to_thread.run_sync(_read, self.store.path(position.owner, position.digest), position.offset)

    async def _on_copy(self, sender: str, position: _Position) -> bool:
        """Fetch an archive from the sender. Return False while the transfer is still in progress."""
        with trio.move_on_after(COPY_WAIT_S):
            try:
                await self._ensure_local(position.owner, position.digest, sender)
            except NodeError as error:
                raise CallerError(str(error)) from error
            return True
        return False


def _read(path: Path, offset: int) -> bytes:
    try:
        with path.open("rb") as file:
            return os.pread(file.fileno(), READ_BYTES, offset)
    except OSError as error:
        raise NotFound(f"cannot read the file: {error.strerror}") from None


def _batches(digests: Sequence[str]) -> list[Sequence[str]]:
    return [digests[start : start + DIGESTS_PER_QUERY] for start in range(0, len(digests), DIGESTS_PER_QUERY)]
