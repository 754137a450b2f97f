"""Copy a TCP connection to another one, so that each end can tell a complete stream from a broken one."""

import socket
import struct

import trio

_CLOSE_WITH_RESET = struct.pack("ii", 1, 0)
_CLOSE_NORMALLY = struct.pack("ii", 0, 0)


async def relay(first: trio.SocketStream, second: trio.SocketStream) -> None:
    """Copy bytes in both directions until both have ended, or until an error. The caller closes the streams.

    Closing a stream resets it unless it was sent all of the other's data, also if this process is killed.
    """
    for stream in (first, second):
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _CLOSE_WITH_RESET)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_copy, first, second, nursery.cancel_scope)
        nursery.start_soon(_copy, second, first, nursery.cancel_scope)


async def _copy(source: trio.SocketStream, target: trio.SocketStream, connection_scope: trio.CancelScope) -> None:
    try:
        async for data in source:
            await target.send_all(data)
        await target.send_eof()
        target.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _CLOSE_NORMALLY)
    except trio.BrokenResourceError, trio.ClosedResourceError:
        connection_scope.cancel()
