"""Send encrypted RPC bodies to other nodes over pooled keep-alive connections.

This client implements only the subset of HTTP/1.1 that `minimal_http.py` parses, because a general HTTP client would
cost more than the call itself. The command line has its own client, `fofoca.transport.agents`.
"""

import trio

from node.base.errors import AgentUnreachable, NoAgent
from node.base.http.heads import Malformed
from node.base.http.streams import BufferedStream, StreamPool
from node.peers.minimal_http import take_body, take_head

CONNECT_TIMEOUT_S = 5.0
CONNECTIONS_MAX = 5_000
"""This exceeds the limit on long polls, which could otherwise block the scheduler's messages."""
KEEP_ALIVE_S = 10.0
"""Maximum idle time of a pooled connection. It must be shorter than the server's (see node/api/framework/server.py)."""
RPC_PATH = "/internal/v1/rpc"
TICKET_HEADER = "x-fofoca-ticket"


class _Connection(BufferedStream):
    """A connection to another node that carries one call at a time."""

    async def exchange(self, request: bytes, response_bytes_max: int) -> tuple[int, bytes]:
        await self.stream.send_all(request)
        head = await take_head(self)
        if head is None:
            raise Malformed("the connection closed without a response")
        version, _, status_and_reason = head.line.partition(" ")
        status, _, _ = status_and_reason.partition(" ")
        if version != "HTTP/1.1" or not status.isdigit():
            raise Malformed("the response is not HTTP")
        if head.length() > response_bytes_max:
            raise Malformed(f"the response exceeds {response_bytes_max:,} bytes")
        return int(status), await take_body(self, head.length())


class ConnectionPool:
    def __init__(self, connections_max: int = CONNECTIONS_MAX) -> None:
        self._slots = trio.Semaphore(connections_max)
        self._idle = StreamPool[str, _Connection]()
        self._next_cleanup_s = 0.0

    async def post(
        self, address: str, body: bytes, timeout_s: float, response_bytes_max: int, ticket: str | None = None
    ) -> tuple[int, bytes]:
        """Send a body to the node at `host:port`, and return the response's status and body.

        `ticket` is sent in a header and permits a large body (see `rpc.py`). Raises AgentUnreachable if there is no
        valid response, and its subclass NoAgent if nothing was sent.
        """
        fields = f"{TICKET_HEADER}: {ticket}\r\n" if ticket else ""
        head = f"POST {RPC_PATH} HTTP/1.1\r\nhost: {address}\r\n{fields}content-length: {len(body)}\r\n\r\n"
        error_type: type[AgentUnreachable] = NoAgent
        try:
            with trio.fail_after(timeout_s):
                async with self._slots:
                    self._close_expired()
                    connection = self._idle.take(address) or await _connect(address)
                    error_type = AgentUnreachable
                    return await self._exchange(connection, address, head.encode("ascii") + body, response_bytes_max)
        except trio.TooSlowError:
            raise error_type(address, "timed out") from None
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError, Malformed, ValueError) as error:
            raise error_type(address, str(error) or type(error).__name__) from error

    async def _exchange(
        self, connection: _Connection, address: str, request: bytes, response_bytes_max: int
    ) -> tuple[int, bytes]:
        try:
            status, response = await connection.exchange(request, response_bytes_max)
        except BaseException:  # Also on cancellation, or the next call could get a late response.
            connection.close()
            raise
        if status == 200:
            self._idle.put(address, connection)
        else:  # The peer closes the connection after it rejects a call.
            connection.close()
        return status, response

    def _close_expired(self) -> None:
        now = trio.current_time()
        if now >= self._next_cleanup_s:
            self._next_cleanup_s = now + 1.0
            self._idle.close(before_s=now - KEEP_ALIVE_S)

    def close(self) -> None:
        self._idle.close()


async def _connect(address: str) -> _Connection:
    host, _, port = address.rpartition(":")
    try:
        with trio.move_on_after(CONNECT_TIMEOUT_S):
            return _Connection(await trio.open_tcp_stream(host.removeprefix("[").removesuffix("]"), int(port)))
    except OSError as error:
        raise NoAgent(address, str(error) or type(error).__name__) from error
    raise NoAgent(address, f"connection timed out after {CONNECT_TIMEOUT_S:g} s")
