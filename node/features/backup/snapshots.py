"""Take, copy and delete the automatic snapshots of the cluster's state. `cluster/snapshots.py` makes the decisions."""

import hashlib
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress

import trio
from msgspec.structs import replace

from cluster import KeyRing
from cluster.copies import CopyPlanner, Goal
from cluster.snapshots import DISK_SHARE, Holding, Snapshot, SnapshotPlan, SnapshotStatus, spare_bytes
from node.base import logs
from node.base.errors import Busy, DiskFull, NodeError, NotFound
from node.driver.host_list import HostList
from node.features.backup import archive, summary
from node.features.backup.creation import BackupCreator
from node.features.backup.snapshot_directory import SnapshotDirectory
from node.ledger.protocol import LedgerError
from node.peers.method import BYTES, NOTHING, Method, msgpack
from node.peers.replicator import Replicator
from node.peers.rpc import Peers
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.formatting import abbreviate_list

SINCE = 11
HOLDINGS = Kind("snapshots", Holding, is_backed_up=False)
FETCH = Method("snapshot.fetch", msgpack(tuple[Snapshot, str]), NOTHING)
"""Makes the receiver copy a snapshot from the sender. The request includes the snapshot's key."""
READ = Method("snapshot.read", msgpack(tuple[Snapshot, int]), BYTES)
"""Returns the piece at an offset, or empty bytes at the end."""
START_S = 120.0
"""The time in which a new agent finds the other hosts and their snapshots."""
CHECK_S = 60.0
GRACE_S = 1800.0
"""How long after its start an agent does not report a late snapshot."""
READ_TIMEOUT_S = 60.0
BYTES_PER_S_MIN = 1 << 20
NAMES_SHOWN_MAX = 5

log = logs.get("backup")


