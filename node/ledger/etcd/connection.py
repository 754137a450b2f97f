"""Keep-alive HTTP/1.1 connections to etcd members.

This uses h11 directly, because a general HTTP client takes three times as long as etcd's commit itself. Requests are
opaque to this module.
"""

from __future__ import annotations

import ssl
from urllib.parse import urlsplit

import h11
import trio

from node.base.http.streams import BufferedStream, StreamPool
from node.base.http.trust import client_tls_context

READ_BYTES = 256 << 10
PORTS = {"http": 80, "https": 443}


class GrpcError(Exception):
    """An error response from etcd's gRPC interface."""

    def __init__(self, text: str, code: int) -> None:
        super().__init__(text)
        self.code = code


async def open_stream(url: str, tls: ssl.SSLContext | None) -> tuple[trio.SocketStream, trio.abc.Stream]:
    """Connect to a member, and return the socket and the stream on top of it.

    If `tls` is None, HTTPS uses the host's trust store. Raises OSError if the connection fails.
    """
    parts = urlsplit(url)
    host = parts.hostname or ""
    socket = await trio.open_tcp_stream(host, parts.port or PORTS[parts.scheme])
    if parts.scheme == "http":
        return socket, socket
    context = tls or client_tls_context()
    return socket, trio.SSLStream(socket, context, server_hostname=host, https_compatible=True)


class EtcdConnection(BufferedStream):
    """A connection to one member that carries one call at a time."""

    def __init__(self, socket: trio.SocketStream, stream: trio.abc.Stream) -> None:
        super().__init__(socket, stream)
        self._http = h11.Connection(h11.CLIENT)

    async def post(self, target: str, body: bytes, fields: dict[str, str]) -> tuple[int, bytes]:
        """Send a body, and return the response's status and body.

        Raises OSError, h11.RemoteProtocolError or one of trio's stream errors on failure.
        """
        http = self._http
        named = {"host": "etcd", "content-length": str(len(body)), **fields}
        head = http.send(h11.Request(method="POST", target=target, headers=list(named.items())))
        await self.stream.send_all((head or b"") + (http.send(h11.Data(data=body)) or b""))
        http.send(h11.EndOfMessage())
        status, pieces = 0, []
        while True:
            event = http.next_event()
            if event is h11.NEED_DATA:
                http.receive_data(bytes(await self.stream.receive_some(READ_BYTES)))
            elif isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                pieces.append(bytes(event.data))
            elif isinstance(event, h11.EndOfMessage):
                return status, b"".join(pieces)
            elif isinstance(event, h11.ConnectionClosed):
                raise OSError("the connection closed without a response")

    def prepare_reuse(self) -> bool:
        """Prepare for another call. Return False if the peer has closed the connection or is about to."""
        if self._http.our_state is not h11.DONE or self._http.their_state is not h11.DONE:
            return False
        self._http.start_next_cycle()
        return True


class EtcdConnectionPool:
    """A pool of connections to all members. `tls` applies to HTTPS URLs, and None selects the host's trust store."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._idle = StreamPool[str, EtcdConnection]()

    async def post(self, url: str, path: str, body: bytes, fields: dict[str, str]) -> tuple[int, bytes]:
        """Send a body to the member at `url`, and return the response's status and body. Raises OSError on failure."""
        connection = self._idle.take(url)
        try:
            connection = connection or EtcdConnection(*await open_stream(url, self._tls))
            response = await connection.post(path, body, fields)
        except BaseException as error:
            if connection is not None:
                connection.close()
            if isinstance(error, trio.BrokenResourceError | trio.ClosedResourceError | h11.ProtocolError):
                raise OSError(str(error.__cause__ or error) or type(error).__name__) from error
            raise
        if connection.prepare_reuse():
            self._idle.put(url, connection)
        else:
            connection.close()
        return response

    def close(self) -> None:
        """Close the idle connections."""
        self._idle.close()
