"""Deliver a notification to a webhook as JSON. Only the status of the response is used.

Redirects are not followed. The connection goes only to an address that `addresses.py` allows.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING, Any

import trio

from fofoca.transport.trust import client_tls_context
from node.agent.notify.addresses import AddressPolicy
from node.base.errors import NodeError
from node.base.lazy_module import lazy_module

if TYPE_CHECKING:
    import httpcore
else:
    httpcore = lazy_module("httpcore")

TIMEOUT_S = 10.0
RETRYABLE_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504})


class DeliveryError(NodeError):
    """A notification could not be delivered. `retryable` is true if another attempt may succeed."""

    def __init__(self, reason: str, *, retryable: bool) -> None:
        super().__init__(reason)
        self.retryable = retryable


async def call(url: str, content: bytes, key: str, policy: AddressPolicy) -> None:
    """Make one attempt to POST `content` to `url`. Raises DeliveryError on failure.

    `key` is an idempotency key that stays the same across retries, so that the receiver can detect duplicates.
    """
    headers = [("Content-Type", "application/json"), ("Idempotency-Key", key), ("User-Agent", "fofoca")]
    timeouts = dict.fromkeys(("connect", "read", "write", "pool"), TIMEOUT_S)
    try:
        async with httpcore.AsyncConnectionPool(
            ssl_context=await _tls_context() if url.lower().startswith("https:") else None,
            network_backend=_backend(policy),
        ) as pool:
            with trio.fail_after(2 * TIMEOUT_S):
                async with pool.stream(
                    "POST", url, headers=headers, content=content, extensions={"timeout": timeouts}
                ) as response:
                    status = response.status
    except trio.TooSlowError:
        raise DeliveryError(f"no response within {2 * TIMEOUT_S:g} s", retryable=True) from None
    except (OSError, httpcore.NetworkError, httpcore.TimeoutException, httpcore.ProtocolError) as error:
        raise DeliveryError(str(error) or type(error).__name__, retryable=True) from None
    if status >= 300:
        raise DeliveryError(f"the server responded with status {status}", retryable=status in RETRYABLE_STATUSES)


async def _tls_context() -> ssl.SSLContext:
    """Return a TLS context with the host's CA certificates.

    They are loaded once, in a thread, to avoid blocking the agent.
    """
    return await trio.to_thread.run_sync(_load_tls_context)


@cache
def _load_tls_context() -> ssl.SSLContext:
    return client_tls_context()


def _backend(policy: AddressPolicy) -> Any:
    class CheckedBackend(httpcore.AsyncNetworkBackend):
        """Resolves a hostname once and connects to the checked address, which prevents DNS rebinding."""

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
            addresses = list(dict.fromkeys(str(socket_address[0]) for *_, socket_address in resolved))
            for address in addresses:
                reason = policy.blocked_reason(address)
                if reason:
                    raise DeliveryError(reason, retryable=False)
            return await self._real.connect_tcp(addresses[0], port, timeout, local_address, socket_options)

        async def sleep(self, seconds: float) -> None:
            await trio.sleep(seconds)

    return CheckedBackend()
