"""Merge the events of all nodes into one stream, which can be paged or followed live.

Each node stores its own events, and the node that serves the client collects them. An event that several nodes
observed, such as a node failure, appears once. The API checks permissions.
"""

from bisect import bisect_right
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence

import msgspec
import trio

from node.base.errors import Busy, PeerError, PeerRefused
from node.peers.events.cursor import Cursor
from node.peers.events.event import PAGE_MAX, Event, EventFilter, EventPage, EventQuery
from node.peers.events.feed import EventFeed
from node.peers.events.log import EventLog, EventsUnreadable
from node.peers.fan_out import CallNodes, call_all, fan_out
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers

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
    """The merged pages of all nodes, including duplicates.

    `until` is the position up to which each node's events are complete. `more` is true if further events follow.
    """

    events: list[Event]
    until: dict[str, int]
    missing: list[str]
    more: bool

    def first(self, count: int) -> _Gathered:
        """Return only the first `count` events, so that a cursor does not skip the others."""
        until = dict(self.until)
        for event in reversed(self.events[count:]):
            until[event.source] = event.position - 1
        return _Gathered(self.events[:count], until, self.missing, self.more or len(self.events) > count)

    def advance(self, cursor: Cursor) -> None:
        """Move a cursor past these events."""
        for event in self.events:
            cursor.mark_read(event.source, event.position)
        for node, until in self.until.items():
            cursor.complete(node, until)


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

        The cursor is advanced past the returned events. Only the last page has fewer than `limit` events, because
        clients stop at a short page.
        """
        if newest:
            gathered = await self._gather(event_filter, cursor, limit, newest=True, call_nodes=call_nodes)
            gathered.advance(cursor)
            return _deduplicate(gathered.events, seen=set())[-limit:], gathered.missing
        seen = await self._delivered_keys(cursor)
        events: list[Event] = []
        missing: set[str] = set()
        while True:
            gathered = await self._gather(event_filter, cursor, limit, call_nodes=call_nodes)
            events += _deduplicate(gathered.events, seen)
            if len(events) > limit:
                gathered = gathered.first(gathered.events.index(events[limit]))
            gathered.advance(cursor)
            missing.update(gathered.missing)
            if len(events) >= limit or not gathered.more:
                return events[:limit], sorted(missing)
            call_nodes = call_all  # Stored responses would repeat the same events.

    async def follow(self, event_filter: EventFilter, cursor: Cursor) -> AsyncGenerator[EventBatch]:
        """Yield batches of the events after `cursor`, each paired with the cursor that follows it.

        An empty batch is yielded periodically as a heartbeat.
        """
        seen = await self._delivered_keys(cursor)
        more = True
        with self._feed.subscribe() as reader:
            while not self.local.is_finishing:
                if more or self._feed.has_gap(cursor):
                    gathered = await self._gather(event_filter, cursor, CATCH_UP_PAGE)
                    gathered = gathered.first(CATCH_UP_PAGE)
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

        pages, missing, _, _ = await fan_out(
            nodes,
            lambda node: self._fetch_page(node, EventQuery(event_filter, cursor.position(node), limit, newest)),
            call_nodes,
        )
        events = sorted((event for page in pages.values() for event in page.events), key=_position)
        # A stored response can start earlier than the filter.
        events = [event for event in events if event.unix_s >= event_filter.since_unix_s]
        until = {node: page.until for node, page in pages.items()}
        full_page_ends = [page.until for page in pages.values() if len(page.events) == limit]
        if newest or not full_page_ends:
            return _Gathered(events, until, missing, more=False)
        # Beyond the end of a full page, the events of its node would be missing from the merged order.
        count = bisect_right(events, min(full_page_ends), key=_position)
        return _Gathered(events, until, missing, more=True).first(count)

    async def _fetch_page(self, node: str, query: EventQuery) -> EventPage | None:
        if node == self._peers.name:
            try:
                page = await self.local.read(query)
            except EventsUnreadable:
                return None
        else:
            try:
                page = await self._peers.call(node, METHOD, query, query.wait_s + CALL_TIMEOUT_S)
            except PeerError, Busy:
                return None
        return EventPage([msgspec.structs.replace(event, source=node) for event in page.events], page.until)

    async def _on_call(self, _sender: str, query: EventQuery) -> EventPage:
        limit = min(query.limit, PAGE_MAX)
        wait_s = min(query.wait_s, WAIT_S_MAX)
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
            local_events = (await self.local.read(query)).events
        except EventsUnreadable:
            return set()
        delivered_until = cursor.position(self._peers.name)
        return {event.notice.key for event in local_events if event.notice.key and event.position <= delivered_until}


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
