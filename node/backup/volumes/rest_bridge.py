"""Serve a repository on another node to a local restic process, with restic's REST protocol.

The listener exists only while restic runs. It is on loopback, and requires a random path that only restic receives.
"""

from __future__ import annotations

import hmac
import re
import secrets
from collections.abc import AsyncIterator

import h11
import msgspec
import trio

from node.backup.volumes.repositories import CHUNK_BYTES, NAME, RemoteRepository
from node.base import logs
from node.base.errors import Busy, PeerError, PeerRefused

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
        return f"rest:http://127.0.0.1:{listeners[0].socket.getsockname()[1]}{self._prefix}"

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
            return await client.start(200, 0)
        async for _ in client.body():
            await trio.lowlevel.checkpoint()
        if name == "?create=true":  # Directories are created with their first file.
            await client.start(200, 0)
        elif NAME.fullmatch(name) and not is_file:
            sizes = await repository.sizes(name)
            listing = msgspec.json.encode([{"name": file_name, "size": size} for file_name, size in sizes.items()])
            await client.start(200, len(listing), ("content-type", LISTING_TYPE))
            await client.send(h11.Data(listing))
        elif not is_file or (size := await repository.size(name)) is None:
            await client.start(404, 0)
        elif request.method == b"DELETE":
            await repository.delete(name)
            await client.start(200, 0)
        else:
            part = _RANGE.fullmatch(dict(request.headers).get(b"range", b""))
            start, end = (int(part[1]), min(size, int(part[2] or size) + 1)) if part else (0, size)
            await client.start(206 if part else 200, max(0, end - start))
            if request.method == b"GET":
                async for chunk in repository.read(name, start, end):
                    await client.send(h11.Data(chunk))
        return None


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
