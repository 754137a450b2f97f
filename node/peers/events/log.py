"""This node's events on disk, for a bounded time and number, in an SQLite file of their own.

Owns their positions and the one thread that reads and writes them. What is told is written within a moment, together
with what else was told in it; a power cut may cost the last seconds. Losing events harms nobody: where the disk takes
none they are dropped, and a damaged file is moved aside.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec
import trio

from node.base import logs
from node.base.errors import NodeError
from node.base.host.set_aside import set_aside
from node.peers.events.condense import Told, condense
from node.peers.events.event import Event, EventFilter, EventPage, EventQuery
from scheduler.model.notice import Notice, NoticeKind, phrase

GATHER_S = 0.1
WAITING_MAX = 50_000
"""The most events that wait to be written. Further ones are dropped."""
OTHER_EVENTS_SHARE = 5
"""Events without a job have a bound of their own, this many times smaller, so that those of many jobs don't push them
out.
"""
TIDY_EVENTS = 1_000
TIDY_S = 600.0
DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""The last one: its tables are not ours."""

_SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA cache_size = -512;
CREATE TABLE IF NOT EXISTS event (
    position INTEGER PRIMARY KEY, unix_s REAL NOT NULL, job INTEGER NOT NULL, owner TEXT NOT NULL, node TEXT NOT NULL,
    service TEXT NOT NULL, kind TEXT NOT NULL, notice BLOB NOT NULL
);
CREATE INDEX IF NOT EXISTS event_job ON event (job);
"""
# The exclusive lock keeps SQLite from mapping a file, which would end the agent on a full btrfs (node/ledger).
_INSERT = "INSERT INTO event VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
_TIDY = """
DELETE FROM event WHERE {events} AND position <= (
    SELECT position FROM event WHERE {events} ORDER BY position DESC LIMIT 1 OFFSET ?
)
"""

log = logs.get("events")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Notice).decode
T = TypeVar("T")
Tell = Callable[[Sequence[Notice]], None]


class EventsUnreadable(NodeError):
    """This node's events are there, and can't be read."""


class EventLog:
    """One node's events. `path` None: in memory. Until `run` writes new events, only earlier ones can be read. That a
    damaged file began anew is an event itself, of `node`.

    `kept_by` keeps the events instead, so that they outlive this node. Then there is nothing to read here.
    """

    def __init__(
        self,
        path: Path | None,
        keep_s: float = 7 * 86_400.0,
        events_max: int = 100_000,
        clock: Callable[[], float] = time.time,
        kept_by: Tell | None = None,
        node: str = "",
    ) -> None:
        self._clock = clock
        self._kept_by = kept_by
        self._keep_s = keep_s
        self._events_max = events_max
        self._turn = trio.CapacityLimiter(1)
        self._told: list[Told] = []
        self._dropped = 0
        self._writing = False
        self._flushing = trio.Lock()
        self.ending = False
        self._wake = trio.Event()
        self._written = trio.Event()
        self._database, damage = _open(path)
        self._last: int = self._database.execute("SELECT coalesce(max(position), 0) FROM event").fetchone()[0]
        self._complete = self._last
        """All events up to this position are in the file."""
        if damage:
            text = phrase("earlier events were lost", damage)
            self.tell([Notice(NoticeKind.EVENTS_LOST, text, node=node)])

    def tell(self, notices: Sequence[Notice]) -> None:
        if self._kept_by is not None:
            self._kept_by(notices)
            return
        if len(self._told) >= WAITING_MAX:
            self._dropped += len(notices)
            return
        unix_s = self._clock()
        self._told += ((unix_s, notice) for notice in notices)
        self._wake.set()

    async def run(self) -> None:
        untidy, tidied_s = 0, trio.current_time()
        try:
            while True:
                with trio.move_on_after(TIDY_S):
                    await self._wake.wait()
                    await trio.sleep(GATHER_S)
                untidy += await self.flush()
                if untidy >= TIDY_EVENTS or trio.current_time() - tidied_s >= TIDY_S:
                    untidy, tidied_s = 0, trio.current_time()
                    await self._in_turn(self._tidy)
        finally:
            self.close()

    def close(self) -> None:
        """Write what was told, and let go of the file. `run` does so at its end."""
        self._write(self._take())
        self._database.close()

    def finish(self) -> None:
        """Keep nobody waiting any more: the agent ends."""
        self.ending = True
        self._written.set()

    async def flush(self) -> int:
        """Write what was told so far; return how many events it has become."""
        async with self._flushing:
            events = self._take()
            with trio.CancelScope(shield=True):  # What was taken is nowhere else.
                await self._in_turn(self._write, events)
            self._writing = False
            if events:
                self._complete = events[-1].position
                self._written.set()
                self._written = trio.Event()
        return len(events)

    async def read(self, query: EventQuery) -> EventPage:
        """Return a page of what is wanted; where there is nothing, once there is something or the time is over. Raises
        EventsUnreadable."""
        written = self._written
        page = await self._read(query)
        with trio.move_on_after(query.wait_s):
            while not page.events and query.wait_s and not self.ending:
                await written.wait()
                written = self._written
                page = await self._read(query)
        return page

    async def _read(self, query: EventQuery) -> EventPage:
        if not self._told and not self._writing:
            # What comes from now on stands behind this, whatever becomes of the clock.
            self._last = self._complete = max(self._last, int(self._clock() * 1e6) - 1)
        until = self._complete
        events = await self._in_turn(self._select, query, until)
        cut = len(events) == query.limit > 0 and not query.newest
        return EventPage(events, events[-1].position if cut else until)

    def _take(self) -> list[Event]:
        """Give positions to what was told."""
        events = []
        for unix_s, notice in condense(self._told):
            self._last = max(self._last + 1, int(unix_s * 1e6))
            events.append(Event(self._last, unix_s, notice))
        self._told = []
        self._wake = trio.Event()
        self._writing = bool(events)
        return events

    async def _in_turn(self, work: Callable[..., T], *arguments: object) -> T:
        return await trio.to_thread.run_sync(work, *arguments, limiter=self._turn)

    # --- in the thread

    def _write(self, events: Sequence[Event]) -> None:
        if self._dropped:
            log.warning("dropped events because too many arrived at once", count=self._dropped)
            self._dropped = 0
        try:
            with self._database:
                self._database.executemany(_INSERT, map(_row, events))
        except sqlite3.Error as error:
            log.warning("cannot write events; dropping them", count=len(events), why=str(error))

    def _tidy(self) -> None:
        with suppress(sqlite3.Error), self._database:
            self._database.execute("DELETE FROM event WHERE position < ?", [int((self._clock() - self._keep_s) * 1e6)])
            self._database.execute(_TIDY.format(events="job > 0"), [self._events_max])
            self._database.execute(_TIDY.format(events="job = 0"), [self._events_max // OTHER_EVENTS_SHARE])

    def _select(self, query: EventQuery, until: int) -> list[Event]:
        where, values = _condition(query.wanted)
        order = "DESC" if query.newest else "ASC"
        text = f"SELECT position, unix_s, notice FROM event WHERE {where} ORDER BY position {order} LIMIT ?"  # noqa: S608
        try:
            rows = self._database.execute(text, [query.after, until, *values, query.limit]).fetchall()
        except sqlite3.Error as error:
            log.warning("cannot read events", why=str(error))
            raise EventsUnreadable(f"cannot read its events: {error}") from None
        events = [Event(position, unix_s, _decode(notice)) for position, unix_s, notice in rows]
        return events[::-1] if query.newest else events


def _row(event: Event) -> tuple[int, float, int, str, str, str, str, bytes]:
    told = event.notice
    about = told.job, told.owner, told.node, told.service, told.kind
    return event.position, event.unix_s, *about, _encode(told)


def _condition(wanted: EventFilter) -> tuple[str, list[object]]:
    """Return what `EventFilter.takes` says as SQL; the first two values are the positions between which to look."""

    def parts() -> Iterator[tuple[str, tuple[object, ...]]]:
        for name in ("owner", "job", "node", "service"):
            if value := getattr(wanted, name):
                yield f"{name} = ?", (value,)
        if wanted.since_unix_s:
            # Positions are never behind the clock, and have an index.
            yield "position >= ? AND unix_s >= ?", (int(wanted.since_unix_s * 1e6), wanted.since_unix_s)
        if wanted.kinds:
            each = "kind = ? OR substr(kind, 1, ?) = ?"
            values = ((kind, len(kind) + 1, f"{kind}.") for kind in wanted.kinds)
            yield f"({' OR '.join([each] * len(wanted.kinds))})", tuple(value for group in values for value in group)

    conditions = list(parts())
    where = " AND ".join(["position > ? AND position <= ?", *(text for text, _ in conditions)])
    return where, [value for _, values in conditions for value in values]


def _open(path: Path | None) -> tuple[sqlite3.Connection, str]:
    """Return the events, and why they begin anew, if they do: only where the file itself is damaged. One that another
    program holds, or that can't be opened just now, is there for the next agent."""
    damage = ""
    if path is not None:
        try:
            return _connect(path), ""
        except sqlite3.Error as error:
            damage = str(error) if error.sqlite_errorcode & 0xFF in DAMAGED else ""
            log.warning("cannot read the stored events", path=str(path), why=str(error), lost=bool(damage))
        if damage:
            with suppress(sqlite3.Error, OSError):
                for suffix in ("", "-wal", "-journal"):
                    set_aside(path.with_name(path.name + suffix), f"the event log is damaged: {damage}")
                return _connect(path), damage
        log.warning("cannot store events on disk", path=str(path))
    return _connect(":memory:"), damage


def _connect(path: Path | str) -> sqlite3.Connection:
    database = sqlite3.connect(path, check_same_thread=False)
    try:
        database.executescript(_SCHEMA)
        database.execute("SELECT * FROM event LIMIT 1").fetchone()
    except sqlite3.Error:
        database.close()
        raise
    return database
