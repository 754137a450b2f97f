"""Import the files in which earlier releases stored cluster objects, and work with nodes of the previous release.

Those releases have one file and one call for each kind of object. The caller sends some or all entries, and the
receiver merges them and responds with all of its own. Until the cluster version has risen, this module serves these
calls and keeps the files up to date for a rollback. It then deletes the files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from cluster.store.replica import Record
from node.base import logs
from node.base.errors import Busy, PeerError
from node.base.host.durable_file import write_durably
from node.base.host.errors import HostError
from node.peers.rpc import Peers, call_all
from node.store.exchange import SEND_TIMEOUT_S
from node.store.store import Store
from scheduler.model.cluster_version import ActiveVersion

INTERVAL_S = 2.0

log = logs.get("store")


class EarlierFormat(NamedTuple):
    """How earlier releases store and exchange one kind of object. `file` is "" if another component writes it."""

    kind: str
    file: str
    method: str
    read: Callable[[bytes], list[Record]]
    write: Callable[[Sequence[Record]], bytes]


class PreviousReleaseBridge:
    """The constructor imports the files in `directory`. It blocks, and raises HostError if a file is damaged."""

    def __init__(
        self,
        store: Store,
        formats: Sequence[EarlierFormat],
        directory: Path,
        peers: Peers,
        alive: Callable[[], Iterable[str]],
        version: ActiveVersion,
    ) -> None:
        self._store, self._formats, self._directory = store, formats, directory
        self._peers, self._alive, self._version = peers, alive, version
        self._unwritten: set[EarlierFormat] = set()
        self._unsent: dict[str, set[EarlierFormat]] = {}
        """The kinds that each reachable node of the previous release may lack."""
        for each in formats:
            self._import(each)
            store.cache.subscribe(each.kind, partial(self._on_change, each))
            peers.register(each.method, partial(self._on_call, each))
        store.previous_release = self

    def serves(self, node: str) -> bool:
        """Return whether a node needs the earlier calls, because it takes no part in the store's own replication."""
        return not self._version.allows(5) and node not in self._store.exchange.digests

    async def send(self, records: Sequence[Record], node: str) -> bool:
        """Send records to a node, merge its own, and return whether it responded. Without records, fetch all kinds."""
        kinds = {each.kind for each in records}
        formats = [each for each in self._formats if each.kind in kinds or not records]
        return all(
            [await self._call(node, each, [one for one in records if one.kind == each.kind]) for each in formats]
        )

    async def run(self) -> None:
        """Serve the previous release until the cluster version rises, and then delete its files."""
        while not self._version.allows(5):
            changed = self._store.cache.changed
            await self._write_files()
            self._unsent = {
                node: self._unsent.get(node, set(self._formats)) for node in self._alive() if self.serves(node)
            }
            await call_all(tuple(self._unsent), self._repair)
            with trio.move_on_after(INTERVAL_S):
                await changed.wait()
        if not await self._store.cache.save():
            for each in filter(lambda each: each.file, self._formats):
                await trio.Path(self._directory, each.file).unlink(missing_ok=True)

    def _import(self, earlier: EarlierFormat) -> None:
        path = self._directory / earlier.file
        if earlier.file and path.exists():
            try:
                self._store.cache.merge(earlier.read(path.read_bytes()))
            except ValueError as error:
                raise HostError(f"{path} is damaged ({error}). Delete it; the other nodes have a copy.") from None

    def _on_change(self, earlier: EarlierFormat, records: Sequence[Record], _expired: Sequence[str]) -> None:
        for pending in (self._unwritten, *self._unsent.values()) if records else ():
            pending.add(earlier)

    async def _write_files(self) -> None:
        for each in [each for each in self._unwritten if each.file]:
            self._unwritten.discard(each)
            try:
                await trio.to_thread.run_sync(write_durably, self._directory / each.file, self._encode_all(each), 0o600)
            except OSError as error:
                log.error("cannot write a file that a rollback needs", file=each.file, why=str(error))
                self._unwritten.add(each)

    async def _repair(self, node: str) -> None:
        for each in tuple(pending := self._unsent[node]):
            pending.discard(each)
            if not await self._call(node, each, self._store.cache.replica.of_kind(each.kind)):
                pending.add(each)
                return

    async def _call(self, node: str, earlier: EarlierFormat, records: Sequence[Record]) -> bool:
        try:
            self._merge(earlier, await self._peers.call(node, earlier.method, earlier.write(records), SEND_TIMEOUT_S))
        except (PeerError, Busy, ValueError) as error:
            log.info("cannot exchange cluster objects with a node", node=node, kind=earlier.kind, why=str(error))
            return False
        return True

    async def _on_call(self, earlier: EarlierFormat, _sender: str, payload: bytes) -> bytes:
        self._merge(earlier, payload)
        await self._store.cache.save()
        return self._encode_all(earlier)

    def _merge(self, earlier: EarlierFormat, data: bytes) -> None:
        self._store.offer_soon(earlier.read(data), announce=False)

    def _encode_all(self, earlier: EarlierFormat) -> bytes:
        return earlier.write(self._store.cache.replica.of_kind(earlier.kind))
