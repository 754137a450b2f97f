"""Serve calls from other nodes over keep-alive connections.

Calls need no token, because the encrypted body authenticates the caller.

A general-purpose HTTP server would cost more time than most calls do, and its libraries more memory. Connections that
use the exact format of node/peers/connections.py are therefore served here. All others get the same responses through
the ASGI application (node/api/app.py).
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

import trio

from node.api.framework.services import RequestLimits
from node.base.errors import DecryptionFailed, InvalidValue, NotFound, TooLarge
from node.base.http.heads import Malformed
from node.base.http.streams import BufferedStream
from node.peers.connections import RPC_PATH, TICKET_HEADER
from node.peers.minimal_http import Head, take_body, take_head
from node.peers.rpc import Peers
lazy from node.api.framework import problems

MEDIA_TYPE = "application/octet-stream"
FIRST_LINE = f"POST {RPC_PATH} HTTP/1.1"


class CallServices(Protocol):
    """The components that serving a call requires."""

    @property
    def peers(self) -> Peers: ...
    @property
    def bounds(self) -> RequestLimits: ...


class _Response(NamedTuple):
    status: int
    media_type: str
    body: bytes


async def execute_call(
    services: CallServices, fields: Mapping[str, str], body: Callable[[int], Awaitable[bytes]]
) -> bytes:
    """Execute the call in a request body and return the reply.

    A large body is rejected unless `fields` has a valid ticket. Raises DecryptionFailed if authentication fails.
    """
    bytes_max = services.peers.body_bytes_max(fields.get(TICKET_HEADER))
    status, response = await services.peers.handle(await body(bytes_max))
    if status != 200:
        raise DecryptionFailed("The call could not be authenticated with the cluster key.")
    return response


async def serve_calls(
    services: CallServices, stream: BufferedStream, idle: Callable[[], AbstractContextManager[object]]
) -> None:
    """Serve calls on one connection until it closes, times out, or carries something other than a valid call.

    Each request head is read inside `idle()`, which can cancel the read.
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
            response = _error_response(InvalidValue("request", head.line[:80], f"The request is malformed: {error}."))
        except Exception as error:  # noqa: BLE001 (from_error logs unexpected errors)
            response = _error_response(error)
        keep_alive = response.status == 200
        await stream.send_last(_head_of(response, keep_alive) + response.body, services.bounds.stall_timeout_s)


async def _serve_next(services: CallServices, head: Head, stream: BufferedStream) -> bytes:
    if head.line != FIRST_LINE:
        raise NotFound("This connection is used for calls between nodes and accepts no other requests.")

    async def body(bytes_max: int) -> bytes:
        if head.length() > bytes_max:
            raise TooLarge(f"The request body exceeds the limit of {bytes_max:,} bytes.")
        with trio.fail_after(services.bounds.stall_timeout_s):
            return await take_body(stream, head.length())

    return await execute_call(services, head.fields, body)


def _error_response(error: Exception) -> _Response:
    response = problems.from_error(error)
    return _Response(response.status_code, str(response.media_type), bytes(response.body))


def _head_of(response: _Response, keep_alive: bool) -> bytes:
    """Encode the response head. A failed call closes the connection, because the rest of its request is unread."""
    connection = "keep-alive" if keep_alive else "close"
    return (
        f"HTTP/1.1 {response.status} {'OK' if keep_alive else 'Refused'}\r\ncontent-type: {response.media_type}\r\n"
        f"content-length: {len(response.body)}\r\nconnection: {connection}\r\n\r\n"
    ).encode("ascii")
