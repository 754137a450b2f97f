"""Tests that the cluster-wide event stream neither loses nor duplicates events, wherever a reader resumes."""

import random
from collections.abc import Awaitable, Callable
from contextlib import aclosing

import pytest
import trio
import trio.testing

from node.base.errors import InvalidValue, PeerUnreachable
from node.peers.events.cluster import ClusterEvents
from node.peers.events.cursor import Cursor
from node.peers.events.event import EventFilter
from node.peers.events.feed import EventFeed
from node.peers.events.log import EventLog
from node.peers.fan_out import call_all
from scheduler.model.notice import Notice, NoticeKind

EPOCH_S = 1_700_000_000.0


class InlineLog(EventLog):
    """An event log that reads and writes inline, because virtual time does not wait for threads."""

    async def _in_thread(self, what, *arguments):  # type: ignore[no-untyped-def]
        await trio.lowlevel.checkpoint()
        return what(*arguments)


class Wire:
    """An in-memory network for calls between nodes. Nodes in `cut` are unreachable."""

    def __init__(self) -> None:
        self.methods: dict[str, Callable[[str, bytes], Awaitable[bytes]]] = {}
        self.cut: set[str] = set()


class Calls:
    def __init__(self, name: str, wire: Wire) -> None:
        self.name = name
        self._wire = wire

    def register(self, method: str, handler: Callable[[str, bytes], Awaitable[bytes]]) -> None:
        self._wire.methods[self.name] = handler

    async def call(self, node: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        await trio.sleep(0.001)
        with trio.move_on_after(timeout_s):
            if node not in self._wire.cut:
                response = await self._wire.methods[node](self.name, payload)
                if node not in self._wire.cut:
                    return response
        raise PeerUnreachable(node, "cut off")


class Cluster:
    """A set of nodes with skewed clocks."""

    def __init__(self, nursery: trio.Nursery, skews_s: dict[str, float]) -> None:
        self.wire = Wire()
        self.nodes = {name: self._node(name, skew_s, list(skews_s)) for name, skew_s in skews_s.items()}
        for node in self.nodes.values():
            nursery.start_soon(node.local.run)
            nursery.start_soon(node.run)

    def _node(self, name: str, skew_s: float, names: list[str]) -> ClusterEvents:
        log = InlineLog(None, clock=lambda: EPOCH_S + trio.current_time() + skew_s)
        others = [other for other in names if other != name]
        return ClusterEvents(
            log,
            Calls(name, self.wire),
            alive=lambda: [peer for peer in others if peer not in self.wire.cut],
            members=lambda: others,
        )

    def emit(self, node: str, text: str, key: str = "") -> None:
        kind = NoticeKind.NODE_LOST if key else NoticeKind.TASK_ENDED
        self.nodes[node].local.emit([Notice(kind, text, job=0 if key else 1, key=key)])


@pytest.mark.parametrize("seed", range(5))
async def test_reader_resuming_on_any_node_gets_each_event_once(seed: int, autojump_clock: object) -> None:
    rng = random.Random(seed)
    emitted: dict[str, list[str]] = {name: [] for name in "abcd"}
    received: dict[str, list[str]] = {name: [] for name in "abcd"}
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, {"a": 0.0, "b": -3.0, "c": 40.0, "d": 0.1})

        async def generate_events() -> None:
            for number in range(300):
                node = rng.choice("abcd")
                emitted[node].append(f"{node}{number}")
                cluster.emit(node, f"{node}{number}")
                await trio.sleep(rng.choice([0.0, 0.01, 0.5, 2.0]))
                if rng.random() < 0.05:
                    cluster.wire.cut ^= {rng.choice("bcd")}
            cluster.wire.cut.clear()

        nursery.start_soon(generate_events)
        after = "0"
        longest = 0
        while sum(map(len, received.values())) < 300:
            reader = cluster.nodes[rng.choice([name for name in "abcd" if name not in cluster.wire.cut])]
            events_until_disconnect = rng.randint(1, 40)
            async with aclosing(reader.follow(EventFilter(), Cursor.parse(after))) as stream:
                async for batch in stream:
                    for event, cursor in batch:
                        if events_until_disconnect > 0:  # The connection can break in mid-batch.
                            received[event.source].append(event.notice.text)
                            after = cursor
                            longest = max(longest, len(cursor))
                            events_until_disconnect -= 1
                    if events_until_disconnect <= 0 or sum(map(len, received.values())) >= 300:
                        break
        nursery.cancel_scope.cancel()
    for node in emitted:
        assert received[node] == emitted[node], node
    assert longest < 80


