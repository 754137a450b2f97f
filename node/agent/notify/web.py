"""Deliver a notification to a webhook as JSON. Only the status of the response is used.

Redirects are not followed. A receiver is called only if `addresses.py` allows all of its addresses.
"""

from __future__ import annotations

import os
import ssl
from functools import cache
from typing import TYPE_CHECKING

import trio

from fofoca.transport.trust import client_tls_context
from node.agent.notify.addresses import AddressPolicy
from node.base.errors import NodeError, first_message
from node.base.http import outbound
from node.base.lazy_module import lazy_module

if TYPE_CHECKING:
    import httpx
else:
    httpx = lazy_module("httpx")

ADDRESS_TIMEOUT_S_MIN = 2.0


class DeliveryError(NodeError):
    """A notification could not be delivered. If `retryable`, an attempt after at least `delay_s` may succeed."""

    def __init__(self, reason: str, *, retryable: bool, delay_s: float = 0.0) -> None:
        super().__init__(reason)
        self.retryable = retryable
        self.delay_s = delay_s


async def call(url: str, content: bytes, key: str, policy: AddressPolicy, *, use_proxy: bool = False) -> None:
    """Make one attempt to POST `content` to `url`. Raises DeliveryError on failure.

    `key` is an idempotency key that stays the same across retries, so that the receiver can detect duplicates.
    """
    headers = {"Content-Type": "application/json", "Idempotency-Key": key, "User-Agent": "fofoca"}
    try:
        with trio.fail_after(outbound.READ_TIMEOUT_S):
            response = await _post(httpx.Request("POST", url, headers=headers, content=content), policy, use_proxy)
    except trio.TooSlowError:
        raise DeliveryError(f"no response within {outbound.READ_TIMEOUT_S:g} s", retryable=True) from None
    except (OSError, httpx.HTTPError) as error:
        raise DeliveryError(first_message(error), retryable=True) from None
    except (outbound.InvalidProxy, httpx.InvalidURL) as error:
        raise DeliveryError(str(error), retryable=False) from None
    if not response.is_success:
        delay_s = outbound.requested_delay_s(response)
        reason = f"the server responded with status {response.status_code}"
        raise DeliveryError(reason, retryable=delay_s is not None, delay_s=delay_s or 0.0)


async def _post(request: httpx.Request, policy: AddressPolicy, use_proxy: bool) -> httpx.Response:
    """Send a request through the proxy, or to the first address that accepts it. The response's body is not read.

    Without a proxy, the checked address replaces the name in the URL, which prevents DNS rebinding. A proxy needs the
    name, because it filters by name and derives the Host header from the URL (RFC 9112, section 3.2.2).
    """
    url = request.url
    host = url.raw_host.decode()
    addresses = await _allowed_addresses(host, url.port or 0, policy)
    proxy = outbound.proxy_for(url.scheme, url.host, url.port, os.environ) if use_proxy else ""
    targets = [url] if proxy else [url.copy_with(host=address) for address in addresses]
    connect_timeout_s = max(outbound.CONNECT_TIMEOUT_S / len(targets), ADDRESS_TIMEOUT_S_MIN)
    request.extensions = {"timeout": {"connect": connect_timeout_s}}
    if not proxy:  # httpcore would also expect this name in the certificate of an HTTPS proxy.
        request.extensions["sni_hostname"] = host
    async with outbound.open_client(await _tls_context(), proxy) as client:
        while True:
            request.url = targets.pop(0)
            try:
                response = await client.send(request, stream=True)
            except (httpx.ConnectError, httpx.ConnectTimeout):
                if not targets:
                    raise
            else:
                await response.aclose()
                return response


async def _allowed_addresses(host: str, port: int, policy: AddressPolicy) -> list[str]:
    """Resolve a host name. Raises DeliveryError if any of its addresses is blocked, and OSError if it has none."""
    resolved = await trio.socket.getaddrinfo(host, port, type=trio.socket.SOCK_STREAM)
    addresses = list(dict.fromkeys(str(socket_address[0]) for *_, socket_address in resolved))
    for address in addresses:
        reason = policy.blocked_reason(address)
        if reason:
            raise DeliveryError(reason, retryable=False)
    return addresses


async def _tls_context() -> ssl.SSLContext:
    """Return a TLS context with the host's CA certificates.

    They are loaded once, in a thread, to avoid blocking the agent.
    """
    return await trio.to_thread.run_sync(_load_tls_context)


@cache
def _load_tls_context() -> ssl.SSLContext:
    return client_tls_context()
