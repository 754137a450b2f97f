"""The cluster objects in etcd. Each record is the value of the key PREFIX/CLUSTER/objects/KIND/NAME."""

import time

import trio

from cluster.store.quorum import Read, Result, Scan, Step, Swap
from cluster.store.replica import Record, decode_record, encode
from node.base import logs
from node.ledger.etcd.client import EtcdAccess, EtcdClient, after_prefix, data, delete, get, is_value, put, transact
from node.ledger.home_record import RecordLocator, is_same_location
from node.ledger.protocol import LedgerError

READ_TIMEOUT_S = 6.0
"""How long a user waits for a refusal. It covers one leader election."""
MEMBER_TIMEOUT_S = 2.0
"""How long a read waits for one member, before it tries the next one."""
SWAP_TIMEOUT_S = 15.0
PAGE_RECORDS = 256
FULL_READ_INTERVAL_S = 600.0
"""Other reads fetch only the changes. They miss deletions, and the records that a recovery of etcd has lost."""

log = logs.get("store")


class EtcdObjects:
    """The `Quorum` of node/store/authority.py. It follows the location of the ledger."""

    def __init__(self, locator: RecordLocator, prefix: str, cluster: str) -> None:
        self.failure = ""
        self._locator = locator
        self._prefix = f"{prefix.rstrip('/')}/{cluster}/objects/".encode()
        self._access: EtcdAccess | None = None
        self._etcd: EtcdClient | None = None
        self._reading = trio.Lock()
        self._stored: dict[str, Record] = {}
        self._revision = 0
        self._full_read_unix_s = 0.0
        """The time of the latest full read. The monotonic clock would not count a suspension of the host."""
        self._scanned: dict[str, int] = {}
        """etcd's revision at the latest scan of each kind."""
        self._damaged: dict[bytes, bytes] = {}
        """The values that are not records, by path. They count as absent, so that the next write replaces them."""

    @property
    def is_enabled(self) -> bool:
        return self._locator.etcd is not None

    async def wait_until_enabled(self) -> None:
        await self._locator.wait_for_move(None)

    async def execute(self, step: Step) -> Result:
        with trio.move_on_after(READ_TIMEOUT_S if isinstance(step, Read) else SWAP_TIMEOUT_S):
            try:
                etcd = await self._client()
                if isinstance(step, Read):
                    return await self._read(etcd, step)
                if isinstance(step, Scan):
                    return await self._scan(etcd, step)
                return await self._swap(etcd, step)
            except LedgerError as error:
                self.failure = str(error).rstrip(".")
                return Result(None)
        self.failure = "the request timed out"
        return Result(None)

    async def read_all(self) -> dict[str, Record] | None:
        async with self._reading:
            try:
                await self._read_changes(await self._client())
            except LedgerError as error:
                self.failure = str(error).rstrip(".")
                self._revision = 0
                return None
            return dict(self._stored)

    async def close(self) -> None:
        etcd, self._etcd = self._etcd, None
        if etcd is not None:
            await etcd.close()

    async def _client(self) -> EtcdClient:
        """Return the client for the current etcd. Raises LedgerError if there is none."""
        if not is_same_location(self._access, self._locator.etcd):
            self._access = self._locator.etcd
            self._revision = 0
            self._scanned.clear()
            await self.close()
        if self._locator.etcd is None:
            raise LedgerError("high availability has been turned off")
        if self._etcd is None:
            self._etcd = self._locator.client()
        return self._etcd

    async def _read(self, etcd: EtcdClient, step: Read) -> Result:
        paths = [self._path(key) for key in step.keys]
        _, values = await transact(etcd, [], [get(path) for path in paths], member_timeout_s=MEMBER_TIMEOUT_S)
        return Result(tuple(map(self._decode, paths, values)))

    async def _scan(self, etcd: EtcdClient, step: Scan) -> Result:
        prefix = self._path(f"{step.kind}/")
        since = self._scanned.get(step.kind, 0)
        records, revision = await self._read_range(etcd, prefix, since)
        if revision < since:  # etcd was restored
            records, revision = await self._read_range(etcd, prefix, since=0)
        self._scanned[step.kind] = revision
        return Result(tuple(records.values()))

    async def _swap(self, etcd: EtcdClient, step: Swap) -> Result:
        paths = [self._path(key) for key in step.keys]
        conditions = []
        writes = []
        for path, old, new in zip(paths, step.old, step.new, strict=True):
            conditions.append(is_value(path, encode(old) if old else self._damaged.get(path)))
            if new != old:
                writes.append(put(path, encode(new)) if new else delete(path))
        failures_before = etcd.member_failures
        swapped, values = await transact(etcd, conditions, writes, [get(path) for path in paths])
        uncertain = etcd.member_failures != failures_before
        if uncertain:
            self.failure = "a member failed"
        records = step.new if swapped else tuple(map(self._decode, paths, values))
        return Result(records, swapped, uncertain)

    async def _read_range(self, etcd: EtcdClient, prefix: bytes, since: int) -> tuple[dict[str, Record], int]:
        """Return the records below a prefix that have changed since a revision, and etcd's current revision."""
        records = {}
        revision = 0
        start = prefix
        end = after_prefix(prefix)
        while True:
            request = {"key": start, "range_end": end, "limit": str(PAGE_RECORDS), "min_mod_revision": str(since)}
            response = await etcd.call("/v3/kv/range", request)
            revision = revision or int(response["header"]["revision"])
            for row in response.get("kvs", ()):
                start = data(row, "key") + b"\0"  # the smallest key after this one
                record = self._decode(data(row, "key"), data(row, "value"))
                if record is not None:
                    records[record.key] = record
            if not response.get("more"):
                return records, revision

    async def _read_changes(self, etcd: EtcdClient) -> None:
        since = self._revision if abs(time.time() - self._full_read_unix_s) < FULL_READ_INTERVAL_S else 0
        records, revision = await self._read_range(etcd, self._prefix, since)
        self._stored = self._stored | records if since else records
        self._revision = revision
        if not since:
            self._full_read_unix_s = time.time()
        elif revision < since:  # etcd was restored
            self._revision = 0
            self._scanned.clear()
            await self._read_changes(etcd)

    def _path(self, key: str) -> bytes:
        return self._prefix + key.encode()

    def _decode(self, path: bytes, value: bytes | None) -> Record | None:
        self._damaged.pop(path, None)
        if value is None:
            return None
        try:
            return decode_record(value)
        except ValueError as error:
            log.error("cannot decode a cluster object in etcd; ignoring it", key=repr(path), why=str(error))
            self._damaged[path] = value
            return None