async def test_pagination_returns_each_event_once_for_any_page_size(autojump_clock: object) -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, {"a": 0.0, "b": 1.0})
        for number in range(50):
            cluster.emit("ab"[number % 3 == 0], str(number))
            await trio.sleep(0.2)
        for limit in (1, 7, 50, 100):
            texts = []
            after = "0"
            while True:
                cursor = Cursor.parse(after)
                events, missing = await cluster.nodes["b"].page(EventFilter(), cursor, limit)
                assert not missing
                texts += [event.notice.text for event in events]
                after = str(cursor)
                if not events:
                    break
            assert sorted(map(int, texts)) == list(range(50))
        last, _ = await cluster.nodes["a"].page(EventFilter(), Cursor(), 5, newest=True)
        assert len(last) == 5
        nursery.cancel_scope.cancel()


async def test_event_seen_by_all_nodes_is_deduplicated_across_resumes(autojump_clock: object) -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, {"a": 0.0, "b": 0.0, "c": 0.0})
        for name in "abc":
            cluster.emit(name, f"lost, says {name}", key="d 1 2 3")
            await trio.sleep(0.3)
        events, _ = await cluster.nodes["a"].page(EventFilter(), cursor := Cursor(), 10)
        assert [event.notice.text for event in events] == ["lost, says a"]
        assert await cluster.nodes["b"].page(EventFilter(), cursor, 10) == ([], [])
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", range(5))
async def test_only_the_last_page_is_short_although_nodes_share_events(seed: int, autojump_clock: object) -> None:
    rng = random.Random(seed)
    emitted = [str(number) for number in range(60)]
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, {"a": 0.0, "b": rng.choice([0.1, 5.0]), "c": rng.choice([0.2, 100.0])})
        for text in emitted:
            if rng.random() < 0.7:
                for node in "abc":
                    cluster.emit(node, text, key=text)
            else:
                cluster.emit(rng.choice("abc"), text)
            await trio.sleep(1)
        for limit in (1, 2, 7, 60, 100):
            received = []
            cursor = Cursor()
            while True:
                events, _ = await cluster.nodes["a"].page(EventFilter(), cursor, limit)
                received += events
                cursor = Cursor.parse(str(cursor))
                if len(events) != limit:
                    break
            assert sorted((event.notice.text for event in received), key=int) == emitted
            assert received == sorted(received, key=lambda event: event.position)
            newest, _ = await cluster.nodes["a"].page(EventFilter(), Cursor(), limit, newest=True)
            assert len({event.notice.text for event in newest}) == min(limit, len(emitted))
        nursery.cancel_scope.cancel()


async def test_page_is_full_although_stored_responses_start_too_early(autojump_clock: object) -> None:
    stored = {}

    async def call_once(nodes, call):
        if not stored:
            stored.update(await call_all(nodes, call))
        return stored

    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, {"a": 0.0})
        for number in range(8):
            cluster.emit("a", str(number))
            await trio.sleep(1)
        first, _ = await cluster.nodes["a"].page(EventFilter(), Cursor(), 4, call_nodes=call_once)
        later = EventFilter(since_unix_s=first[2].unix_s)
        events, _ = await cluster.nodes["a"].page(later, Cursor(), 4, call_nodes=call_once)
        assert [event.notice.text for event in events] == ["2", "3", "4", "5"]
        nursery.cancel_scope.cancel()


async def test_idle_followers_get_heartbeats_until_agent_stops(autojump_clock: object) -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, {"a": 0.0, "b": 0.0})
        heartbeats = 0
        async with aclosing(cluster.nodes["a"].follow(EventFilter(), Cursor())) as stream:
            async for batch in stream:
                assert batch == []
                heartbeats += 1
                if heartbeats == 3:
                    cluster.nodes["a"].finish()
        assert heartbeats == 3
        nursery.cancel_scope.cancel()


def test_event_cursor_is_single_number_while_all_nodes_are_current() -> None:
    cursor = Cursor()
    for name in ("n1", "n2", "n3"):
        cursor.complete(name, 1_700_000_000_000_000)
    assert str(cursor) == "1700000000000000"
    cursor.mark_read("n2", 1_700_000_000_500_000)
    assert str(cursor) == "1700000000000000.n2.500000"
    again = Cursor.parse(str(cursor))
    assert [again.position(name) for name in ("n1", "n2")] == [1_700_000_000_000_000, 1_700_000_000_500_000]
    for wrong in ("", "x", "1.n1", "1.n1.2.", "1.N1.2", "-1"):
        with pytest.raises(InvalidValue):
            Cursor.parse(wrong)


async def test_feed_pauses_between_polls_of_a_node_that_is_shutting_down(autojump_clock):
    log = InlineLog(None)
    log.finish()
    queries = []

    async def fetch_page(_node, query):
        queries.append(query)
        assert len(queries) < 20
        return await log.read(query)

    feed = EventFeed(lambda: ["n1"], fetch_page)
    with feed.subscribe(), trio.move_on_after(1):
        await feed.run()
    log.close()
    assert len(queries) > 2
