"""Connections to etcd members: httpx for the JSON gateway, and plain streams for the gRPC client."""

import ssl
from urllib.parse import urlsplit

import trio
lazy import httpx

from fofoca.transport.trust import client_tls_context
from node.base.errors import first_message

PORTS = {"http": 80, "https": 443}
KEEP_ALIVE_S = 60.0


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


class EtcdConnectionPool:
    """A pool of connections to all members. `tls` applies to HTTPS URLs, and None selects the host's trust store.

    It uses httpx's transport directly. `httpx.AsyncClient` adds cookies, redirects, proxies and a log line to each
    request, and takes a third more CPU time.
    """

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._transport: httpx.AsyncHTTPTransport | None = None
        """Created on first use. Most agents with a managed etcd never need it, and importing httpx is slow."""

    async def post(self, url: str, path: str, body: bytes, fields: dict[str, str]) -> tuple[int, bytes]:
        """Send a body to the member at `url`, and return the response's status and body. Raises OSError on failure."""
        if self._transport is None:
            limits = httpx.Limits(max_connections=None, keepalive_expiry=KEEP_ALIVE_S)
            self._transport = httpx.AsyncHTTPTransport(verify=self._tls or client_tls_context(), limits=limits)
        try:
            request = httpx.Request("POST", url + path, content=body, headers=fields)
            response = await self._transport.handle_async_request(request)
            return response.status_code, await response.aread()
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            raise OSError(first_message(error)) from error

    async def close(self) -> None:
        """Close all connections. The pool opens new ones if it is used again."""
        if self._transport is not None:
            await self._transport.aclose()
