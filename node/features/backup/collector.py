"""Collect a cluster's backup on one running agent.

The ledgers in etcd are read at a single revision, whether or not their home nodes are reachable. Each other ledger is
a snapshot that its home node sends in pieces.
"""

import time
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from node.base import logs
from node.base.errors import Conflict, LedgerUnreachable, NodeError, PeerRefused
from node.config.agent import AgentConfig
from node.driver.members import HOMES_METHOD
from node.driver.usage_copies import without_copies_of
from node.features.backup.archive import ClusterBackup
from node.features.backup.merge import REPLICATED_TABLES
from node.images.names import IMAGE_NAMES
from node.ledger.backups import LedgerBackups
from node.ledger.home_record import RecordLocator
from node.ledger.protocol import Content, LedgerError
from node.ledger.row_check import find_bad_rows
from node.peers.fan_out import call_all
from node.peers.method import BYTES, TEXT, Method
from node.peers.rpc import Peers
from node.store.maintenance import backed_up_records, decodable
from node.store.store import Store
from scheduler.core.records import SITES
lazy from node.ledger.etcd.snapshot import read_snapshot
lazy from node.ledger.replacement import read_backup

METHOD = Method("ledger.backup", TEXT, BYTES)
"""Returns the FIRST or the NEXT piece of a backup of the ledger, and empty bytes at its end."""
FIRST = "first"
NEXT = "next"
PROBE_TIMEOUT_S = 15.0
CALL_TIMEOUT_S = 120.0
ETCD_TIMEOUT_S = 300.0
PARALLEL_MAX = 8

log = logs.get("backup")