class ClusterSnapshots:
    """One node's part in the snapshots. It implements `replicator.Content`. Only a host's own agent calls `run`.

    `require_space` raises DiskFull if the disk cannot take new work. `repositories` returns the names of the
    repositories of volume backups.
    """

    def __init__(
        self,
        directory: SnapshotDirectory,
        store: Store,
        peers: Peers,
        hosts: HostList,
        version: ActiveVersion,
        keys: KeyRing,
        goal: Callable[[], Goal],
        require_space: Callable[[], None],
        repositories: Callable[[], Iterable[str]],
    ) -> None:
        self.table = Table(store, HOLDINGS)
        self.replicator = Replicator(self, CopyPlanner(first_check_s=0.0, recheck_s=2 * CHECK_S), goal)
        self._directory = directory
        self._peers = peers
        self._hosts = hosts
        self._version = version
        self._keys = keys
        self._goal = goal
        self._require_space = require_space
        self._repositories = repositories
        self._holding = Holding(directory=str(directory.root))
        self._needed: dict[str, Snapshot] = {}
        self._verified: set[Snapshot] = set()
        self._writing = trio.Lock()
        self._scanning = trio.Lock()
        self._enabled_s = trio.current_time()
        peers.register(FETCH, self._on_fetch)
        peers.register(READ, self._on_read)

    def plan(self) -> SnapshotPlan:
        names = set(self._hosts.names())
        holdings = {host: holding for host, holding in self.table.items() if host in names}
        return SnapshotPlan(holdings, self._host_ids(), time.time())

    def status(self) -> SnapshotStatus:
        if not self._version.allows(SINCE):
            return SnapshotStatus()
        status = self.plan().status(set(self._hosts.names()) - self._hosts.unfit_for_storage())
        return status._replace(is_late=status.is_late and trio.current_time() - self._enabled_s > GRACE_S)

    async def run(self, creator: BackupCreator) -> None:
        await trio.sleep(START_S)
        while not self._version.allows(SINCE):
            await trio.sleep(CHECK_S)
            self._enabled_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.replicator.run)
            while True:
                await self._maintain()
                if self._is_taker():
                    await self.table.store.refresh()  # This node may have missed another host's snapshot.
                if self._is_taker():
                    await self._take_or_report(creator)
                    await self._maintain()
                await trio.sleep(CHECK_S)

    def _host_ids(self) -> tuple[str, ...]:
        return tuple(sorted(filter(None, map(self._hosts.host_id, self._hosts.recorded_names()))))

    def _keys_id(self) -> str:
        return hashlib.sha256(b"".join((b"snapshots", *self._keys.keys))).hexdigest()[:16]

    def _repositories_id(self) -> str:
        return hashlib.sha256(" ".join(sorted(self._repositories())).encode()).hexdigest()[:16]

    def _is_taker(self) -> bool:
        name = self._peers.name
        taker = self.plan().taker(self._goal().hosts, self._keys_id(), self._repositories_id())
        return bool(self._hosts.host_id(name)) and taker == name

    async def _take_or_report(self, creator: BackupCreator) -> None:
        try:
            await self._take(creator)
        except (NodeError, LedgerError) as error:
            self._record_failure(str(error))
        else:
            self._holding = replace(self._holding, failure="", failed_unix_s=0.0)

    def _record_failure(self, reason: str) -> None:
        if reason != self._holding.failure:
            log.warning("cannot take a snapshot of the cluster's state", why=reason)
        self._holding = replace(self._holding, failure=reason, failed_unix_s=time.time())

    async def _take(self, creator: BackupCreator) -> None:
        host_ids, keys_id, repositories_id = self._host_ids(), self._keys_id(), self._repositories_id()
        key = archive.snapshot_key(self._keys.keys[0])
        async with self._new_file(key.hex()):
            backup = await creator.collect(partial=True)
            async for piece in creator.stream(backup, archive.snapshot_recipient(key)):
                await self._append(piece)
            size_bytes, digest = await trio.to_thread.run_sync(self._directory.measure)
            missing = [f"the jobs of {abbreviate_list(backup.missing, NAMES_SHOWN_MAX)}"] if backup.missing else []
            if backup.missing_archived_jobs:
                missing.append(f"{backup.missing_archived_jobs:,} archived jobs")
            stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(backup.unix_s))
            snapshot = Snapshot(
                name=f"{stamp}-{digest[:6]}{'-incomplete' if missing else ''}",
                unix_s=backup.unix_s,
                size_bytes=size_bytes,
                digest=digest,
                host_ids=host_ids,
                keys_id=keys_id,
                repositories_id=repositories_id,
                missing=" and ".join(missing),
                is_empty=await trio.to_thread.run_sync(summary.is_empty, backup),
            )
            await trio.to_thread.run_sync(self._directory.commit, snapshot)
        log.info("took a snapshot of the cluster's state", snapshot=snapshot.name, size_bytes=size_bytes)

    @asynccontextmanager
    async def _new_file(self, key: str) -> AsyncIterator[None]:
        """Permit one writer at a time, and remove its file unless it was committed. Raises DiskFull."""
        async with self._writing:
            try:
                await self._require_spare(0)
                await trio.to_thread.run_sync(self._directory.add_key, key)
                await trio.to_thread.run_sync(self._directory.discard)
                yield
            except OSError as error:
                raise DiskFull(f"Cannot write to {self._directory.root}: {error.strerror}.") from None
            finally:
                with trio.CancelScope(shield=True), suppress(OSError):
                    await trio.to_thread.run_sync(self._directory.discard)

    async def _append(self, piece: bytes) -> None:
        await self._require_spare(len(piece))
        await trio.to_thread.run_sync(self._directory.append, piece)

    async def _require_spare(self, size_bytes: int) -> None:
        self._require_space()
        if size_bytes > spare_bytes(*await trio.to_thread.run_sync(self._directory.space)):
            raise DiskFull(f"The disk of {self._directory.root} is nearly full. Free some space there.")

    async def _maintain(self) -> None:
        """Publish this host's snapshots, and delete those that are no longer retained."""
        try:
            async with self._scanning:
                total_bytes, free_bytes = await trio.to_thread.run_sync(self._directory.space)
                self._holding = replace(self._holding, budget_bytes=int(DISK_SHARE * total_bytes))
                local = await trio.to_thread.run_sync(self._scan)
                self._publish(local)
                if not local:
                    self._needed = {}
                    return
                plan = self.plan()
                retained = plan.retained(is_disk_low=spare_bytes(total_bytes, free_bytes) < 0)
                # The plan lacks this host's snapshots if the host has been removed.
                expired = [snapshot for snapshot in local if snapshot in plan.holders and snapshot not in retained]
                for snapshot in expired:
                    await trio.to_thread.run_sync(self._directory.remove, snapshot)
                self._publish([snapshot for snapshot in local if snapshot not in expired])
                self._needed = {each.name: each for each in self._holding.snapshots if plan.is_own(each)}
        except OSError as error:
            self._record_failure(f"Cannot read {error.filename or self._directory.root}: {error.strerror}.")
            self._publish([])

    def _scan(self) -> list[Snapshot]:
        """Return the intact snapshots. Each is read once in the life of the agent. This call blocks."""
        intact = [each for each in self._directory.scan() if each in self._verified or self._directory.verify(each)]
        self._verified = set(intact)
        return intact

    def _publish(self, snapshots: Iterable[Snapshot]) -> None:
        self._holding = replace(self._holding, snapshots=tuple(snapshots))
        has_content = self._holding.snapshots or self._holding.failure
        self.table.offer_soon(self._peers.name, self._holding if has_content else None, announce=True)

    # --- Copies

    def needed(self) -> list[str]:
        return list(self._needed)

    async def holders(self, items: Sequence[str]) -> dict[str, list[str]]:
        return {snapshot.name: hosts for snapshot, hosts in self.plan().holders.items() if snapshot.name in items}

    async def copy(self, item: str, host: str) -> None:
        snapshot = self._needed.get(item)
        if snapshot is None:
            raise NotFound(f"The snapshot {item} has expired.")
        key = await trio.to_thread.run_sync(self._directory.key_of, await self._on_read(host, (snapshot, 0)))
        timeout_s = READ_TIMEOUT_S + snapshot.size_bytes / BYTES_PER_S_MIN
        await self._peers.call(host, FETCH, (snapshot, key.hex()), timeout_s)

    async def _on_fetch(self, sender: str, request: tuple[Snapshot, str]) -> None:
        snapshot, key = request
        async with self._new_file(key):
            if snapshot in self._holding.snapshots:
                return
            await self._require_spare(snapshot.size_bytes)
            offset = 0
            while piece := await self._peers.call(sender, READ, (snapshot, offset), READ_TIMEOUT_S):
                await self._append(piece)
                offset += len(piece)
            if await trio.to_thread.run_sync(self._directory.measure) != (snapshot.size_bytes, snapshot.digest):
                raise Busy(f"The copy of the snapshot {snapshot.name} on {sender} is damaged.")
            await trio.to_thread.run_sync(self._directory.commit, snapshot)
        await self._maintain()

    async def _on_read(self, _sender: str, request: tuple[Snapshot, int]) -> bytes:
        try:
            return await trio.to_thread.run_sync(self._directory.read, *request)
        except OSError as error:
            raise NotFound(f"Cannot read the snapshot {request[0].name}: {error.strerror}.") from None
