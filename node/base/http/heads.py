"""A strict parser for the head (start line and header fields) of an HTTP/1.1 message.

It implements the grammar of RFC 9112, but rejects input that two parsers could interpret differently: a lone CR or LF,
folded lines, whitespace around field names, and control characters. Callers check the meaning of the fields.

h11 is not used because it accepts lone LFs, folded lines and contradictory lengths. Each of these can be used to
smuggle a request past a proxy.
"""

import re
from collections.abc import Awaitable, Callable
from typing import AnyStr

LENGTH_DIGITS_MAX = 15

# `_FIELD` matches all fields in one pass and strips the whitespace around each value. Input that is not a field
# produces one match with an empty name.
_TEXT = r"[^\x00-\x08\x0a-\x1f\x7f]"
_END = r"(?:\r\n(?!\Z)|\Z)"
_LINE = rf"({_TEXT}*+){_END}"
_FIELD = rf"([-!#$%&'*+.^_`|~0-9A-Za-z]{{1,256}}+):[ \t]*+((?>{_TEXT}*[^\x00-\x20\x7f])?+)[ \t]*+{_END}|[\s\S]+"
_AS_TEXT = re.compile(_LINE), re.compile(_FIELD)
_AS_BYTES = re.compile(_LINE.encode("ascii")), re.compile(_FIELD.encode("ascii"))
_CONTROLS = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]|\r(?!\n)|(?<!\r)\n")
_BAD_LINES = "the HTTP header has a control character or a line that does not end in CR LF"


class Malformed(Exception):
    """The input is not strict HTTP/1.1. The message gives the reason in one line."""


class HeadTooLarge(Malformed):
    """A message head exceeds the size limit."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__(f"the HTTP header is larger than {bytes_max:,} bytes")


async def next_head(buffer: bytearray, receive_more: Callable[[], Awaitable[bool]], bytes_max: int) -> bytes | None:
    """Remove the next head from `buffer` and return it without its final empty line.

    `receive_more` appends to the buffer and returns False at the end of the stream. Returns None if the stream ends
    before the head is complete. Raises Malformed as soon as the input is invalid, even if the head is incomplete.
    """
    checked_bytes = 0
    while True:
        # Up to three bytes of the terminator may have arrived earlier.
        end = buffer.find(b"\r\n\r\n", max(0, checked_bytes - 3))
        if end >= 0:
            break
        # The last byte may be a CR whose LF has not arrived yet.
        search_end = len(buffer) - 1 if buffer.endswith(b"\r") else len(buffer)
        if _CONTROLS.search(buffer, max(0, checked_bytes - 1), search_end):
            raise Malformed(_BAD_LINES)
        checked_bytes = len(buffer)
        if checked_bytes > bytes_max:
            raise HeadTooLarge(bytes_max)
        if not await receive_more():
            return None
    if end > bytes_max:
        raise HeadTooLarge(bytes_max)
    head = bytes(buffer[:end])
    del buffer[: end + 4]
    return head


def parse_head(head: bytes) -> tuple[str, list[tuple[str, str]]]:
    """Parse a head from `next_head` into its start line and (name, value) pairs. Raises Malformed if it is invalid."""
    return _parse(head, head.decode("latin-1"), *_AS_TEXT)


def parse_raw_head(head: bytes) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """Parse a head like `parse_head`, but return bytes."""
    return _parse(head, head, *_AS_BYTES)


def _parse[AnyStr: (bytes, str)](
    raw: bytes, head: AnyStr, line_pattern: re.Pattern[AnyStr], field_pattern: re.Pattern[AnyStr]
) -> tuple[AnyStr, list[tuple[AnyStr, AnyStr]]]:
    line = line_pattern.match(head)
    if line is None:
        raise Malformed(_describe_error(raw))
    fields = field_pattern.findall(head, line.end())
    if fields:
        last_name, _ = fields[-1]
        if not last_name:  # See `_FIELD`.
            raise Malformed(_describe_error(raw))
    return line[1], fields


def _describe_error(head: bytes) -> str:
    if _CONTROLS.search(head):
        return _BAD_LINES
    if b"\r\n " in head or b"\r\n\t" in head:
        return "the HTTP header has a folded line"
    return "an HTTP header field name is empty or has an invalid character"


def parse_content_length(text: bytes | str) -> int | None:
    """Parse the value of a Content-Length field. Return None if it is not a single non-negative integer."""
    if text.isascii() and text.isdigit() and len(text) <= LENGTH_DIGITS_MAX:
        return int(text)
    return None