class BackupCollector:
    """Creates cluster backups, and sends this node's ledger to other nodes that create one.

    `files` are the replicated files to include. `local` returns None while this node's ledger is in etcd.
    """

    def __init__(
        self,
        config: AgentConfig,
        files: Sequence[Path],
        store: Store,
        locator: RecordLocator,
        peers: Peers,
        local: Callable[[], LedgerBackups | None],
    ) -> None:
        self._config = config
        self._files = files
        self._store = store
        self._locator = locator
        self._peers = peers
        self.local_backups = local
        self._lock = trio.Lock()
        self._downloads = trio.CapacityLimiter(PARALLEL_MAX)
        self._streams: dict[str, AsyncGenerator[bytes]] = {}
        """The snapshot that each requesting node is reading."""
        peers.register(METHOD, self._on_read)

    async def collect(self, homes: Collection[str], *, partial: bool, ha_disabled: bool) -> ClusterBackup:
        """Return a backup with the ledgers of `homes`, and of former home nodes that are still in etcd.

        Raises Conflict if a ledger cannot be read and `partial` is false, and LedgerUnreachable if etcd fails.
        """
        config = self._config
        async with self._lock:
            etcd_ledgers = await self._read_etcd(homes)
            results = await call_all(set(homes) - etcd_ledgers.keys(), self._read_node)
        for home, rows in etcd_ledgers.items():
            results[home] = await trio.to_thread.run_sync(_validated, rows)
        failures = {home: result for home, result in sorted(results.items()) if isinstance(result, str)}
        if failures and not partial:
            reasons = " ".join(f"{home}: {reason.rstrip('.')}." for home, reason in list(failures.items())[:5])
            raise Conflict(
                f"Cannot back up the jobs of {', '.join(failures)}. {reasons} "
                "Try again later, or add --partial to back up the other nodes."
            )
        ledgers = {home: result for home, result in results.items() if not isinstance(result, str)}
        await self._store.refresh()
        objects = tuple(without_copies_of(ledgers.values(), backed_up_records(self._store)))
        names = decodable(IMAGE_NAMES, self._store.cache.replica.records())
        imported = [(record, entry) for record, entry in names if entry.digest and not entry.registry_digest]
        keys, files = await trio.to_thread.run_sync(self._read_files)
        return ClusterBackup(
            cluster=config.cluster.name,
            unix_s=time.time(),
            keys=keys,
            gossip_port=config.gossip.port,
            api_port=config.api.port,
            routed=config.network.mode == "routed",
            ha_disabled=ha_disabled,
            ledgers={home: {table: dict(rows[table]) for table in rows} for home, rows in sorted(ledgers.items())},
            files=files,
            missing=tuple(failures),
            images=tuple(sorted(entry.name for _, entry in imported)),
            image_digests=tuple(sorted({entry.digest for _, entry in imported})),
            image_names=tuple(record for record, _ in imported),
            objects=objects,
            dedicated_cores=bool(config.limits.dedicated_cores),
            login_profile=config.host.is_login,
        )

    def _read_files(self) -> tuple[str, dict[str, bytes]]:
        keys = self._config.key_file.read_text(encoding="ascii")
        return keys, {path.name: path.read_bytes() for path in self._files if path.exists()}

    async def _read_etcd(self, homes: Collection[str]) -> dict[str, Content]:
        if self._locator.etcd is None:
            return {}
        etcd = self._locator.client()
        try:
            with trio.fail_after(ETCD_TIMEOUT_S):
                ledgers = await read_snapshot(etcd, self._config.ledger.etcd_prefix, self._config.cluster.name)
        except (LedgerError, trio.TooSlowError) as error:
            raise LedgerUnreachable(
                f"Cannot read the job records from etcd: {str(error).rstrip('.') or 'timed out'}. "
                "Run `fofoca cluster` to check its members."
            ) from None
        finally:
            await etcd.close()
        # The definitions in a former node's ledger are outdated, and could bring back a deleted service.
        outdated_tables = {*REPLICATED_TABLES, SITES}
        for home, rows in ledgers.items():
            if home not in homes:
                ledgers[home] = {table: rows[table] for table in rows.keys() - outdated_tables}
        return ledgers

    async def _read_node(self, home: str) -> Content | str:
        """Return the rows of a node's ledger file, or the reason why they cannot be read."""
        try:
            async with self._downloads:
                return await trio.to_thread.run_sync(_rows_of, await self._download(home))
        except (NodeError, OSError) as error:
            log.warning("cannot back up a node's ledger", node=home, why=str(error))
            return str(error)

    async def _download(self, home: str) -> bytes:
        pieces: list[bytes] = []
        if home != self._config.node_name:
            # A connection to a host that has just lost power stays open, so the long timeout would apply.
            with suppress(PeerRefused):
                await self._peers.call(home, HOMES_METHOD, None, PROBE_TIMEOUT_S)
        while piece := await self._next_piece(home, NEXT if pieces else FIRST):
            pieces.append(piece)
        return b"".join(pieces)

    async def _next_piece(self, home: str, request: str) -> bytes:
        if home == self._config.node_name:
            return await self._on_read(home, request)
        return await self._peers.call(home, METHOD, request, CALL_TIMEOUT_S)

    async def _on_read(self, sender: str, request: str) -> bytes:
        """Return the next piece of a snapshot of this node's ledger, or b"" at its end."""
        if request == FIRST:
            abandoned = self._streams.pop(sender, None)
            if abandoned is not None:
                await abandoned.aclose()
            backups = self.local_backups()
            if backups is None:
                raise Conflict("Its ledger is in an etcd that the backup did not read, or is being moved.")
            self._streams[sender] = await backups.make()
        stream = self._streams.pop(sender, None)
        if stream is None:
            raise Conflict("Its agent restarted during the backup.")
        if piece := await anext(stream, b""):
            self._streams[sender] = stream
        return piece


def _validated(rows: Content) -> Content | str:
    """Return the rows, or the reason why a restore would refuse them."""
    bad_row = next(find_bad_rows(rows), None)
    if bad_row is None:
        return rows
    return f"Its row {bad_row.table}/{bad_row.key} is damaged ({bad_row.why}). Run `fofoca node repair` there."


def _rows_of(ledger_file: bytes) -> Content:
    with TemporaryDirectory(prefix="ledger-") as directory:
        path = Path(directory) / "ledger.db"
        path.write_bytes(ledger_file)
        return read_backup(path).rows
