"""A minimal HTTP/1.1 client: one request on a connection of its own, and its answer.

The standard library's client does more, and takes longer to import than most commands run. Owns the syntax of requests
and answers, and how a body ends. Does not know which server to reach, nor what is asked. Reads heads by itself: the
patterns of node/base/http/heads.py take a millisecond to compile, and what comes is an agent's own answer. Needs no
more of
a socket than `recv` and `sendall`, so that plain ones of `_socket` serve too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from _socket import socket

HEAD_BYTES_MAX = 64 * 1024
READ_BYTES = 1 << 18


class BadAnswer(Exception):
    """The answer is not HTTP, or is cut off; the text says why."""


class Connection:
    """A connection for a single request."""

    def __init__(self, connected: socket) -> None:
        self._socket = connected
        self._received = _Received(connected)

    def request(
        self, method: str, target: str, body: bytes | Iterable[bytes] | None, fields: Mapping[str, str]
    ) -> None:
        """Send a request; a body in pieces goes in chunks. The head must be ASCII.

        An agent that refuses a large body answers early and closes the connection. Its answer says more than the broken
        pipe, so that is not reported.
        """
        sent = {"Host": "agent", "Connection": "close", **fields}
        whole = body or b"" if body is None or isinstance(body, bytes) else None
        if whole is None:
            sent["Transfer-Encoding"] = "chunked"
        elif whole or method != "GET":
            sent["Content-Length"] = str(len(whole))
        head = "".join((f"{method} {target} HTTP/1.1\r\n", *(f"{name}: {value}\r\n" for name, value in sent.items())))
        with suppress(BrokenPipeError, ConnectionResetError):
            self._socket.sendall(head.encode("ascii") + b"\r\n" + (whole or b""))
            if whole is not None:
                return
            for piece in cast(Iterable[bytes], body):
                if piece:
                    self._socket.sendall(b"%x\r\n%b\r\n" % (len(piece), piece))
            self._socket.sendall(b"0\r\n\r\n")

    def answer(self) -> Response:
        """Return the answer, its body unread. Raises OSError, BadAnswer."""
        while True:
            status, fields = _head(self._received)
            if status >= 200:
                return Response(status, fields, self._received)

    def close(self) -> None:
        self._socket.close()


class _Received:
    """What comes over a socket, by lines and by pieces."""

    def __init__(self, connected: socket) -> None:
        self._socket = connected
        self._held = b""

    def line(self) -> bytes:
        """Return the next line without its end."""
        while b"\n" not in self._held and len(self._held) < HEAD_BYTES_MAX and (came := self._socket.recv(READ_BYTES)):
            self._held += came
        line, _, self._held = self._held.partition(b"\n")
        return line.rstrip(b"\r")

    def piece(self, bytes_max: int) -> bytes:
        """Return some bytes, none at the end."""
        held = self._held or self._socket.recv(min(bytes_max, READ_BYTES))
        piece, self._held = held[:bytes_max], held[bytes_max:]
        return piece


class Response:
    """An answer; `fields` by their names in small letters."""

    def __init__(self, status: int, fields: Mapping[str, str], received: _Received) -> None:
        self.status = status
        self.fields = fields
        self._received = received
        self._chunked = fields.get("transfer-encoding", "").lower() == "chunked"
        length = fields.get("content-length", "")
        if length and not length.isdigit():
            raise BadAnswer("the response has an invalid Content-Length")
        self._left = 0 if self._chunked else int(length) if length else None
        self._ended = status in (204, 304)

    def read(self, bytes_max: int) -> bytes:
        """Return the whole body; BadAnswer for one that is larger or breaks off."""
        pieces, size = [], 0
        while piece := self.piece(1 << 20):
            pieces.append(piece)
            size += len(piece)
            if size > bytes_max:
                raise BadAnswer(f"the response is larger than {bytes_max >> 20} MiB")
        return b"".join(pieces)

    def piece(self, bytes_max: int) -> bytes:
        """Return the next bytes of the body, b"" at its end."""
        if self._chunked and not self._left and not self._ended:
            self._left = self._next_chunk()
        if self._ended or self._left == 0:
            return b""
        piece = self._received.piece(bytes_max if self._left is None else min(bytes_max, self._left))
        if self._left is not None:
            if not piece:
                raise BadAnswer("the response is truncated")
            self._left -= len(piece)
            if self._chunked and not self._left:
                self._received.line()
        return piece

    def _next_chunk(self) -> int:
        line = self._received.line()
        try:
            size = int(line.split(b";")[0], 16)
        except ValueError:
            raise BadAnswer("the response has an invalid chunk size") from None
        if not size:
            self._ended = True
            while self._received.line():
                pass
        return size


def _head(received: _Received) -> tuple[int, dict[str, str]]:
    words = received.line().decode("latin-1").split(" ", 2)
    if not words[0].startswith("HTTP/1.") or len(words) < 2 or not words[1].isdigit():
        raise BadAnswer(
            "the response is not HTTP" if words != [""] else "the server closed the connection without a response"
        )
    fields, size = {}, 0
    while line := received.line():
        name, _, value = line.decode("latin-1").partition(":")
        fields[name.strip().lower()] = value.strip()
        size += len(line)
        if size > HEAD_BYTES_MAX:
            raise BadAnswer("the response header is too long")
    return int(words[1]), fields
