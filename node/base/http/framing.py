"""HTTP body framing: by Content-Length, by chunks, or until the connection closes. This module performs no I/O.

A body object consumes its bytes from a connection's buffer. Chunks are decoded here and encoded again when they are
forwarded. Extensions and trailers are dropped, which RFC 9112 allows, so the next parser cannot misread them.
"""

import re
from typing import Protocol

from node.base.http.messages import CHUNKED, UNTIL_CLOSE, Length
from node.base.http.refusals import malformed

CHUNK_LINE_BYTES_MAX = 128
TRAILER_BYTES_MAX = 8_192
EXTENSION_BYTES_MAX = 16_384

_CHUNK_LINE = re.compile(rb"([0-9A-Fa-f]{1,12})((?:;[\t\x20-\x7e]*)?)")
_TRAILER = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,256}:[\t\x20-\x7e\x80-\xff]*")


class Body(Protocol):
    """An HTTP body that is being read."""

    done: bool

    def take(self, buffer: bytearray) -> bytes | None:
        """Remove and return the next content from `buffer`, or return None if more input is needed.

        The result may be empty at the end of the body. Raises Refused if the framing is invalid.
        """

    def end(self) -> bool:
        """Handle the end of the connection, and return whether the body is complete."""


def body_of(length: Length) -> Body:
    if length == CHUNKED:
        return Chunked()
    return UntilClose() if length == UNTIL_CLOSE else Sized(length)


class Sized:
    """A body with a fixed length."""

    def __init__(self, length: int) -> None:
        self._left = length
        self.done = not length

    def take(self, buffer: bytearray) -> bytes | None:
        if not buffer:
            return None
        taken = bytes(buffer[: self._left])
        del buffer[: self._left]
        self._left -= len(taken)
        self.done = not self._left
        return taken

    def end(self) -> bool:
        return self.done


class UntilClose:
    """A body that ends when the connection closes."""

    done = False

    def take(self, buffer: bytearray) -> bytes | None:
        if not buffer:
            return None
        taken = bytes(buffer)
        buffer.clear()
        return taken

    def end(self) -> bool:
        self.done = True
        return True


class Chunked:
    """A body in chunked transfer encoding."""

    def __init__(self) -> None:
        self._left = 0  # Bytes left in the current chunk.
        self._in_data = False
        self._in_trailers = False
        self._discarded_bytes = 0  # Bytes of extensions and trailers, which are read but discarded.
        self.done = False

    def take(self, buffer: bytearray) -> bytes | None:
        content = bytearray()
        while not self.done and self._step(buffer, content):
            pass
        return bytes(content) if content or self.done else None

    def end(self) -> bool:
        return self.done

    def _step(self, buffer: bytearray, content: bytearray) -> bool:
        """Read one line or a part of a chunk. Returns False if more input is needed."""
        if self._in_data:
            return self._data(buffer, content)
        line = _line(buffer, TRAILER_BYTES_MAX if self._in_trailers else CHUNK_LINE_BYTES_MAX)
        if line is None:
            return False
        if self._in_trailers:
            self._trailer(line)
        else:
            self._size(line)
        return True

    def _size(self, line: bytes) -> None:
        match = _CHUNK_LINE.fullmatch(line)
        if match is None:
            raise malformed("a chunk's size is not a hexadecimal number")
        size_hex, extensions = match.groups()
        self._count_discarded(len(extensions))
        self._left = int(size_hex, 16)
        self._in_data = self._left > 0
        self._in_trailers = self._left == 0

    def _data(self, buffer: bytearray, content: bytearray) -> bool:
        if self._left:
            content += buffer[: self._left]
            taken = min(self._left, len(buffer))
            del buffer[:taken]
            self._left -= taken
            return taken > 0
        if not b"\r\n".startswith(buffer[:2]):  # Only a part of the CR LF may have arrived.
            raise malformed("a chunk is not followed by CR LF")
        if len(buffer) < 2:
            return False
        del buffer[:2]
        self._in_data = False
        return True

    def _trailer(self, line: bytes) -> None:
        if line and _TRAILER.fullmatch(line) is None:
            raise malformed("a trailer is not a valid header field")
        self._count_discarded(len(line))
        self.done = not line

    def _count_discarded(self, count: int) -> None:
        self._discarded_bytes += count
        if self._discarded_bytes > EXTENSION_BYTES_MAX:
            raise malformed(f"chunk extensions and trailers exceed {EXTENSION_BYTES_MAX:,} bytes")


def _line(buffer: bytearray, length_max: int) -> bytes | None:
    end = buffer.find(b"\n", 0, length_max + 2)
    if end < 0:
        if len(buffer) > length_max + 1:
            raise malformed(f"a chunk header or trailer line exceeds {length_max} bytes")
        # Reject a bare CR now. It does not end the line, so the reader would wait forever.
        if b"\r" in buffer[:-1]:
            raise malformed("a chunk header or trailer line contains a bare CR")
        return None
    line = bytes(buffer[: end + 1])
    del buffer[: end + 1]
    if not line.endswith(b"\r\n"):
        raise malformed("a chunk header or trailer line does not end in CR LF")
    return line[:-2]


def chunk(content: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(content), content)


LAST_CHUNK = b"0\r\n\r\n"
