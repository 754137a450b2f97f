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
from node.base.errors import BadSeal, InvalidValue, NotFound, TooLarge
from node.base.http.heads import Malformed
from node.base.http.streams import BufferedStream
from node.peers.connections import RPC_PATH, TICKET_HEADER
from node.peers.minimal_http import Head, take_body, take_head

MEDIA_TYPE = "application/octet-stream"
FIRST_LINE = f"POST {RPC_PATH} HTTP/1.1"


class _Answer(NamedTuple):
    status: int
    media_type: str
    body: bytes


async def carry_out(services: Services, fields: Mapping[str, str], body: Callable[[int], Awaitable[bytes]]) -> bytes:
    """Carry out the call in a body. Without a good ticket in `fields` a large body is refused. Raises BadSeal."""
    services.authenticator.check_node(fields)
    bytes_max = services.peers.body_bytes_max(fields.get(TICKET_HEADER))
    status, answer = await services.peers.handle(await body(bytes_max))
    if status != 200:
        raise BadSeal("The call could not be authenticated with the cluster key.")
    return answer


async def serve_calls(
    services: Services, stream: BufferedStream, idle: Callable[[], AbstractContextManager[object]]
) -> None:
    """Answer the calls on one connection until it ends, is idle for too long, or brings something else.

    The next head is read within `idle()`, which can cancel that.
    """
    open_ = True
    while open_:
        head = None
        with idle():
            head = await take_head(stream)
        if head is None:
            return
        try:
            answer = _Answer(200, MEDIA_TYPE, await _answer_next(services, head, stream))
        except Malformed as error:
            answer = _refusal(InvalidValue("request", head.line[:80], f"{error}"))
        except Exception as error:  # noqa: BLE001 (from_error logs what it can't name)
            answer = _refusal(error)
        open_ = answer.status == 200
        await stream.send(_head_of(answer, open_) + answer.body, services.bounds.stall_timeout_s)


async def _answer_next(services: Services, head: Head, stream: BufferedStream) -> bytes:
    if head.line != FIRST_LINE:
        raise NotFound("This connection is used for calls between nodes and accepts no other requests.")

    async def body(bytes_max: int) -> bytes:
        if head.length() > bytes_max:
            raise TooLarge(f"The request body exceeds the limit of {bytes_max:,} bytes.")
        with trio.fail_after(services.bounds.stall_timeout_s):
            return await take_body(stream, head.length())

    return await carry_out(services, head.fields, body)


def _refusal(error: Exception) -> _Answer:
    from node.api.framework import problems  # imports Starlette, which is needed only after an error

    response = problems.from_error(error)
    return _Answer(response.status_code, str(response.media_type), bytes(response.body))


def _head_of(answer: _Answer, goes_on: bool) -> bytes:
    """Only a successful call keeps the connection open, because the rest of a refused request stays unread."""
    connection = "keep-alive" if goes_on else "close"
    return (
        f"HTTP/1.1 {answer.status} {'OK' if goes_on else 'Refused'}\r\ncontent-type: {answer.media_type}\r\n"
        f"content-length: {len(answer.body)}\r\nconnection: {connection}\r\n\r\n"
    ).encode("ascii")
