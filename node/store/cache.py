"""A node's replica of the cluster objects, with its file and the components that follow its changes."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import trio

from cluster.store.replica import Record, Replica
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.store.cache_file import read_records, write_records

RETRY_S = 5.0
EXPIRY_INTERVAL_S = 60.0
"""Replicas differ, and keep repairing each other, until all have discarded an expired record."""

Listener = Callable[[Sequence[Record], Sequence[str]], None]
"""Receives the records of one kind that have changed, and the names of those that have expired."""


log = logs.get("store")


class Cache:
    """The replica. If `path` is None, it exists only in memory. The constructor blocks, and may raise HostError."""

    def __init__(self, path: Path | None) -> None:
        self.replica = Replica()
        self.changed = trio.Event()
        """Set at the next change."""
        self.unusable: dict[str, str] = {}
        """The reason why each record could not be decoded or applied, by key. A newer record clears it."""
        self._path = path
        self._listeners: defaultdict[str, list[Listener]] = defaultdict(list)
        self._unsaved: set[str] = set()
        self._writing = trio.Lock()
        stored = read_records(path) if path is not None else []
        self.replica.merge(stored, time.time())
        self._unsaved = {record.key for record in stored if self.replica.get(record.key) is None}

    def subscribe(self, kind: str, listener: Listener) -> None:
        """Call `listener` with the current records of a kind, and after each change."""
        self._listeners[kind].append(listener)
        self._call(listener, self.replica.of_kind(kind), ())

    @contextmanager
    def isolating(self, key: str) -> Iterator[None]:
        """Report and suppress an error in the handling of one object.

        Every node has the object, so an error that escaped would stop all agents, and again after each restart.
        """
        try:
            yield
        except Exception as error:
            if key not in self.unusable:
                log.exception("cannot use a cluster object; ignoring it until it is replaced", key=key)
            self.unusable[key] = str(error) or type(error).__name__

    def deliver[T](self, objects: Mapping[str, T], receive: Callable[[list[T]], None]) -> None:
        """Pass objects, which are given by key, to `receive`. If that fails, pass them one by one."""
        try:
            receive(list(objects.values()))
        except Exception as error:
            if not objects:
                raise
            log.warning("cannot apply cluster objects together; applying them one by one", why=str(error))
            for key, value in objects.items():
                with self.isolating(key):
                    receive([value])

    def _call(self, listener: Listener, records: Sequence[Record], expired: Sequence[str]) -> None:
        self.deliver({record.key: record for record in records}, lambda batch: listener(batch, expired))

    def merge(self, records: Iterable[Record]) -> list[Record]:
        """Apply and return the records that are newer than the local ones. They are written to the file soon."""
        newer = self.replica.merge(records, time.time())
        self._notify(newer, ())
        return newer

    def discard(self, keys: Sequence[str]) -> None:
        """Delete records as if they had expired."""
        self.replica.discard(keys)
        self._notify((), keys)

    async def commit(self, records: Sequence[Record]) -> None:
        """Write records to the file, and only then apply them. Raises OSError, with nothing changed, on failure."""
        with trio.CancelScope(shield=True):
            async with self._writing:
                newer = [record for record in records if record.outranks(self.replica.get(record.key))]
                await self._write({record.key: record for record in newer})
                for record in self.merge(newer):
                    if self.replica.get(record.key) is record:  # A listener can amend it at once.
                        self._unsaved.discard(record.key)

    async def save(self) -> str:
        """Write all applied changes to the file. Return the reason for a failure, or ""."""
        async with self._writing:
            keys, self._unsaved = self._unsaved, set()
            try:
                await self._write({key: self.replica.get(key) for key in keys})
            except BaseException as error:
                self._unsaved |= keys
                if not isinstance(error, OSError):
                    raise
                log.error("cannot write the cluster objects to disk", path=str(self._path), why=str(error))
                return error.strerror or str(error)
        return ""

    async def run(self) -> None:
        """Save changes and discard expired records, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._expire_forever)
            while True:
                if not self._unsaved:
                    await self.changed.wait()
                failure = await self.save()
                if failure:
                    await trio.sleep(RETRY_S)

    async def _expire_forever(self) -> None:
        while True:
            await aligned_sleep(EXPIRY_INTERVAL_S)
            self._notify((), self.replica.expire(time.time()))

    async def _write(self, changes: dict[str, Record | None]) -> None:
        if changes and self._path is not None:
            await trio.to_thread.run_sync(write_records, self._path, changes)

    def _notify(self, records: Sequence[Record], expired: Sequence[str]) -> None:
        kinds: defaultdict[str, tuple[list[Record], list[str]]] = defaultdict(lambda: ([], []))
        for record in records:
            changed_records, _ = kinds[record.kind]
            changed_records.append(record)
        for key in expired:
            kind, _, name = key.partition("/")
            _, expired_names = kinds[kind]
            expired_names.append(name)
        for key in (*expired, *(record.key for record in records)):
            self.unusable.pop(key, None)
        if kinds:
            self._unsaved.update(expired, (record.key for record in records))
            self.changed.set()
            self.changed = trio.Event()
        for kind, (changed_records, expired_names) in kinds.items():
            for listener in self._listeners[kind]:
                self._call(listener, changed_records, expired_names)
