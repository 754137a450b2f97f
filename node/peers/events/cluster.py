"""Merge the events of all nodes into one stream, which can be paged or followed live.

Each node stores its own events, and the node that serves the client collects them. An event that several nodes
observed, such as a node failure, appears once. The API checks permissions.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Sequence

import msgspec
import trio

from node.base.errors import Busy, PeerError, PeerRefused
from node.peers.events.cursor import Cursor
from node.peers.events.event import PAGE_MAX, Event, EventFilter, EventPage, EventQuery
from node.peers.events.feed import EventFeed
from node.peers.events.log import EventLog, EventsUnreadable
from node.peers.method import Method, msgpack
from node.peers.rpc import CallNodes, Peers, call_all

METHOD = Method("events", msgpack(EventQuery), msgpack(EventPage))
CALL_TIMEOUT_S = 2.0
WAIT_S_MAX = 30.0
CATCH_UP_PAGE = 1_000
DEDUP_WINDOW = 500
"""Number of recent node and token events that are used for deduplication."""
HEARTBEAT_S = 15.0
RETRY_S = 1.0

EventBatch = list[tuple[Event, str]]


class _Gathered(msgspec.Struct, frozen=True):
    """The first or last events of all nodes.

    `until` is the position up to which each node's events are complete. `more` is true if further events follow.
    """

    events: list[Event]
    until: dict[str, int]
    missing: list[str]
    more: bool


class ClusterEvents:
    """The cluster's event stream as served by one node.

    `alive` returns the other reachable nodes, and `members` returns all nodes.
    """

    def __init__(
        self, local: EventLog, peers: Peers, alive: Callable[[], Sequence[str]], members: Callable[[], Iterable[str]]
    ) -> None:
        self.local = local
        self._peers = peers
        self._members = members
        self._nodes: Callable[[], list[str]] = lambda: [peers.name, *alive()]
        self._feed = EventFeed(self._nodes, self._fetch_page)
        self.run = self._feed.run
        """Serves followers until cancelled."""
        peers.register(METHOD, self._on_call)

    async def page(
        self,
        event_filter: EventFilter,
        cursor: Cursor,
        limit: int,
        *,
        newest: bool = False,
        call_nodes: CallNodes[EventPage] = call_all,
    ) -> tuple[list[Event], list[str]]:
        """Return the first events after `cursor`, or the last if `newest` is true, and the nodes that did not respond.

        The cursor is advanced past the returned events.
        """
        seen = await self._delivered_keys(cursor) if not newest else set()
        gathered = await self._gather(event_filter, cursor, limit, newest=newest, call_nodes=call_nodes)
        for event in gathered.events:
            cursor.mark_read(event.source, event.position)
        for node, until in gathered.until.items():
            cursor.complete(node, until)
        return _deduplicate(gathered.events, seen), gathered.missing

    async def follow(self, event_filter: EventFilter, cursor: Cursor) -> AsyncGenerator[EventBatch, None]:
        """Yield batches of the events after `cursor`, each paired with the cursor that follows it.

        An empty batch is yielded periodically as a heartbeat.
        """
        seen, more = await self._delivered_keys(cursor), True
        with self._feed.subscribe() as reader:
            while not self.local.is_finishing:
                if more or self._feed.has_gap(cursor):
                    gathered = await self._gather(event_filter, cursor, CATCH_UP_PAGE)
                    more = gathered.more
                    if batch := _with_cursors(_deduplicate(gathered.events, seen), gathered.until, cursor):
                        yield batch
                    elif self._feed.has_gap(cursor):  # The nodes that have them are not responding.
                        await trio.sleep(RETRY_S)
                    continue
                batch = []
                for event in reader.take():
                    if event.position > cursor.position(event.source):
                        cursor.mark_read(event.source, event.position)
                        if event_filter.matches(event) and _deduplicate([event], seen):
                            batch.append((event, str(cursor)))
                self._feed.advance(cursor)
                if batch or not await self._feed.wait(HEARTBEAT_S):
                    yield batch

    def finish(self) -> None:
        """Release all followers, because the agent is shutting down."""
        self.local.finish()
        self._feed.finish()

    async def _gather(
        self,
        event_filter: EventFilter,
        cursor: Cursor,
        limit: int,
        *,
        newest: bool = False,
        call_nodes: CallNodes[EventPage] = call_all,
    ) -> _Gathered:
        nodes = self._nodes()
        for node in {*nodes, *self._members()}:
            cursor.complete(node, cursor.position(node))  # Include unreachable nodes, to resume them later.

        responses = await call_nodes(
            nodes, lambda node: self._fetch_page(node, EventQuery(event_filter, cursor.position(node), limit, newest))
        )
        pages = {node: page for node, page in responses.items() if page is not None}
        missing = sorted(set(nodes) - set(pages))
        events = sorted((event for page in pages.values() for event in page.events), key=_position)
        until = {node: page.until for node, page in pages.items()}
        if newest:
            return _Gathered(events[-limit:], until, missing, False)
        more = any(len(page.events) == limit for page in pages.values())
        for event in reversed(events[limit:]):
            until[event.source] = event.position - 1
        return _Gathered(events[:limit], until, missing, more or len(events) > limit)

    async def _fetch_page(self, node: str, query: EventQuery) -> EventPage | None:
        if node == self._peers.name:
            try:
                page = await self.local.read(query)
            except EventsUnreadable:
                return None
        else:
            try:
                page = await self._peers.call(node, METHOD, query, query.wait_s + CALL_TIMEOUT_S)
            except (PeerError, Busy):
                return None
        return EventPage([msgspec.structs.replace(event, source=node) for event in page.events], page.until)

    async def _on_call(self, _sender: str, query: EventQuery) -> EventPage:
        limit, wait_s = min(query.limit, PAGE_MAX), min(query.wait_s, WAIT_S_MAX)
        try:
            return await self.local.read(msgspec.structs.replace(query, limit=limit, wait_s=wait_s))
        except EventsUnreadable as error:
            raise PeerRefused(self._peers.name, str(error)) from None

    async def _delivered_keys(self, cursor: Cursor) -> set[str]:
        """Return the deduplication keys of the events that the reader has received, as far as this node observed
        them.
        """
        query = EventQuery(EventFilter(kinds=("node", "token")), limit=DEDUP_WINDOW, newest=True)
        try:
            known = (await self.local.read(query)).events
        except EventsUnreadable:
            return set()
        delivered_until = cursor.position(self._peers.name)
        return {event.notice.key for event in known if event.notice.key and event.position <= delivered_until}


def _position(event: Event) -> int:
    return event.position


def _deduplicate(events: Iterable[Event], seen: set[str]) -> list[Event]:
    """Drop the events that another node has already reported."""
    unseen = []
    for event in events:
        key = event.notice.key
        if key not in seen:
            unseen.append(event)
        if key:
            seen.add(key)
    return unseen


def _with_cursors(events: Iterable[Event], until: dict[str, int], cursor: Cursor) -> EventBatch:
    """Pair each event with the cursor that follows it, and advance `cursor` past all of them."""
    batch = []
    for event in events:
        for node, end in until.items():
            cursor.complete(node, min(end, event.position - 1))
        cursor.mark_read(event.source, event.position)
        batch.append((event, str(cursor)))
    for node, end in until.items():
        cursor.complete(node, end)
    return batch
