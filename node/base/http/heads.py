"""Heads of HTTP/1.1 messages, read strictly: what two readers could understand differently is refused.

Owns the grammar of a head's lines (RFC 9112) less what attacks on proxies live of: lone CR or LF, folded lines, blanks
around names, control characters. Knows no connection, and not what a request or an answer must say. Not h11: it accepts
lone LFs, folded lines and contradictory lengths, each a way to smuggle a request past a proxy.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import AnyStr

LENGTH_DIGITS_MAX = 15

# All fields in one pass, each value without the blanks around it; what is no field is one match with an empty name.
_TEXT = r"[^\x00-\x08\x0a-\x1f\x7f]"
_END = r"(?:\r\n(?!\Z)|\Z)"
_LINE = rf"({_TEXT}*+){_END}"
_FIELD = rf"([-!#$%&'*+.^_`|~0-9A-Za-z]{{1,256}}+):[ \t]*+((?>{_TEXT}*[^\x00-\x20\x7f])?+)[ \t]*+{_END}|[\s\S]+"
_AS_TEXT = re.compile(_LINE), re.compile(_FIELD)
_AS_BYTES = re.compile(_LINE.encode("ascii")), re.compile(_FIELD.encode("ascii"))
_CONTROLS = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]|\r(?!\n)|(?<!\r)\n")
_BAD_LINES = "the HTTP header has a control character or a line that does not end in CR LF"


class Malformed(Exception):
    """What came is not strict HTTP/1.1; one line says why."""


class HeadTooLarge(Malformed):
    """A head passes the bytes it may have."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__(f"the HTTP header is larger than {bytes_max:,} bytes")


async def next_head(buffer: bytearray, receive_more: Callable[[], Awaitable[bool]], bytes_max: int) -> bytes | None:
    """Take the next head, without its final empty line, out of a buffer; None where what comes ends before it.

    `more` adds to the buffer; False at the end. Malformed, also as soon as a head that is not whole is wrong already.
    """
    checked = 0
    while (end := buffer.find(b"\r\n\r\n", max(0, checked - 3))) < 0:
        # The last byte may be a CR whose LF is to come.
        if _CONTROLS.search(buffer, max(0, checked - 1), len(buffer) - buffer.endswith(b"\r")):
            raise Malformed(_BAD_LINES)
        checked = len(buffer)
        if checked > bytes_max:
            raise HeadTooLarge(bytes_max)
        if not await receive_more():
            return None
    if end > bytes_max:
        raise HeadTooLarge(bytes_max)
    head = bytes(buffer[:end])
    del buffer[: end + 4]
    return head


def parse_head(head: bytes) -> tuple[str, list[tuple[str, str]]]:
    """Return the first line of a head that lacks its final empty line, and its fields' names and values; Malformed."""
    return _parse(head, head.decode("latin-1"), *_AS_TEXT)


def parse_raw_head(head: bytes) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """Return the same as bytes."""
    return _parse(head, head, *_AS_BYTES)


def _parse(
    raw: bytes, head: AnyStr, line_pattern: re.Pattern[AnyStr], field_pattern: re.Pattern[AnyStr]
) -> tuple[AnyStr, list[tuple[AnyStr, AnyStr]]]:
    line = line_pattern.match(head)
    fields = field_pattern.findall(head, line.end()) if line else []
    if line is None or (fields and not fields[-1][0]):
        raise Malformed(_describe_error(raw))
    return line[1], fields


def _describe_error(head: bytes) -> str:
    if _CONTROLS.search(head):
        return _BAD_LINES
    if b"\r\n " in head or b"\r\n\t" in head:
        return "the HTTP header has a folded line"
    return "an HTTP header field name is empty or has an invalid character"


def parse_content_length(text: bytes | str) -> int | None:
    """Return the value of a field Content-Length; None if it is not one whole number."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= LENGTH_DIGITS_MAX else None
