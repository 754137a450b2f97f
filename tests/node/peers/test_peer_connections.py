"""Tests for the pool of connections between nodes: reuse, closing of broken connections, and limits."""

from collections.abc import Callable

import pytest
import trio
import trio.testing

from node.base.errors import AgentUnreachable
from node.base.http.heads import Malformed
from node.base.http.streams import BufferedStream
from node.peers import connections as client_module
from node.peers.connections import KEEP_ALIVE_S, ConnectionPool
from node.peers.minimal_http import HEAD_BYTES_MAX, take_body, take_head

ADDRESS = "n1:8642"


class FakeConnection:
    """A connection to a fake node. The function `respond` computes the response to each request."""

    def __init__(self, respond: Callable[[bytes], bytes | None]) -> None:
        self.respond = respond
        self.requests: list[bytes] = []
        self.open = True
        self.socket = self
        self._waiting = b""

    async def send_all(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        self.requests.append(data)
        response = self.respond(data)
        if response is None:
            await trio.sleep_forever()
        self._waiting += response

    async def receive_some(self, _: int) -> bytes:
        await trio.lowlevel.checkpoint()
        piece = self._waiting[:7]
        self._waiting = self._waiting[7:]
        return piece

    def close(self) -> None:
        self.open = False


class Node:
    """A fake node that creates and records connections to itself."""

    def __init__(self, respond: Callable[[bytes], bytes | None]) -> None:
        self.respond = respond
        self.connections: list[FakeConnection] = []

    async def connect(self, address: str):
        await trio.lowlevel.checkpoint()
        self.connections.append(FakeConnection(self.respond))
        return client_module._Connection(self.connections[-1])


def ok(body: bytes, status: str = "200 OK") -> bytes:
    return b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s" % (status.encode(), len(body), body)


@pytest.fixture
def answering(monkeypatch):
    def prepare(answer) -> Node:
        node = Node(answer)
        monkeypatch.setattr(client_module, "_connect", node.connect)
        monkeypatch.setattr(client_module._Connection, "is_reusable", lambda self: self.stream.open)
        return node

    return prepare


async def test_connection_is_reused_for_sequential_calls(answering):
    node = answering(lambda request: ok(request[-2:]))
    peers = ConnectionPool()
    for body in (b"aa", b"bb", b"cc"):
        assert await peers.post(ADDRESS, body, 5, 100) == (200, body)
    assert len(node.connections) == 1
    assert (
        node.connections[0].requests[0]
        == b"POST /internal/v1/rpc HTTP/1.1\r\nhost: n1:8642\r\ncontent-length: 2\r\n\r\naa"
    )
    peers.close()
    assert not node.connections[0].open


async def test_large_body_authorization_is_sent_in_ticket_header(answering):
    node = answering(lambda _: ok(b""))
    await ConnectionPool().post(ADDRESS, b"", 5, 10, ticket="let me in")
    assert b"\r\nx-fofoca-ticket: let me in\r\n" in node.connections[0].requests[0]


async def test_connection_closed_by_peer_is_not_reused(answering):
    node = answering(lambda _: ok(b""))
    peers = ConnectionPool()
    await peers.post(ADDRESS, b"", 5, 10)
    node.connections[0].close()
    await peers.post(ADDRESS, b"", 5, 10)
    assert len(node.connections) == 2


async def test_idle_connection_is_closed_after_keep_alive(answering, autojump_clock):
    node = answering(lambda _: ok(b""))
    peers = ConnectionPool()
    await peers.post(ADDRESS, b"", 5, 10)
    await trio.sleep(KEEP_ALIVE_S + 1)
    await peers.post("n2:8642", b"", 5, 10)
    assert [line.open for line in node.connections] == [False, True]


async def test_timed_out_connection_is_discarded(answering, autojump_clock):
    node = answering(lambda _: None)
    peers = ConnectionPool()
    with pytest.raises(AgentUnreachable, match="timed out"):
        await peers.post(ADDRESS, b"", 2, 10)
    assert not node.connections[0].open
    node.respond = lambda _: ok(b"fresh")
    assert await peers.post(ADDRESS, b"", 2, 10) == (200, b"fresh")


async def test_connections_in_use_are_bounded(answering, autojump_clock):
    node = answering(lambda _: None)
    peers = ConnectionPool(connections_max=3)

    async def call() -> None:
        with pytest.raises(AgentUnreachable):
            await peers.post(ADDRESS, b"", 2, 10)

    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(call)
        await trio.sleep(1)
        assert len(node.connections) == 3


async def test_rejected_call_closes_its_connection(answering):
    node = answering(lambda _: ok(b"no", "401 Unauthorized"))
    assert await ConnectionPool().post(ADDRESS, b"", 5, 10) == (401, b"no")
    assert not node.connections[0].open


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (ok(b"x" * 11), "exceeds 10 bytes"),
        (b"", "without a response"),
        (b"HTTP/1.1 200", "middle of the headers"),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nabc", "middle of the body"),
        (b"HTTP/1.1 200 OK\r\n\r\n", "Content-Length is missing or invalid"),
        (b"HTTP/1.1 200 OK\r\ncontent-length: -1\r\n\r\n", "Content-Length is missing or invalid"),
        (b"SSH-2.0\r\ncontent-length: 1\r\n\r\nx", "not HTTP"),
        (b"HTTP/1.1 200 OK\r\na: 1\r\nA: 2\r\n\r\n", "repeated"),
    ],
)
async def test_malformed_response_raises_agent_unreachable(answering, answer, why):
    node = answering(lambda _: answer)
    with pytest.raises(AgentUnreachable, match=why):
        await ConnectionPool().post(ADDRESS, b"", 5, 10)
    assert not node.connections[0].open


@pytest.mark.parametrize("address", ["nowhere", "n1:eighty", "[::1]:x"])
async def test_invalid_address_is_unreachable(address):
    with pytest.raises(AgentUnreachable):
        await ConnectionPool().post(address, b"", 5, 10)


async def test_http_header_size_is_bounded():
    line = FakeConnection(lambda _: b"")
    line._waiting = b"x" * (HEAD_BYTES_MAX + 100)
    with pytest.raises(Malformed, match="headers exceed"):
        await take_head(BufferedStream(line))


async def test_pipelined_messages_are_read_one_at_a_time():
    line = FakeConnection(lambda _: b"")
    line._waiting = ok(b"one") + ok(b"two")
    stream = BufferedStream(line)
    stream.buffer += b"HTTP/1.1 100 Go on\r\n\r\n"
    assert (await take_head(stream)).line == "HTTP/1.1 100 Go on"
    for body in (b"one", b"two"):
        head = await take_head(stream)
        assert await take_body(stream, head.length()) == body
    assert await take_head(stream) is None
