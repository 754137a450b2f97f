"""Wait until a container accepts connections, polling with exponential backoff from one millisecond."""

import math
import os

import trio

from node.base.http.connections import connect_to_ip
from node.containers.allocations.monitoring.probes import request_status

FIRST_PAUSE_S = 0.001
PAUSE_GROWTH = 1.15
"""Keeps the added delay below a twentieth of the start-up time, because a visitor is waiting."""
PAUSE_S_MAX = 0.25
CONNECT_TIMEOUT_S = 0.25
"""The kernel retransmits a SYN sent before the container's link was up only after a second, so retrying is faster."""
RESPONSE_TIMEOUT_S = 5.0


async def wait_until_ready(address: str, port: int, path: str, ready_s: float) -> str:
    """Wait until the port accepts connections, and responds to a GET of `path` if one is given.

    Returns an empty string on success, or the reason for the failure after `ready_s`.
    """
    pause_s = FIRST_PAUSE_S
    reason = ""
    with trio.move_on_after(ready_s if ready_s > 0 else math.inf):
        while True:
            reason = await _probe_once(address, port, path)
            if not reason:
                return ""
            await trio.sleep(pause_s)
            pause_s = min(pause_s * PAUSE_GROWTH, PAUSE_S_MAX)
    return f"port {port} did not respond within {ready_s:g} s of the start: {reason or 'no connection'}"


async def _probe_once(address: str, port: int, path: str) -> str:
    try:
        with trio.fail_after(CONNECT_TIMEOUT_S):
            stream = await connect_to_ip(address, port)
    except trio.TooSlowError:
        return "connection timed out"
    except OSError as error:
        return os.strerror(error.errno).lower() if error.errno else str(error)
    async with stream:
        if not path:
            return ""
        try:
            with trio.fail_after(RESPONSE_TIMEOUT_S):
                return await _check_http(stream, address, path)
        except trio.TooSlowError, trio.BrokenResourceError, trio.ClosedResourceError:
            return f"GET {path} got no response"


async def _check_http(stream: trio.SocketStream, address: str, path: str) -> str:
    host = f"[{address}]" if ":" in address else address
    request = f"GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
    status, _ = await request_status(stream, request.encode())
    if status is None:
        return f"GET {path} got a response that is not HTTP"
    return "" if status < 500 else f"GET {path} returned status {status}"
