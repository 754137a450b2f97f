"""Forwards DNS queries to the host's servers, with failover.

The servers are tried in the order of resolv.conf. The next one is tried as soon as a server fails or refuses the query,
or when its head start has passed. Earlier servers can still respond after that, and the first usable response wins.
"""

from collections.abc import Sequence

import trio

from node.network.dns.messages import HEADER_BYTES, is_server_failure

PORT = 53
TIMEOUT_S = 3.0
"""How long each server has to respond."""
HEAD_START_S = 1.0
"""The delay before the next server is tried. The third server must respond within musl's total timeout of 3 seconds."""
SHORT_HEAD_START_S = 0.1
"""The head start of an unresponsive server. It stays first, because only it may have private names."""
UNRESPONSIVE_S = 30.0
"""How long a server that missed its head start counts as unresponsive, unless it responds earlier."""


class Forwarder:
    """Sends queries to upstream servers, and remembers which servers are unresponsive."""

    def __init__(self) -> None:
        self._unresponsive_until_s: dict[str, float] = {}

    async def forward(self, servers: Sequence[str], query: bytes, *, tcp: bool) -> bytes | None:
        """Return the first usable response, otherwise the last error response, or None if no server responded."""
        result: bytes | None = None
        now_s = trio.current_time()
        self._unresponsive_until_s = {
            server: end_s for server, end_s in self._unresponsive_until_s.items() if end_s > now_s
        }

        async def attempt(server: str, failed: trio.Event) -> None:
            nonlocal result
            response = await _exchange(server, query, tcp=tcp)
            if response is not None:
                self._unresponsive_until_s.pop(server, None)
                if result is None or is_server_failure(result):
                    result = response
                if not is_server_failure(response):
                    nursery.cancel_scope.cancel()
                    return
            failed.set()

        async with trio.open_nursery() as nursery:
            for server in servers:
                failed = trio.Event()
                nursery.start_soon(attempt, server, failed)
                if server in self._unresponsive_until_s:
                    with trio.move_on_after(SHORT_HEAD_START_S):
                        await failed.wait()
                    continue
                with trio.move_on_after(HEAD_START_S) as head_start:
                    await failed.wait()
                if head_start.cancelled_caught:
                    self._unresponsive_until_s[server] = trio.current_time() + UNRESPONSIVE_S
        return result


async def _exchange(server: str, query: bytes, *, tcp: bool) -> bytes | None:
    """Return a server's response, or None if the server is unreachable or does not respond in time."""
    exchange = _exchange_tcp if tcp else _exchange_udp
    with trio.move_on_after(TIMEOUT_S):
        try:
            response = await exchange(server, query)
        except OSError, trio.BrokenResourceError:
            return None
        return response if len(response) >= HEADER_BYTES else None
    return None


async def _exchange_udp(server: str, query: bytes) -> bytes:
    family = trio.socket.AF_INET6 if ":" in server else trio.socket.AF_INET
    with trio.socket.socket(family, trio.socket.SOCK_DGRAM) as socket:
        await socket.connect((server, PORT))
        await socket.send(query)
        while True:
            response = await socket.recv(4096)
            if response[:2] == query[:2]:  # the message ID
                return response


async def _exchange_tcp(server: str, query: bytes) -> bytes:
    async with await trio.open_tcp_stream(server, PORT) as stream:
        await send_message(stream, query)
        return await receive_message(stream)


async def send_message(stream: trio.SocketStream, message: bytes) -> None:
    """Send one DNS message with its length prefix."""
    await stream.send_all(len(message).to_bytes(2, "big") + message)


async def receive_message(stream: trio.SocketStream) -> bytes:
    """Receive exactly one length-prefixed DNS message. Return b"" if the stream ends first."""
    length = int.from_bytes(await _receive_exactly(stream, 2), "big")
    return await _receive_exactly(stream, length)


async def _receive_exactly(stream: trio.SocketStream, count: int) -> bytes:
    data = bytearray()
    while len(data) < count:
        piece = await stream.receive_some(count - len(data))
        if not piece:
            return b""
        data += piece
    return bytes(data)
