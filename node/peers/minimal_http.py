"""A minimal HTTP/1.1 parser for RPC between nodes: a head and a body with a declared length.

This module enforces the size limits, and `heads.py` parses the header lines. Features that nodes never use, such as
chunked encoding and repeated headers, are rejected.
"""

from collections.abc import Mapping
from typing import NamedTuple

from node.base.http.heads import HeadTooLarge, Malformed, next_head, parse_content_length, parse_head
from node.base.http.streams import BufferedStream

HEAD_BYTES_MAX = 8 * 1024


class Head(NamedTuple):
    """The first line of a request or response, and its header fields by lowercase name."""

    line: str
    fields: Mapping[str, str]

    def length(self) -> int:
        """Return the length of the body. Raises Malformed unless Content-Length alone determines it."""
        length = parse_content_length(self.fields.get("content-length", ""))
        if length is None:
            raise Malformed("Content-Length is missing or invalid")
        if "transfer-encoding" in self.fields:
            raise Malformed("Transfer-Encoding is not supported")
        return length


async def take_head(stream: BufferedStream) -> Head | None:
    """Read the next head, or return None if the connection has closed. Raises Malformed if the head is invalid."""
    try:
        head = await next_head(stream.buffer, stream.receive_more, HEAD_BYTES_MAX)
        line, fields = parse_head(head or b"")
    except HeadTooLarge:
        raise Malformed(f"the headers exceed {HEAD_BYTES_MAX:,} bytes") from None
    except Malformed:
        raise Malformed("a header line is malformed") from None
    if head is None:
        if stream.buffer:
            raise Malformed("the connection closed in the middle of the headers")
        return None
    fields_by_name = {name.lower(): value for name, value in fields}
    if len(fields_by_name) != len(fields):
        raise Malformed("a header is repeated")
    return Head(line, fields_by_name)


async def take_body(stream: BufferedStream, length: int) -> bytes:
    """Read exactly `length` bytes. Raises Malformed if the connection closes first."""
    while len(stream.buffer) < length:
        if not await stream.receive_more(length - len(stream.buffer)):
            raise Malformed("the connection closed in the middle of the body")
    with memoryview(stream.buffer) as view:
        body = bytes(view[:length])
    del stream.buffer[:length]
    return body
