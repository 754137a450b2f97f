"""Serves calls from other nodes over kept connections. Bodies are sealed, and the seal identifies the caller, so no
token is needed.

A general HTTP server would cost more time than most calls do, and its libraries more memory. So nodes that speak as
node/peers/connections.py does are served here. All others get the same answers through the application
(node/api/app.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from typing import NamedTuple

import trio

from node.api.framework.services import Services
from node.base.errors import DecryptionFailed, InvalidValue, NotFound, TooLarge
from node.base.http.heads import Malformed
from node.base.http.streams import BufferedStream
from node.peers.connections import RPC_PATH, TICKET_HEADER
from node.peers.minimal_http import Head, take_body, take_head

MEDIA_TYPE = "application/octet-stream"
FIRST_LINE = f"POST {RPC_PATH} HTTP/1.1"


class _Response(NamedTuple):
    status: int
    media_type: str
    body: bytes


async def execute_call(services: Services, fields: Mapping[str, str], body: Callable[[int], Awaitable[bytes]]) -> bytes:
    """Carry out the call in a body. Without a good ticket in `fields` a large body is refused. Raises BadSeal."""
    services.authenticator.check_node(fields)
    bytes_max = services.peers.body_bytes_max(fields.get(TICKET_HEADER))
    status, response = await services.peers.handle(await body(bytes_max))
    if status != 200:
        raise DecryptionFailed("The call could not be authenticated with the cluster key.")
    return response


async def serve_calls(
    services: Services, stream: BufferedStream, idle: Callable[[], AbstractContextManager[object]]
) -> None:
    """Answer the calls on one connection until it ends, is idle for too long, or brings something else.

    The next head is read within `idle()`, which can cancel that.
    """
    keep_alive = True
    while keep_alive:
        head = None
        with idle():
            head = await take_head(stream)
        if head is None:
            return
        try:
            response = _Response(200, MEDIA_TYPE, await _serve_next(services, head, stream))
        except Malformed as error:
            response = _error_response(InvalidValue("request", head.line[:80], f"{error}"))
        except Exception as error:  # noqa: BLE001 (from_error logs what it can't name)
            response = _error_response(error)
        keep_alive = response.status == 200
        await stream.send(_head_of(response, keep_alive) + response.body, services.bounds.stall_timeout_s)


async def _serve_next(services: Services, head: Head, stream: BufferedStream) -> bytes:
    if head.line != FIRST_LINE:
        raise NotFound("This connection is used for calls between nodes and accepts no other requests.")

    async def body(bytes_max: int) -> bytes:
        if head.length() > bytes_max:
            raise TooLarge(f"The request body exceeds the limit of {bytes_max:,} bytes.")
        with trio.fail_after(services.bounds.stall_timeout_s):
            return await take_body(stream, head.length())

    return await execute_call(services, head.fields, body)


def _error_response(error: Exception) -> _Response:
    from node.api.framework import problems  # imports Starlette, which is needed only after an error

    response = problems.from_error(error)
    return _Response(response.status_code, str(response.media_type), bytes(response.body))


def _head_of(response: _Response, keep_alive: bool) -> bytes:
    """Only a successful call keeps the connection open, because the rest of a refused request stays unread."""
    connection = "keep-alive" if keep_alive else "close"
    return (
        f"HTTP/1.1 {response.status} {'OK' if keep_alive else 'Refused'}\r\ncontent-type: {response.media_type}\r\n"
        f"content-length: {len(response.body)}\r\nconnection: {connection}\r\n\r\n"
    ).encode("ascii")
