"""The wire format and the receiving side of forwarded requests.

`forward.py` sends the requests. This module runs them through the local routes.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any
from urllib.parse import unquote

import msgspec
from starlette.types import ASGIApp, Message, Receive, Scope

from fofoca.api import Request
from fofoca.transport.agents import (
    CONSENT_HEADER,
    HISTORY_HEADER,
    RISKS_HEADER,
    WARNINGS_HEADER,
    ApiResponse,
    problem_of,
)
from node.api.framework.request import DELEGATED, FORWARDED, FORWARDED_HOST_USER, REQUEST_KEY
from node.base.errors import NotFound
from node.operations.runner import Caller
from node.security.tokens import Principal, Role

PREFIX = "/v1/"
FORWARDED_HEADERS = (
    *(b"content-type", b"retry-after", b"allow", b"x-fofoca-missing", RISKS_HEADER.encode(), HISTORY_HEADER.encode()),
    b"x-fofoca-asleep",
    *(b"x-next-offset", b"x-ended", b"x-attempt", b"x-newest-attempt", b"x-size", b"x-gaps", WARNINGS_HEADER.encode()),
)


class ForwardedRequest(msgspec.Struct, frozen=True, array_like=True):
    """A forwarded HTTP request. Its body must fit in one encrypted call."""

    method: str
    path: str
    query: bytes
    user: str
    role: Role
    body: bytes = b""
    consent: str = ""
    """The caller's `CONSENT_HEADER`."""
    is_host_user: bool = False
    is_task: bool = False
    request_key: str = ""


class ForwardedResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response to a forwarded request."""

    status: int
    headers: tuple[tuple[bytes, bytes], ...]
    body: bytes


def receiver(app: ASGIApp) -> Callable[[str, ForwardedRequest], Awaitable[ForwardedResponse]]:
    """Return the handler for the call `http`, which runs a forwarded request through `app`."""

    async def handle(_sender: str, request: ForwardedRequest) -> ForwardedResponse:
        if not request.path.startswith(PREFIX):
            raise NotFound(f"Requests for {request.path[:80]!r} cannot be forwarded.")
        return await run_forwarded(app, request)

    return handle


async def run_forwarded(app: ASGIApp, request: ForwardedRequest) -> ForwardedResponse:
    """Run a forwarded request through an ASGI application and return the response."""
    collector = _ResponseCollector()
    await app(_scope(request), _body_of(request), collector.send)
    return collector.response()


async def send_delegated(app: ASGIApp, caller: Caller, request: Request) -> tuple[Any, Sequence[str]]:
    """Run an operation's request as if its caller had sent it to this node. See `runner.Send`."""
    path, _, query = request.target.partition("?")
    body = b"" if request.body is None else msgspec.json.encode(request.body)
    principal = caller.principal
    local_request = ForwardedRequest(
        method=request.method,
        path=unquote(path),
        query=query.encode(),
        user=principal.name,
        role=principal.role,
        body=body,
        consent=caller.consent,
        is_host_user=caller.is_host_user,
    )
    scope = {**_scope(local_request), FORWARDED: None, DELEGATED: principal}
    collector = _ResponseCollector()
    await app(scope, _body_of(local_request), collector.send)
    collected = collector.response()
    if collected.status >= 400:
        raise problem_of(collected.status, collected.body)
    headers = {name.decode(): value.decode() for name, value in collected.headers}
    response = ApiResponse(collected.status, headers, collected.body)
    return response.json(), response.risk_warnings()


class _ResponseCollector:
    """Collects an ASGI response in memory. The size limit of encrypted call bodies applies to the result."""

    def __init__(self) -> None:
        self._status = 500
        self._headers: tuple[tuple[bytes, bytes], ...] = ()
        self._body = bytearray()

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self._status = message["status"]
            self._headers = tuple((name, value) for name, value in message["headers"] if name in FORWARDED_HEADERS)
        else:
            self._body += message.get("body", b"")

    def response(self) -> ForwardedResponse:
        return ForwardedResponse(self._status, self._headers, bytes(self._body))


def _scope(request: ForwardedRequest) -> Scope:
    return {
        "type": "http",
        "asgi": {"version": "3.0"},
        "http_version": "1.1",
        "method": request.method,
        "scheme": "http",
        "path": request.path,
        "raw_path": request.path.encode(),
        "root_path": "",
        "query_string": request.query,
        "headers": [(CONSENT_HEADER.encode(), request.consent.encode("latin-1"))] if request.consent else [],
        FORWARDED: Principal(request.user, request.role, is_task=request.is_task),
        FORWARDED_HOST_USER: request.is_host_user,
        REQUEST_KEY: request.request_key,
    }


def _body_of(request: ForwardedRequest) -> Receive:
    async def receive() -> Message:
        return {"type": "http.request", "body": request.body, "more_body": False}

    return receive
