"""Serve a repository on another node to a local restic process, with restic's REST protocol.

The listener exists only while restic runs. It is on loopback, and requires a random path that only restic receives.
"""

import hmac
import re
import secrets
from collections.abc import AsyncIterator

import h11
import msgspec
import trio

from node.base import logs
from node.base.errors import Busy, PeerError, PeerRefused
from node.features.backup.volumes.repositories import CHUNK_BYTES, NAME, RemoteRepository

LISTING_TYPE = "application/vnd.x.restic.rest.v2"
_RANGE = re.compile(rb"bytes=(\d+)-(\d*)")

log = logs.get("backups")


class RestBridge:
    """`error` is set, and `failed` is cancelled, when the repository's node fails. restic would retry for minutes."""

    def __init__(self, repository: RemoteRepository, failed: trio.CancelScope) -> None:
        self._repository = repository
        self._failed = failed
        self._prefix = f"/{secrets.token_hex(16)}/"
        self.error = ""
        self.is_refused = False
        """Whether the node responded with the error, as it does if its disk is full."""

    async def start(self, nursery: trio.Nursery) -> str:
        """Start to listen, and return the repository's address for restic."""
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, self._serve, listeners)
        _host, port = listeners[0].socket.getsockname()
        return f"rest:http://127.0.0.1:{port}{self._prefix}"

    async def _serve(self, stream: trio.SocketStream) -> None:
        client = _Client(stream)
        try:
            while True:
                request = await client.receive()
                if not isinstance(request, h11.Request):
                    return
                if not hmac.compare_digest(request.target[: len(self._prefix)], self._prefix.encode()):
                    return
                await self._respond(client, request)
                await client.send(h11.EndOfMessage())
                client.connection.start_next_cycle()
        except (h11.ProtocolError, trio.BrokenResourceError) as error:
            log.debug("restic closed a connection", why=str(error))
        except (PeerError, Busy) as error:
            self.error = str(error)
            self.is_refused = isinstance(error, PeerRefused)
            self._failed.cancel()

    async def _respond(self, client: _Client, request: h11.Request) -> None:
        repository = self._repository
        name = request.target[len(self._prefix) :].decode(errors="replace")
        is_file = NAME.fullmatch(name) is not None and not name.endswith("/")
        if request.method == b"POST" and is_file:
            await repository.write(name, client.body())
            await client.start(200, length=0)
            return
        async for _ in client.body():  # h11 accepts the next request only after this one has been read.
            await trio.lowlevel.checkpoint()
        if name == "?create=true":  # Directories are created with their first file.
            await client.start(200, length=0)
        elif NAME.fullmatch(name) and not is_file:
            sizes = await repository.sizes(name)
            listing = msgspec.json.encode([{"name": file_name, "size": size} for file_name, size in sizes.items()])
            await client.start(200, len(listing), ("content-type", LISTING_TYPE))
            await client.send(h11.Data(listing))
        else:
            size = await repository.size(name) if is_file else None
            if size is None:
                await client.start(404, length=0)
            elif request.method == b"DELETE":
                await repository.delete(name)
                await client.start(200, length=0)
            else:
                await self._send_file(client, request, name, size)

    async def _send_file(self, client: _Client, request: h11.Request, name: str, size: int) -> None:
        byte_range = _RANGE.fullmatch(dict(request.headers).get(b"range", b""))
        start = 0
        end = size
        if byte_range:
            first_byte, last_byte = byte_range.groups()
            start = int(first_byte)
            if last_byte:
                end = min(size, int(last_byte) + 1)
        await client.start(206 if byte_range else 200, length=max(0, end - start))
        if request.method == b"GET":
            async for chunk in self._repository.read(name, start, end):
                await client.send(h11.Data(chunk))


class _Client:
    """One connection from restic."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self.connection = h11.Connection(h11.SERVER)

    async def receive(self) -> object:
        while (event := self.connection.next_event()) is h11.NEED_DATA:
            self.connection.receive_data(await self._stream.receive_some(CHUNK_BYTES))
        return event

    async def body(self) -> AsyncIterator[bytes]:
        while True:
            event = await self.receive()
            if not isinstance(event, h11.Data):
                return
            yield event.data

    async def start(self, status: int, length: int, *headers: tuple[str, str]) -> None:
        await self.send(h11.Response(status_code=status, headers=[("content-length", str(length)), *headers]))

    async def send(self, event: h11.Event) -> None:
        await self._stream.send_all(self.connection.send(event) or b"")
