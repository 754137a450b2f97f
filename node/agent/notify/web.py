"""Sends a notification as JSON to a URL; of the answer only the status counts.

Redirects are not followed. Owns the connection, which goes to an address that was checked (addresses.py).
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING, Any

import trio

from node.agent.notify.addresses import Reachable
from node.base.errors import NodeError
from node.base.http.trust import trusting
from node.base.lazy_module import lazy_module

if TYPE_CHECKING:
    import httpcore
else:
    httpcore = lazy_module("httpcore")

TIMEOUT_S = 10.0
LATER = frozenset({408, 425, 429, 500, 502, 503, 504})


class NotTold(NodeError):
    """Why a notification was not sent; `later`: another try may work."""

    def __init__(self, why: str, *, later: bool) -> None:
        super().__init__(why)
        self.later = later


async def call(url: str, content: bytes, key: str, reachable: Reachable) -> None:
    """Send a document once. `key`: the same for each try, so that the receiver notices repetitions. Raises NotTold."""
    headers = [("Content-Type", "application/json"), ("Idempotency-Key", key), ("User-Agent", "fofoca")]
    timeouts = dict.fromkeys(("connect", "read", "write", "pool"), TIMEOUT_S)
    try:
        async with httpcore.AsyncConnectionPool(
            ssl_context=await _trusted() if url.lower().startswith("https:") else None,
            network_backend=_backend(reachable),
        ) as pool:
            with trio.fail_after(2 * TIMEOUT_S):
                async with pool.stream(
                    "POST", url, headers=headers, content=content, extensions={"timeout": timeouts}
                ) as answer:
                    status = answer.status
    except trio.TooSlowError:
        raise NotTold(f"no response within {2 * TIMEOUT_S:g} s", later=True) from None
    except (OSError, httpcore.NetworkError, httpcore.TimeoutException, httpcore.ProtocolError) as error:
        raise NotTold(str(error) or type(error).__name__, later=True) from None
    if status >= 300:
        raise NotTold(f"the server responded with status {status}", later=status in LATER)


async def _trusted() -> ssl.SSLContext:
    """Read the authorities that this host trusts, once and in a thread: it would delay the agent."""
    return await trio.to_thread.run_sync(_read_trusted)


@cache
def _read_trusted() -> ssl.SSLContext:
    return trusting()


def _backend(reachable: Reachable) -> Any:
    class Judged(httpcore.AsyncNetworkBackend):
        """Connects to the address that was checked, even if the name has another one a moment later."""

        _real = httpcore.TrioBackend()

        async def connect_tcp(
            self,
            host: str,
            port: int,
            timeout: float | None = None,
            local_address: str | None = None,
            socket_options: Iterable[Any] | None = None,
        ) -> Any:
            resolved = await trio.socket.getaddrinfo(host, port, type=trio.socket.SOCK_STREAM)
            addresses = list(dict.fromkeys(str(each[4][0]) for each in resolved))
            for why in filter(None, map(reachable.why_not, addresses)):
                raise NotTold(why, later=False)
            return await self._real.connect_tcp(addresses[0], port, timeout, local_address, socket_options)

        async def sleep(self, seconds: float) -> None:
            await trio.sleep(seconds)

    return Judged()
