"""Rewrites heads for backends and clients, without the headers that concern one connection only.

Decides which fields are passed on, which are the door's own, and which senders are believed about where a request came
from (RFC 9110 7.6). The door's own fields (X-Backend, X-Fofoca-...) are removed, so no container sees or forges them.
Names with `_` count as those with `-`, because CGI treats them alike.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from node.gateway.proxy.forwarded_headers import origin_lines
from node.gateway.proxy.head import CHUNKED, UNTIL_CLOSE, Fields, Request, Response
from node.gateway.proxy.site_request import HEADERS

PSEUDONYM = "fofoca"
TOKEN = "x-fofoca-token"  # noqa: S105 (a field's name)
GATEWAY_PREFIX = "x-fofoca-"
BACKEND_ADDRESS = "x-backend-address"

_CONNECTION = frozenset(
    {"connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"}
    | {"proxy-authorization", "proxy-authenticate", "content-length", "http2-settings"}
)
_ORIGIN = frozenset({"forwarded", "via", "x-forwarded-for", "x-forwarded-proto", "x-forwarded-host"})
_OTHER_ORIGIN = frozenset({"x-real-ip", "x-client-ip", "true-client-ip"})
_FORWARDED_PREFIX = "x-forwarded-"
_SITE_HEADERS = frozenset(HEADERS) | {BACKEND_ADDRESS}


class Sender(NamedTuple):
    """The sender of a request: its address, whether it is a front end, and whether its Authorization says so."""

    address: str
    trusted_proxy: bool = False
    by_authorization: bool = False


def is_gateway_header(key: str) -> bool:
    """Whether a field speaks to the door, or for it."""
    return key in _SITE_HEADERS or key.startswith(GATEWAY_PREFIX)


def request_head(request: Request, sender: Sender) -> bytes:
    dropped = {"host", "expect", *_ORIGIN, *request.fields.words("connection")}
    if not sender.trusted_proxy:
        dropped |= _OTHER_ORIGIN
        names = (key.replace("_", "-") for key, _, _ in request.fields)
        dropped |= {name for name in names if name.startswith(_FORWARDED_PREFIX)}
    if sender.by_authorization:
        dropped.add("authorization")
    lines = [f"{request.method} {request.target} HTTP/1.1", f"Host: {request.host}"]
    lines += _forwardable_lines(request.fields, dropped)
    lines += origin_lines(request.fields if sender.trusted_proxy else Fields(), sender.address, request.host)
    lines.append("Via: " + ", ".join([*request.fields.values("via"), f"1.{request.minor} {PSEUDONYM}"]))
    if request.length == CHUNKED:
        lines.append("Transfer-Encoding: chunked")
    elif request.length or request.fields.values("content-length") or request.method in ("POST", "PUT", "PATCH"):
        lines.append(f"Content-Length: {request.length}")
    if request.expects_continue:
        lines.append("Expect: 100-continue")
    lines += ["Connection: Upgrade", "Upgrade: websocket"] if request.websocket else []
    return _joined(lines)


def response_head(request: Request, response: Response, marks: list[str], keep: bool) -> bytes:
    """Return the head that the client gets; `marks` are lines of our own."""
    lines = [f"HTTP/1.1 {response.status} {response.reason}"]
    lines += _forwardable_lines(response.fields, {"via", *response.fields.words("connection")})
    lines.append("Via: " + ", ".join([*response.fields.values("via"), f"1.{response.minor} {PSEUDONYM}"]))
    lines += marks
    if response.status == 101:
        return _joined([*lines, "Connection: Upgrade", "Upgrade: websocket"])
    if response.status < 200:
        return _joined(lines)
    if response.length in (CHUNKED, UNTIL_CLOSE):
        lines += ["Transfer-Encoding: chunked"] if request.minor else []
    elif request.method == "HEAD" or response.status == 304:
        lines += [f"Content-Length: {length}" for length in response.fields.values("content-length")]
    elif response.status != 204:
        lines.append(f"Content-Length: {response.length}")
    return _joined([*lines, connection_line(request, keep)])


def connection_line(request: Request | None, keep: bool) -> str:
    return "Connection: keep-alive" if keep and request is not None else "Connection: close"


def _forwardable_lines(fields: Fields, dropped: Collection[str]) -> list[str]:
    lines = []
    for key, name, value in fields:
        dashed = key.replace("_", "-")
        if dashed in _CONNECTION or dashed in dropped or is_gateway_header(dashed):
            continue
        lines.append(f"{name}: {value}")
    return lines


def _joined(lines: list[str]) -> bytes:
    return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")
