"""Live events of all nodes, for everybody who follows the stream at this one.

While there are followers, each node has one long poll; events are kept here for a moment, and each follower reads them
at its own pace. Older ones the follower fetches from the nodes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

import trio

from node.peers.events.cursor import Cursor
from node.peers.events.event import Event, EventPage, EventQuery

KEPT_MAX = 20_000
PAGE = 1_000
WAIT_S = 5.0
"""How long a poll waits for events. Shorter waits make shorter cursors."""
LINGER_S = 30.0
"""How long polls go on without followers, as most of them come back."""
LOOK_S = 0.5
RETRY_S = 1.0

Ask = Callable[[str, EventQuery], Awaitable[EventPage | None]]


class Feed:
    """`nodes` names those that can be asked, `ask` returns a node's page, or None where it does not answer."""

    def __init__(self, nodes: Callable[[], Sequence[str]], ask: Ask) -> None:
        self._nodes = nodes
        self._ask = ask
        self._kept: deque[Event] = deque()
        self._gone = 0
        """How many were kept once and are no more."""
        self._begin: dict[str, int] = {}
        self._until: dict[str, int] = {}
        self._away: set[str] = set()
        self._followers = 0
        self._wanted = trio.Event()
        self._news = trio.Event()

    async def run(self) -> None:
        while True:
            await self._wanted.wait()
            async with trio.open_nursery() as nursery:
                polled: set[str] = set()
                left_s = trio.current_time()
                while self._followers or trio.current_time() - left_s < LINGER_S:
                    left_s = trio.current_time() if self._followers else left_s
                    for node in set(self._nodes()) - polled:
                        polled.add(node)
                        nursery.start_soon(self._poll, node, polled)
                    await trio.sleep(LOOK_S)
                nursery.cancel_scope.cancel()
            for state in (self._kept, self._begin, self._until, self._away):
                state.clear()
            self._wanted = trio.Event()

    async def _poll(self, node: str, polled: set[str]) -> None:
        while node in self._nodes():
            after = self._until.get(node)
            query = EventQuery(limit=0) if after is None else EventQuery(after=after, limit=PAGE, wait_s=WAIT_S)
            page = await self._ask(node, query)
            if page is None:
                self._away.add(node)
                await trio.sleep(RETRY_S)
                continue
            self._away.discard(node)
            self._begin.setdefault(node, page.until)
            self._until[node] = page.until
            self._kept.extend(page.events)
            while len(self._kept) > KEPT_MAX:
                oldest = self._kept.popleft()
                self._begin[oldest.source] = oldest.position
                self._gone += 1
            if page.events or after is None:
                self._news.set()
                self._news = trio.Event()
        self._away.add(node)
        polled.discard(node)

    @contextmanager
    def followed(self) -> Iterator[Place]:
        """Be followed for as long as this lasts."""
        self._followers += 1
        self._wanted.set()
        try:
            yield Place(self, self._gone + len(self._kept))
        finally:
            self._followers -= 1

    def lacks(self, cursor: Cursor) -> bool:
        """Whether a node that can be asked has older events for a reader than are kept here."""
        return any(begin > cursor.position(node) for node, begin in self._begin.items() if node not in self._away)

    def since(self, place: int) -> tuple[list[Event], int]:
        first = max(0, place - self._gone)
        return list(islice(self._kept, first, None)), self._gone + len(self._kept)

    def advance(self, cursor: Cursor) -> None:
        """Advance the cursor over events that its reader did not want, once it has seen all that has come."""
        for node, until in self._until.items():
            cursor.complete(node, until)

    async def wait(self, timeout_s: float) -> bool:
        with trio.move_on_after(timeout_s) as scope:
            await self._news.wait()
        return not scope.cancelled_caught

    def finish(self) -> None:
        """Wake all followers, because the agent ends."""
        self._news.set()


class Place:
    """Up to where a follower has taken what came."""

    def __init__(self, feed: Feed, place: int) -> None:
        self._feed = feed
        self._place = place

    def take(self) -> list[Event]:
        """Return what is new, in order of time."""
        events, self._place = self._feed.since(self._place)
        return sorted(events, key=lambda event: event.position)
