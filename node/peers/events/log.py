"""This node's event log: a separate SQLite file, limited by age and count.

The log assigns event positions and does all its I/O on one thread. Events are written in batches after a short delay,
so a power cut can lose the last few seconds. Nothing depends on events for correctness. They are dropped if the disk
rejects writes, and a damaged file is moved aside.
"""

import sqlite3
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.errors import NodeError
from node.host.set_aside import set_aside
from node.peers.events.event import Event, EventFilter, EventPage, EventQuery
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.ranges import union_ranges

GATHER_S = 0.1
LATE_S = 2.0
"""A notice keeps its own time only if it is older than this, so that small clock differences do not reorder events."""
WAITING_MAX = 50_000
"""Maximum number of events waiting to be written. Further events are dropped."""
OTHER_EVENTS_SHARE = 5
"""Events without a job have a separate limit that is this many times smaller, so that job events cannot displace
them.
"""
PRUNE_EVENTS = 1_000
PRUNE_INTERVAL_S = 600.0
DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""The error codes that indicate a damaged file. The last one means that the schema is different."""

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
# The exclusive lock stops SQLite from memory-mapping a file, which would crash the agent on a full btrfs (see
# node/ledger).
_INSERT = "INSERT INTO event VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
_PRUNE = """
DELETE FROM event WHERE {events} AND position <= (
    SELECT position FROM event WHERE {events} ORDER BY position DESC LIMIT 1 OFFSET ?
)
"""

log = logs.get("events")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Notice).decode
EventSink = Callable[[Sequence[Notice]], None]

TimedNotice = tuple[float, Notice]


class EventsUnreadable(NodeError):
    """This node's events exist but cannot be read."""


