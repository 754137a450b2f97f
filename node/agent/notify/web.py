"""Deliver a notification to a webhook as JSON. Only the status of the response is used.

Redirects are not followed. A receiver's name is resolved once, and the connection goes to an address that
`addresses.py` allows. This prevents DNS rebinding.
"""

import os
import ssl
from collections.abc import Collection
from dataclasses import dataclass
from functools import cache

import trio
lazy import httpx

from fofoca.transport.trust import client_tls_context
from node.agent.notify.addresses import AddressPolicy, parse_address
from node.agent.notify.errors import DeliveryError
from node.base.errors import first_message
from node.base.http import outbound
from node.host.addresses import Address
lazy from node.base.http import tunnel

ADDRESS_TIMEOUT_S_MIN = 2.0
"""The shortest time to connect. It always applies in the cluster, where a later connection could reach a new owner."""


@dataclass(frozen=True)
class Webhooks:
    """Calls webhooks under one node's settings (see `NotifySection`)."""

    policy: AddressPolicy
    use_proxy: bool = False
    proxy_hosts: Collection[str] = ()

    async def call(self, url: str, content: bytes, key: str, owner: str) -> None:
        """Make one attempt to POST `content` to `url` for the user `owner`. Raises DeliveryError on failure.

        `key` is an idempotency key that stays the same across retries, so that the receiver can detect duplicates.
        """
        headers = {"Content-Type": "application/json", "Idempotency-Key": key, "User-Agent": "fofoca"}
        try:
            with trio.fail_after(outbound.READ_TIMEOUT_S):
                response = await self._post(httpx.Request("POST", url, headers=headers, content=content), owner)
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

    async def _post(self, request: httpx.Request, owner: str) -> httpx.Response:
        """Send a request to the first address that accepts it. The response's body is not read."""
        url = request.url
        host = url.raw_host.decode()
        port = url.port if url.port is not None else 443 if url.scheme == "https" else 80
        context = await _tls_context()
        proxy = outbound.proxy_for(url.scheme, url.host, port, os.environ) if self.use_proxy else ""
        if proxy and host in self.proxy_hosts:
            return await _send(request, context, proxy)
        addresses = await self._resolve(host, port)
        timeout_s = max(outbound.CONNECT_TIMEOUT_S / len(addresses), ADDRESS_TIMEOUT_S_MIN)
        while True:
            address = addresses.pop(0)
            await self.policy.require_open(address, port, owner)
            # From a proxy, an address of the cluster can lead to another container than the one that was checked.
            is_inside = address in self.policy.cluster
            request.extensions = {
                "timeout": {"connect": ADDRESS_TIMEOUT_S_MIN if is_inside else timeout_s},
                "sni_hostname": host,
            }
            request.url = url.copy_with(host=str(address), port=port)
            try:
                if proxy and not is_inside:
                    return await _send_through_tunnel(request, context, proxy, host)
                return await _send(request, context)
            except httpx.ConnectError, httpx.ConnectTimeout, httpx.ProxyError:
                if not addresses:
                    raise

    async def _resolve(self, host: str, port: int) -> list[Address]:
        """Resolve a host name. Raises DeliveryError if any of its addresses is blocked, and OSError if it has none."""
        resolved = await trio.socket.getaddrinfo(host, port, type=trio.socket.SOCK_STREAM)
        addresses = list(dict.fromkeys(parse_address(str(socket_address[0])) for *_, socket_address in resolved))
        for address in addresses:
            if reason := self.policy.blocked_reason(address):
                raise DeliveryError(reason, retryable=False)
        return addresses


async def _send(request: httpx.Request, context: ssl.SSLContext, proxy: str = "") -> httpx.Response:
    async with outbound.open_client(context, proxy) as client:
        response = await client.send(request, stream=True)
        await response.aclose()
        return response


async def _send_through_tunnel(
    request: httpx.Request, context: ssl.SSLContext, proxy: str, host: str
) -> httpx.Response:
    try:
        return await tunnel.send(request, context, proxy)
    except httpx.ProxyError as error:
        advice = f"If it allows only names, an operator can add {host} to notify.proxy_hosts"
        raise httpx.ProxyError(f"{error}. {advice}") from None


async def _tls_context() -> ssl.SSLContext:
    """Return a TLS context with the host's CA certificates.

    They are loaded once, in a thread, to avoid blocking the agent.
    """
    return await trio.to_thread.run_sync(_load_tls_context)


@cache
def _load_tls_context() -> ssl.SSLContext:
    return client_tls_context()
