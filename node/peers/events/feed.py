"""A live feed of all nodes' events, shared by all clients that follow the stream on this node.

While there are followers, the feed has one long poll open to each node. It buffers recent events, and each follower
reads them at its own pace. A follower fetches older events from the nodes directly.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

import trio

from node.peers.events.cursor import Cursor
from node.peers.events.event import Event, EventPage, EventQuery

BUFFER_MAX = 20_000
PAGE = 1_000
WAIT_S = 5.0
"""The timeout of a long poll. Shorter timeouts produce shorter cursors."""
LINGER_S = 30.0
"""How long polling continues without followers, because most of them reconnect."""
NODE_SCAN_S = 0.5
RETRY_S = 1.0
EMPTY_POLL_S_MIN = 0.1
"""The shortest interval between polls without events. A node that is shutting down responds without waiting."""

FetchPage = Callable[[str, EventQuery], Awaitable[EventPage | None]]


class EventFeed:
    """Polls all nodes for events and buffers them.

    `nodes` returns the reachable nodes. `fetch_page` returns a node's page, or None if the node does not respond.
    """

    def __init__(self, nodes: Callable[[], Sequence[str]], fetch_page: FetchPage) -> None:
        self._nodes = nodes
        self._fetch_page = fetch_page
        self._buffer: deque[Event] = deque()
        self._dropped = 0
        """The number of events that have been dropped from the buffer."""
        self._buffered_from: dict[str, int] = {}
        self._until: dict[str, int] = {}
        self._unreachable: set[str] = set()
        self._followers = 0
        self._has_followers = trio.Event()
        self._updated = trio.Event()

    async def run(self) -> None:
        while True:
            await self._has_followers.wait()
            async with trio.open_nursery() as nursery:
                polled: set[str] = set()
                last_follower_s = trio.current_time()
                while self._followers or trio.current_time() - last_follower_s < LINGER_S:
                    if self._followers:
                        last_follower_s = trio.current_time()
                    for node in set(self._nodes()) - polled:
                        polled.add(node)
                        nursery.start_soon(self._poll, node, polled)
                    await trio.sleep(NODE_SCAN_S)
                nursery.cancel_scope.cancel()
            for state in (self._buffer, self._buffered_from, self._until, self._unreachable):
                state.clear()
            self._has_followers = trio.Event()

    async def _poll(self, node: str, polled: set[str]) -> None:
        while node in self._nodes():
            after = self._until.get(node)
            if after is None:
                query = EventQuery(limit=0)  # Request only the node's current position.
            else:
                query = EventQuery(after=after, limit=PAGE, wait_s=WAIT_S)
            sent_s = trio.current_time()
            page = await self._fetch_page(node, query)
            if page is None:
                self._unreachable.add(node)
                await trio.sleep(RETRY_S)
                continue
            self._unreachable.discard(node)
            self._buffered_from.setdefault(node, page.until)
            self._until[node] = page.until
            self._buffer.extend(page.events)
            while len(self._buffer) > BUFFER_MAX:
                oldest = self._buffer.popleft()
                self._buffered_from[oldest.source] = oldest.position
                self._dropped += 1
            if page.events or after is None:
                self._updated.set()
                self._updated = trio.Event()
            else:
                await trio.sleep_until(sent_s + EMPTY_POLL_S_MIN)
        self._unreachable.add(node)
        polled.discard(node)

    @contextmanager
    def subscribe(self) -> Iterator[FeedReader]:
        """Register a follower for the duration of the context, and yield its reader."""
        self._followers += 1
        self._has_followers.set()
        try:
            yield FeedReader(self, self._dropped + len(self._buffer))
        finally:
            self._followers -= 1

    def has_gap(self, cursor: Cursor) -> bool:
        """Return whether a reachable node has events after `cursor` that are older than the buffer."""
        return any(
            begin > cursor.position(node)
            for node, begin in self._buffered_from.items()
            if node not in self._unreachable
        )

    def since(self, offset: int) -> tuple[list[Event], int]:
        first = max(0, offset - self._dropped)
        return list(islice(self._buffer, first, None)), self._dropped + len(self._buffer)

    def advance(self, cursor: Cursor) -> None:
        """Advance a cursor over filtered events. Call this only when its reader has consumed the whole buffer."""
        for node, until in self._until.items():
            cursor.complete(node, until)

    async def wait(self, timeout_s: float) -> bool:
        with trio.move_on_after(timeout_s) as scope:
            await self._updated.wait()
        return not scope.cancelled_caught

    def finish(self) -> None:
        """Wake all followers, because the agent is shutting down."""
        self._updated.set()


class FeedReader:
    """A follower's offset in the feed's buffer."""

    def __init__(self, feed: EventFeed, offset: int) -> None:
        self._feed = feed
        self._offset = offset

    def take(self) -> list[Event]:
        """Return the events that arrived since the last call, in chronological order."""
        events, self._offset = self._feed.since(self._offset)
        return sorted(events, key=lambda event: event.position)
