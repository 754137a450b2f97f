"""A minimal HTTP/1.1 client that sends one request at a time.

With `http.client`, a command costs 1.1 to 1.3 times as much, and with httpx three times. This module formats requests,
parses responses and finds the end of a body. The caller supplies the connected socket.

It has its own header parser, because the patterns in node/base/http/heads.py take a millisecond to compile and the
response comes from an agent. It also works with plain `_socket` sockets.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
lazy from _socket import socket

from fofoca.local_system import receive

HEAD_BYTES_MAX = 64 * 1024
READ_BYTES = 1 << 18


class BadResponse(Exception):
    """The response is not valid HTTP or is truncated. The message gives the reason."""


class Connection:
    """One request on a socket."""

    def __init__(self, sock: socket) -> None:
        self.socket = sock
        self._reader = _SocketReader(sock)

    def request(
        self, method: str, target: str, body: bytes | Iterable[bytes] | None, fields: Mapping[str, str]
    ) -> None:
        """Send a request. An iterable body is sent with chunked encoding. The head must be ASCII.

        An agent that rejects a large body responds early and closes the connection. That response is more informative
        than the broken pipe, so the broken pipe is ignored.
        """
        headers = {"Host": "agent", "Connection": "close", **fields}
        if body is None:
            body = b""
        if not isinstance(body, bytes):
            headers["Transfer-Encoding"] = "chunked"
        elif body or method != "GET":
            headers["Content-Length"] = str(len(body))
        header_lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        head = f"{method} {target} HTTP/1.1\r\n{header_lines}\r\n".encode("ascii")
        with suppress(BrokenPipeError, ConnectionResetError, ConnectionAbortedError):
            if isinstance(body, bytes):
                self.socket.sendall(head + body)
                return
            self.socket.sendall(head)
            for chunk in body:
                if chunk:
                    self.socket.sendall(b"%x\r\n%b\r\n" % (len(chunk), chunk))
            self.socket.sendall(b"0\r\n\r\n")

    def read_response(self) -> Response:
        """Read the response head and return the response with its body unread. Raises OSError or BadResponse."""
        while True:
            status, fields = _read_head(self._reader)
            if status >= 200:
                return Response(status, fields, self._reader)

    def close(self) -> None:
        self.socket.close()


class _SocketReader:
    """Reads lines and chunks from a socket through a buffer."""

    def __init__(self, sock: socket) -> None:
        self._socket = sock
        self._buffer = b""

    def read_line(self) -> bytes:
        """Return the next line without its line ending."""
        while b"\n" not in self._buffer and len(self._buffer) < HEAD_BYTES_MAX:
            data = receive(self._socket, READ_BYTES)
            if not data:
                break
            self._buffer += data
        line, _, self._buffer = self._buffer.partition(b"\n")
        return line.rstrip(b"\r")

    def read_some(self, bytes_max: int) -> bytes:
        """Return up to `bytes_max` bytes, or b"" at the end of the stream."""
        data = self._buffer or receive(self._socket, min(bytes_max, READ_BYTES))
        self._buffer = data[bytes_max:]
        return data[:bytes_max]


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
        self._remaining: int | None = None
        """The unread bytes of the body or of its current chunk. None if the body ends with the connection."""
        if self._chunked:
            self._remaining = 0
        elif length:
            self._remaining = int(length)
        self._finished = status in (204, 304)

    @property
    def keeps_alive(self) -> bool:
        """Whether the server accepts another request on the connection after this response."""
        return self._remaining is not None and self.fields.get("connection", "").lower() != "close"

    def read(self, bytes_max: int) -> bytes:
        """Return the whole body. Raises BadResponse if it is larger than `bytes_max` or truncated."""
        chunks = []
        size = 0
        while chunk := self.read_some(1 << 20):
            chunks.append(chunk)
            size += len(chunk)
            if size > bytes_max:
                raise BadResponse(f"the response is larger than {bytes_max >> 20} MiB")
        return b"".join(chunks)

    def read_some(self, bytes_max: int) -> bytes:
        """Return the next bytes of the body, or b"" at its end."""
        if self._chunked and not self._remaining and not self._finished:
            self._remaining = self._next_chunk()
        if self._finished or self._remaining == 0:
            return b""
        if self._remaining is None:
            return self._reader.read_some(bytes_max)
        data = self._reader.read_some(min(bytes_max, self._remaining))
        if not data:
            raise BadResponse("the response is truncated")
        self._remaining -= len(data)
        if self._chunked and not self._remaining:
            self._reader.read_line()  # A line ending follows each chunk.
        return data

    def _next_chunk(self) -> int:
        line = self._reader.read_line()
        try:
            size = int(line.split(b";")[0], 16)
        except ValueError:
            raise BadResponse("the response has an invalid chunk size") from None
        if not size:
            self._finished = True
            while self._reader.read_line():  # Skip the trailers.
                pass
        return size


def _read_head(reader: _SocketReader) -> tuple[int, dict[str, str]]:
    status_line = reader.read_line().decode("latin-1")
    if not status_line:
        raise BadResponse("the server closed the connection without a response")
    version, _, rest = status_line.partition(" ")
    status, _, _ = rest.partition(" ")
    if not version.startswith("HTTP/1.") or not status.isdigit():
        raise BadResponse("the response is not HTTP")
    fields = {}
    size = 0
    while line := reader.read_line():
        name, _, value = line.decode("latin-1").partition(":")
        fields[name.strip().lower()] = value.strip()
        size += len(line)
        if size > HEAD_BYTES_MAX:
            raise BadResponse("the response header is too long")
    return int(status), fields