class EventLog:
    """The event log of one node. If `path` is None, it is stored in memory.

    New events become readable only when `run` writes them. Replacing a damaged file emits an event about `node`.

    If `forward_to` is given, it receives the events instead, so that they outlive this node. This log then stays empty.
    """

    def __init__(
        self,
        path: Path | None,
        keep_s: float = 7 * 86_400.0,
        events_max: int = 100_000,
        clock: Callable[[], float] = time.time,
        forward_to: EventSink | None = None,
        node: str = "",
    ) -> None:
        self._clock = clock
        self._forward_to = forward_to
        self._keep_s = keep_s
        self._events_max = events_max
        self._limiter = trio.CapacityLimiter(1)
        self._pending: list[TimedNotice] = []
        self._dropped = 0
        self._writing = False
        self._flushing = trio.Lock()
        self.is_finishing = False
        self._wake = trio.Event()
        self._written = trio.Event()
        self._database, damage = _open(path)
        self._last: int = self._database.execute("SELECT coalesce(max(position), 0) FROM event").fetchone()[0]
        self._complete = self._last
        """All events up to this position have been written."""
        if damage:
            text = format_notice_text("earlier events were lost", damage)
            self.emit([Notice(NoticeKind.EVENTS_LOST, text, node=node)])

    def emit(self, notices: Sequence[Notice]) -> None:
        if self._forward_to is not None:
            self._forward_to(notices)
            return
        if len(self._pending) >= WAITING_MAX:
            self._dropped += len(notices)
            return
        unix_s = self._clock()
        for notice in notices:
            if notice.unix_s and notice.unix_s > unix_s - LATE_S:
                self._pending.append((unix_s, msgspec.structs.replace(notice, unix_s=0.0)))
            else:
                self._pending.append((unix_s, notice))
        self._wake.set()

    async def run(self) -> None:
        unpruned = 0
        pruned_s = trio.current_time()
        try:
            while True:
                with trio.move_on_after(PRUNE_INTERVAL_S):
                    await self._wake.wait()
                    await trio.sleep(GATHER_S)
                unpruned += await self.flush()
                if unpruned >= PRUNE_EVENTS or trio.current_time() - pruned_s >= PRUNE_INTERVAL_S:
                    unpruned = 0
                    pruned_s = trio.current_time()
                    await self._in_thread(self._prune)
        finally:
            self.close()

    def close(self) -> None:
        """Write the pending events and close the file. `run` calls this when it exits."""
        self._write(self._take_pending())
        self._database.close()

    def finish(self) -> None:
        """Release all waiting readers, because the agent is shutting down."""
        self.is_finishing = True
        self._written.set()

    async def flush(self) -> int:
        """Write the pending events, and return their number after condensing."""
        async with self._flushing:
            events = self._take_pending()
            with trio.CancelScope(shield=True):  # These events exist nowhere else.
                await self._in_thread(self._write, events)
            self._writing = False
            if events:
                self._complete = events[-1].position
                self._written.set()
                self._written = trio.Event()
        return len(events)

    async def read(self, query: EventQuery) -> EventPage:
        """Return a page of matching events, waiting up to `query.wait_s` if there are none.

        May raise EventsUnreadable.
        """
        written = self._written
        page = await self._read(query)
        with trio.move_on_after(query.wait_s):
            while not page.events and query.wait_s and not self.is_finishing:
                await written.wait()
                written = self._written
                page = await self._read(query)
        return page

    async def _read(self, query: EventQuery) -> EventPage:
        if not self._pending and not self._writing:
            # Later events get higher positions, even if the clock is set back.
            self._last = self._complete = max(self._last, int(self._clock() * 1e6) - 1)
        until = self._complete
        events = await self._in_thread(self._select, query, until)
        is_truncated = bool(events) and len(events) == query.limit and not query.newest
        return EventPage(events, events[-1].position if is_truncated else until)

    def _take_pending(self) -> list[Event]:
        """Condense the pending events, assign their positions and return them.

        A late event is positioned by its arrival, because readers have already passed its own time.
        """
        events = []
        for unix_s, notice in condense(self._pending):
            self._last = max(self._last + 1, int(unix_s * 1e6))
            events.append(Event(self._last, notice.unix_s or unix_s, msgspec.structs.replace(notice, unix_s=0.0)))
        self._pending = []
        self._wake = trio.Event()
        self._writing = bool(events)
        return events

    async def _in_thread[T](self, work: Callable[..., T], *arguments: object) -> T:
        return await trio.to_thread.run_sync(work, *arguments, limiter=self._limiter)

    # --- Run in the worker thread

    def _write(self, events: Sequence[Event]) -> None:
        if self._dropped:
            log.warning("dropped events because too many arrived at once", count=self._dropped)
            self._dropped = 0
        try:
            with self._database:
                self._database.executemany(_INSERT, map(_row, events))
        except sqlite3.Error as error:
            log.warning("cannot write events; dropping them", count=len(events), why=str(error))

    def _prune(self) -> None:
        with suppress(sqlite3.Error), self._database:
            self._database.execute("DELETE FROM event WHERE position < ?", [int((self._clock() - self._keep_s) * 1e6)])
            self._database.execute(_PRUNE.format(events="job > 0"), [self._events_max])
            self._database.execute(_PRUNE.format(events="job = 0"), [self._events_max // OTHER_EVENTS_SHARE])

    def _select(self, query: EventQuery, until: int) -> list[Event]:
        where, values = _condition(query.event_filter)
        order = "DESC" if query.newest else "ASC"
        text = f"SELECT position, unix_s, notice FROM event WHERE {where} ORDER BY position {order} LIMIT ?"  # noqa: S608
        try:
            rows = self._database.execute(text, [query.after, until, *values, query.limit]).fetchall()
        except sqlite3.Error as error:
            log.warning("cannot read events", why=str(error))
            raise EventsUnreadable(f"cannot read the node's event log: {error}") from None
        events = [Event(position, unix_s, _decode(notice)) for position, unix_s, notice in rows]
        return events[::-1] if query.newest else events


def _row(event: Event) -> tuple[int, float, int, str, str, str, str, bytes]:
    notice = event.notice
    filter_columns = notice.job, notice.owner, notice.node, notice.service, notice.kind
    return event.position, event.unix_s, *filter_columns, _encode(notice)


def _condition(event_filter: EventFilter) -> tuple[str, list[object]]:
    """Translate a filter into an SQL condition and its values.

    The caller supplies the first two values, the position range.
    """
    conditions = ["position > ? AND position <= ?"]
    values: list[object] = []
    for name in ("owner", "job", "node", "service"):
        if value := getattr(event_filter, name):
            conditions.append(f"{name} = ?")
            values.append(value)
    if event_filter.since_unix_s:
        # A position is never less than its timestamp, and positions are indexed.
        conditions.append("position >= ? AND unix_s >= ?")
        values += [int(event_filter.since_unix_s * 1e6), event_filter.since_unix_s]
    if event_filter.kinds:
        alternatives = []
        for kind in event_filter.kinds:
            alternatives.append("kind = ? OR substr(kind, 1, ?) = ?")
            values += [kind, len(kind) + 1, f"{kind}."]
        conditions.append(f"({' OR '.join(alternatives)})")
    return " AND ".join(conditions), values


def _open(path: Path | None) -> tuple[sqlite3.Connection, str]:
    """Open the database, and return it with a description of the damage if the file was replaced.

    Only a damaged file is replaced. A file that is locked or temporarily inaccessible is left for the next agent.
    """
    damage = ""
    if path is not None:
        try:
            return _connect(path), ""
        except sqlite3.Error as error:
            primary_code = error.sqlite_errorcode & 0xFF
            damage = str(error) if primary_code in DAMAGED else ""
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
        database.execute("SELECT * FROM event LIMIT 1").fetchone()  # Raises if the table is unreadable.
    except sqlite3.Error:
        database.close()
        raise
    return database


def condense(notices: Iterable[TimedNotice]) -> list[TimedNotice]:
    """Merge the (time, notice) pairs of one job's single tasks that are otherwise identical.

    The order of each task's events is preserved.
    """
    condensed: list[TimedNotice] = []
    groups: dict[Notice, int] = {}
    tasks: dict[int, list[tuple[int, int]]] = {}
    states: dict[int, str] = {}
    last: dict[tuple[int, int], int] = {}
    """The position of each task's last event. Index -1 is the last event about the whole job."""
    newest: dict[int, int] = {}
    """The position of each job's latest event. The event that finishes the job must not precede it."""
    for unix_s, notice in notices:
        if len(notice.tasks) != 1 or notice.tasks[0][0] != notice.tasks[0][1]:
            last[notice.job, -1] = newest[notice.job] = len(condensed)
            condensed.append((unix_s, notice))
            continue
        index = notice.tasks[0][0]
        group_key = msgspec.structs.replace(notice, tasks=(), state="", unix_s=notice.unix_s // 1)
        position = groups.get(group_key, -1)
        before = max(last.get((notice.job, index), -1), last.get((notice.job, -1), -1))
        if position <= before or (notice.state and position < newest[notice.job]):
            position = groups[group_key] = len(condensed)
            condensed.append((unix_s, notice))
        last[notice.job, index] = position
        newest[notice.job] = max(position, newest.get(notice.job, -1))
        tasks.setdefault(position, []).append((index, index))
        states[position] = notice.state or states.get(position, "")
    for position, task_ranges in tasks.items():
        if len(task_ranges) > 1:
            unix_s, notice = condensed[position]
            condensed[position] = (
                unix_s,
                msgspec.structs.replace(notice, tasks=union_ranges(task_ranges), state=states[position]),
            )
    return condensed
