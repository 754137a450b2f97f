"""A minimal HTTP/1.1 client that sends one request per connection.

The standard library's client takes longer to import than most commands run. This module formats requests, parses
responses and finds the end of a body. The caller supplies the connected socket.

It has its own header parser, because the patterns in node/base/http/heads.py take a millisecond to compile and the
response comes from an agent. It uses only `recv` and `sendall` for I/O, so plain `_socket` sockets work too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from _socket import socket

HEAD_BYTES_MAX = 64 * 1024
READ_BYTES = 1 << 18


class BadResponse(Exception):
    """The response is not valid HTTP or is truncated. The message gives the reason."""


class Connection:
    """A connection for a single request."""

    def __init__(self, sock: socket) -> None:
        self._socket = sock
        self._reader = _SocketReader(sock)

    def request(
        self, method: str, target: str, body: bytes | Iterable[bytes] | None, fields: Mapping[str, str]
    ) -> None:
        """Send a request. An iterable body is sent with chunked encoding. The head must be ASCII.

        An agent that rejects a large body responds early and closes the connection. That response is more informative
        than the broken pipe, so the broken pipe is ignored.
        """
        headers = {"Host": "agent", "Connection": "close", **fields}
        content = body or b"" if body is None or isinstance(body, bytes) else None
        if content is None:
            headers["Transfer-Encoding"] = "chunked"
        elif content or method != "GET":
            headers["Content-Length"] = str(len(content))
        head = "".join(
            (f"{method} {target} HTTP/1.1\r\n", *(f"{name}: {value}\r\n" for name, value in headers.items()))
        )
        with suppress(BrokenPipeError, ConnectionResetError):
            self._socket.sendall(head.encode("ascii") + b"\r\n" + (content or b""))
            if content is not None:
                return
            for chunk in cast(Iterable[bytes], body):
                if chunk:
                    self._socket.sendall(b"%x\r\n%b\r\n" % (len(chunk), chunk))
            self._socket.sendall(b"0\r\n\r\n")

    def read_response(self) -> Response:
        """Read the response head and return the response with its body unread. Raises OSError or BadResponse."""
        while True:
            status, fields = _read_head(self._reader)
            if status >= 200:
                return Response(status, fields, self._reader)

    def close(self) -> None:
        self._socket.close()


class _SocketReader:
    """Reads lines and chunks from a socket through a buffer."""

    def __init__(self, sock: socket) -> None:
        self._socket = sock
        self._buffer = b""

    def read_line(self) -> bytes:
        """Return the next line without its line ending."""
        while (
            b"\n" not in self._buffer and len(self._buffer) < HEAD_BYTES_MAX and (data := self._socket.recv(READ_BYTES))
        ):
            self._buffer += data
        read_line, _, self._buffer = self._buffer.partition(b"\n")
        return read_line.rstrip(b"\r")

    def read_some(self, bytes_max: int) -> bytes:
        """Return up to `bytes_max` bytes, or b"" at the end of the stream."""
        data = self._buffer or self._socket.recv(min(bytes_max, READ_BYTES))
        read_some = data[:bytes_max]
        self._buffer = data[bytes_max:]
        return read_some


class Response:
    """An HTTP response whose body is read on demand. `fields` holds the headers by lowercase name."""

    def __init__(self, status: int, fields: Mapping[str, str], reader: _SocketReader) -> None:
        self.status = status
        self.fields = fields
        self._reader = reader
        self._chunked = fields.get("transfer-encoding", "").lower() == "chunked"
        length = fields.get("content-length", "")
        if length and not length.isdigit():
            raise BadResponse("the response has an invalid Content-Length")
        if self._chunked:
            self._remaining = 0
        else:
            self._remaining = int(length) if length else None
        self._finished = status in (204, 304)

    def read(self, bytes_max: int) -> bytes:
        """Return the whole body. Raises BadResponse if it is larger than `bytes_max` or truncated."""
        chunks = []
        size = 0
        while read_some := self.read_some(1 << 20):
            chunks.append(read_some)
            size += len(read_some)
            if size > bytes_max:
                raise BadResponse(f"the response is larger than {bytes_max >> 20} MiB")
        return b"".join(chunks)

    def read_some(self, bytes_max: int) -> bytes:
        """Return the next bytes of the body, or b"" at its end."""
        if self._chunked and not self._remaining and not self._finished:
            self._remaining = self._next_chunk()
        if self._finished or self._remaining == 0:
            return b""
        read_some = self._reader.read_some(bytes_max if self._remaining is None else min(bytes_max, self._remaining))
        if self._remaining is not None:
            if not read_some:
                raise BadResponse("the response is truncated")
            self._remaining -= len(read_some)
            if self._chunked and not self._remaining:
                self._reader.read_line()
        return read_some

    def _next_chunk(self) -> int:
        line = self._reader.read_line()
        try:
            size = int(line.split(b";")[0], 16)
        except ValueError:
            raise BadResponse("the response has an invalid chunk size") from None
        if not size:
            self._finished = True
            while self._reader.read_line():
                pass
        return size


def _read_head(reader: _SocketReader) -> tuple[int, dict[str, str]]:
    words = reader.read_line().decode("latin-1").split(" ", 2)
    if not words[0].startswith("HTTP/1.") or len(words) < 2 or not words[1].isdigit():
        raise BadResponse(
            "the response is not HTTP" if words != [""] else "the server closed the connection without a response"
        )
    fields = {}
    size = 0
    while line := reader.read_line():
        name, _, value = line.decode("latin-1").partition(":")
        fields[name.strip().lower()] = value.strip()
        size += len(line)
        if size > HEAD_BYTES_MAX:
            raise BadResponse("the response header is too long")
    return int(words[1]), fields
