"""Validate request and response heads strictly, rejecting anything that two parsers could interpret differently.

`heads.py` parses the lines. This module checks the rules between them: one unambiguous body length, and
one host. The gateway serializes accepted requests again, so backends only ever parse its own output.
"""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from node.base.http.heads import Malformed, parse_content_length, parse_head
from node.base.http.refusals import BackendFailed, Refused, malformed, refused_head

TARGET_LENGTH_MAX = 8_192
RESPONSE_FIELDS_MAX = 200

_LETTER = r"[!#$%&'*+.^_`|~0-9A-Za-z-]"
_REQUEST = re.compile(rf"({_LETTER}{{1,32}}) ([!-~]+) HTTP/([0-9]\.[0-9])", re.ASCII)
_STATUS_LINE = re.compile(r"HTTP/1\.([01]) ([1-5][0-9]{2})(?: ([^\x00-\x08\x0a-\x1f\x7f]{0,512}))?", re.ASCII)
_HOST = re.compile(r"([A-Za-z0-9._~-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])(:[0-9]{0,5})?", re.ASCII)
_ABSOLUTE = re.compile(r"(?i:https?)://([^/?#]*)(/?.*)", re.ASCII)

CHUNKED = -1
UNTIL_CLOSE = -2
Length = int
"""A body's length in bytes, or CHUNKED, or UNTIL_CLOSE (responses only)."""


class HeaderField(NamedTuple):
    """One header field. `key` is its name in lowercase."""

    key: str
    name: str
    value: str


class Fields:
    """The header fields of a message, in their original order."""

    __slots__ = ("_all",)

    def __init__(self, fields: Iterable[HeaderField] = ()) -> None:
        self._all = list(fields)

    def __iter__(self) -> Iterator[HeaderField]:
        return iter(self._all)

    def __len__(self) -> int:
        return len(self._all)

    def values(self, key: str) -> list[str]:
        return [field.value for field in self._all if field.key == key]

    def get(self, key: str, default: str = "") -> str:
        """Return all values of a header, joined with commas."""
        values = self.values(key)
        return ", ".join(values) if values else default

    def words(self, key: str) -> list[str]:
        """Return the lowercase elements of a comma-separated header."""
        parts = self.get(key).lower().split(",")
        return [word for word in map(str.strip, parts) if word]


class Request(NamedTuple):
    """A validated request head. `target` is in origin form (`/path?query`) or `*`, and `host` is unmodified."""

    method: str
    target: str
    minor: int
    host: str
    fields: Fields
    length: Length

    @property
    def keeps_alive(self) -> bool:
        words = self.fields.words("connection")
        return "close" not in words if self.minor else "keep-alive" in words

    @property
    def websocket(self) -> bool:
        """Whether the request is a WebSocket upgrade, which is the only upgrade that the gateway forwards."""
        upgrade = "upgrade" in self.fields.words("connection") and self.fields.words("upgrade") == ["websocket"]
        return upgrade and self.minor == 1 and self.method == "GET" and self.length == 0

    @property
    def expects_continue(self) -> bool:
        return self.minor == 1 and self.length != 0 and bool(self.fields.values("expect"))


class Response(NamedTuple):
    """A validated response head from a backend."""

    status: int
    reason: str
    minor: int
    fields: Fields
    length: Length

    @property
    def keeps_alive(self) -> bool:
        words = self.fields.words("connection")
        persistent = "close" not in words if self.minor else "keep-alive" in words
        return persistent and self.length != UNTIL_CLOSE


def read_request(head: bytes, fields_max: int, *, needs_host: bool = True) -> Request:
    """Parse a request head without its final empty line. Raises Refused.

    Without `needs_host`, an HTTP/1.0 request may omit the Host header, as load balancers' health checks do.
    """
    line, fields = _read(head, fields_max)
    match = _REQUEST.fullmatch(line)
    if match is None:
        raise malformed("the request line is not `METHOD TARGET HTTP/1.1`")
    method, target, version = match.groups()
    if version not in ("1.0", "1.1"):
        raise Refused(505, "version", f"HTTP/{version} is not supported. Use HTTP/1.1.")
    if len(target) > TARGET_LENGTH_MAX:
        raise Refused(414, "too-large", f"The request target exceeds {TARGET_LENGTH_MAX:,} characters.")
    minor = int(version.removeprefix("1."))
    target, host = _target_and_host(method, target, fields, needs_host=needs_host or minor == 1)
    length = _request_length(fields, minor)
    if fields.get("expect", "100-continue").lower() != "100-continue":
        raise Refused(417, "expectation", "The only supported Expect value is 100-continue.")
    return Request(method, target, minor, host, fields, length)


def read_response(head: bytes, method: str) -> Response:
    """Parse the head of the response to a request with `method`. Raises BackendFailed if it is invalid."""
    try:
        line, fields = _read(head, RESPONSE_FIELDS_MAX)
        match = _STATUS_LINE.fullmatch(line)
        if match is None:
            raise malformed("the status line is invalid")
        minor = int(match[1])
        status = int(match[2])
        length = _declared_length(fields)
    except Refused as error:
        raise BackendFailed(f"its response is not valid HTTP/1.1: {error.detail}") from None
    if method == "HEAD" or status < 200 or status in (204, 304):
        length = 0
    elif length is None:
        length = UNTIL_CLOSE
    return Response(status, match[3] or "", minor, fields, length)


def _read(head: bytes, fields_max: int) -> tuple[str, Fields]:
    count = head.count(b"\r\n")
    if count > fields_max:
        raise Refused(431, "too-large", f"The message has {count} header fields, and the limit is {fields_max}.")
    try:
        line, fields = parse_head(head)
    except Malformed as error:
        raise refused_head(error) from None
    return line, Fields(HeaderField(name.lower(), name, value) for name, value in fields)


def _target_and_host(method: str, target: str, fields: Fields, *, needs_host: bool) -> tuple[str, str]:
    """Return the request's target and host. An absolute target must match the Host header."""
    hosts = fields.values("host")
    has_valid_host = len(hosts) == 1 and _HOST.fullmatch(hosts[0]) is not None
    if (hosts or needs_host) and not has_valid_host:
        raise malformed("the request needs exactly one valid Host header")
    absolute = _ABSOLUTE.fullmatch(target)
    if absolute:
        authority, path = absolute.groups()
        if hosts and authority.lower() != hosts[0].lower():
            raise malformed("the request target and the Host header name different hosts")
        target = path if path.startswith("/") else "/" + path
    elif not target.startswith("/") and not (target == "*" and method == "OPTIONS"):
        raise malformed("the request target is neither a path nor a URL (CONNECT is not supported)")
    if "#" in target:
        raise malformed("the request target has a fragment")
    return target, hosts[0] if hosts else ""


def _request_length(fields: Fields, minor: int) -> Length:
    length = _declared_length(fields)
    if length == CHUNKED and minor == 0:
        raise malformed("HTTP/1.0 does not support chunked encoding")
    return 0 if length is None else length


def _declared_length(fields: Fields) -> Length | None:
    codings = fields.values("transfer-encoding")
    lengths = fields.values("content-length")
    if codings and lengths:
        raise malformed("the message has both Content-Length and Transfer-Encoding")
    if codings:
        if len(codings) > 1 or codings[0].lower() != "chunked":
            raise malformed("the only supported Transfer-Encoding is a single `chunked`")
        return CHUNKED
    if not lengths:
        return None
    length = parse_content_length(", ".join(lengths))
    if length is None:
        raise malformed("Content-Length is not a single whole number")
    return length
