"""Connections to etcd's members over HTTP/1.1, kept open between calls.

By h11 alone: a general client takes three times as long as etcd does for a commit. Does not know what is asked.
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
    """etcd's answer is an error."""

    def __init__(self, text: str, code: int) -> None:
        super().__init__(text)
        self.code = code


async def open_stream(url: str, tls: ssl.SSLContext | None) -> tuple[trio.SocketStream, trio.abc.Stream]:
    """Connect to a member; return the socket, and what is spoken over. `tls`: None is what the host trusts. OSError."""
    parts = urlsplit(url)
    host = parts.hostname or ""
    socket = await trio.open_tcp_stream(host, parts.port or PORTS[parts.scheme])
    if parts.scheme == "http":
        return socket, socket
    context = tls or client_tls_context()
    return socket, trio.SSLStream(socket, context, server_hostname=host, https_compatible=True)


class EtcdConnection(BufferedStream):
    """A connection to one member, for one call at a time."""

    def __init__(self, socket: trio.SocketStream, stream: trio.abc.Stream) -> None:
        super().__init__(socket, stream)
        self._http = h11.Connection(h11.CLIENT)

    async def post(self, target: str, body: bytes, fields: dict[str, str]) -> tuple[int, bytes]:
        """Send a body; return the answer's status and body. OSError, h11.RemoteProtocolError, trio's of streams."""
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
        """Make ready for another call; False if the other side has closed it, or will."""
        if self._http.our_state is not h11.DONE or self._http.their_state is not h11.DONE:
            return False
        self._http.start_next_cycle()
        return True


class EtcdConnectionPool:
    """Connections to all members. `tls`: for those whose URL says https; None: what the host trusts."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._idle = StreamPool[str, EtcdConnection]()

    async def post(self, url: str, path: str, body: bytes, fields: dict[str, str]) -> tuple[int, bytes]:
        """Send a body to the member at `url`; return status and answer. OSError, with what went wrong."""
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
        """End all that wait for a call."""
        self._idle.close()
