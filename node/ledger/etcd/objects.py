"""The cluster objects in etcd. Each record is the value of the key PREFIX/CLUSTER/objects/KIND/NAME."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import trio

from cluster.store.quorum import Read, Result, Swap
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
        self._full_read_due_s = 0.0

    @property
    def is_enabled(self) -> bool:
        return self._locator.etcd is not None

    async def wait_until_enabled(self) -> None:
        await self._locator.wait_for_move(None)

    async def execute(self, step: Read | Swap) -> Result:
        with trio.move_on_after(READ_TIMEOUT_S if isinstance(step, Read) else SWAP_TIMEOUT_S):
            try:
                etcd = await self._client()
                return await (self._read(etcd, step) if isinstance(step, Read) else self._swap(etcd, step))
            except (LedgerError, msgspec.DecodeError) as error:
                self.failure = str(error).rstrip(".")
                return Result(None)
        self.failure = "the request timed out"
        return Result(None)

    async def read_all(self) -> dict[str, Record] | None:
        async with self._reading:
            try:
                await self._read_changes(await self._client())
            except LedgerError as error:
                self.failure, self._revision = str(error).rstrip("."), 0
                return None
            return dict(self._stored)

    async def close(self) -> None:
        etcd, self._etcd = self._etcd, None
        if etcd is not None:
            await etcd.close()

    async def _client(self) -> EtcdClient:
        """Return the client for the current etcd. Raises LedgerError if there is none."""
        if not is_same_location(self._access, self._locator.etcd):
            self._access, self._revision = self._locator.etcd, 0
            await self.close()
        if self._locator.etcd is None:
            raise LedgerError("high availability has been turned off")
        if self._etcd is None:
            self._etcd = self._locator.client()
        return self._etcd

    async def _read(self, etcd: EtcdClient, step: Read) -> Result:
        reads = [get(self._path(key)) for key in step.keys]
        return Result(_records((await transact(etcd, [], reads, member_timeout_s=MEMBER_TIMEOUT_S))[1]))

    async def _swap(self, etcd: EtcdClient, step: Swap) -> Result:
        paths, failures = [self._path(key) for key in step.keys], etcd.member_failures
        unchanged = [is_value(path, encode(old) if old else None) for path, old in zip(paths, step.old, strict=True)]
        changes = [put(path, encode(new)) if new else delete(path) for path, new in zip(paths, step.new, strict=True)]
        swapped, values = await transact(etcd, unchanged, changes, [get(path) for path in paths])
        if uncertain := etcd.member_failures != failures:
            self.failure = "a member failed"
        return Result(step.new if swapped else _records(values), swapped, uncertain)

    async def _read_changes(self, etcd: EtcdClient) -> None:
        since = 0 if trio.current_time() >= self._full_read_due_s else self._revision
        stored, revision = dict(self._stored) if since else {}, 0
        start, end = self._prefix, after_prefix(self._prefix)
        while True:
            request = {"key": start, "range_end": end, "limit": str(PAGE_RECORDS), "min_mod_revision": str(since)}
            response = await etcd.call("/v3/kv/range", request)
            revision = revision or int(response["header"]["revision"])
            for row in response.get("kvs", ()):
                start = data(row, "key") + b"\0"
                try:
                    record = decode_record(data(row, "value"))
                except msgspec.DecodeError as error:
                    log.error("cannot decode a cluster object in etcd", key=repr(start[:-1]), why=str(error))
                else:
                    stored[record.key] = record
            if not response.get("more"):
                break
        self._stored, self._revision = stored, revision
        if not since:
            self._full_read_due_s = trio.current_time() + FULL_READ_INTERVAL_S
        elif revision < since:  # etcd was restored
            self._revision = 0
            await self._read_changes(etcd)

    def _path(self, key: str) -> bytes:
        return self._prefix + key.encode()


def _records(values: Sequence[bytes | None]) -> tuple[Record | None, ...]:
    return tuple(None if each is None else decode_record(each) for each in values)
