"""The transport of `AsyncClient`. It uses httpx, and raises the same errors as the blocking transport."""

import ssl
from collections.abc import Mapping
from typing import Any

import anyio.to_thread
import httpx

from fofoca.errors import AgentUnreachable, NoAgent
from fofoca.transport.agents import CONNECT_TIMEOUT_S, JSON, AgentAddress, Agents, ApiResponse, problem_of
from fofoca.transport.json_body import encode_body

LIMITS = httpx.Limits(max_connections=None, keepalive_expiry=2.0)
"""Each wait occupies a connection, so a limit would block other requests."""


class AsyncAgents:
    """One connection pool for each address. The credentials come from `agents`."""

    def __init__(self, agents: Agents) -> None:
        self._agents = agents
        self._pools: dict[AgentAddress, httpx.AsyncClient] = {}
        self._replaced_pools: list[httpx.AsyncClient] = []
        """The pools whose agents have changed their authority. They may still have requests in progress."""

    async def request(
        self,
        address: AgentAddress,
        method: str,
        target: str,
        body: Any,
        headers: Mapping[str, str] | None,
        timeout_s: float,
    ) -> ApiResponse:
        """Send a request once. Raises AgentUnreachable or ApiProblem."""
        content = None
        fields = dict(headers or {}) | self._agents.authorization
        if body is not None:
            content = encode_body(body)
            fields = JSON | fields
        timeout = httpx.Timeout(timeout_s, connect=CONNECT_TIMEOUT_S)
        try:
            response = await self._send(address, method, target, content=content, headers=fields, timeout=timeout)
        except (httpx.ConnectError, httpx.ConnectTimeout) as error:
            raise NoAgent(address.label, str(error) or "the connection timed out") from error
        except httpx.RequestError as error:
            reason = str(error) or type(error).__name__
            raise AgentUnreachable(address.label, f"the connection was lost ({reason})", method) from error
        if response.status_code >= 400:
            raise problem_of(response.status_code, response.content)
        return ApiResponse(response.status_code, dict(response.headers), response.content)

    async def _send(self, address: AgentAddress, method: str, target: str, **options: Any) -> httpx.Response:
        """Send a request. If a key rotation has changed the agent's authority, verify the agent again first."""
        pool = await self._pool(address)
        try:
            return await pool.request(method, target, **options)
        except httpx.ConnectError as error:
            if not _is_untrusted(error):
                raise
        if self._pools.get(address) is pool:
            self._replaced_pools.append(self._pools.pop(address))
        pool = await self._pool(address)
        return await pool.request(method, target, **options)

    async def _pool(self, address: AgentAddress) -> httpx.AsyncClient:
        if address not in self._pools:
            host, context = "agent", None
            if address.host:
                host, context = await anyio.to_thread.run_sync(self._agents.probe, address, abandon_on_cancel=True)
            # Without TLS, `verify=False` only avoids loading the CA certificates.
            verify = context or False
            transport = httpx.AsyncHTTPTransport(verify=verify, uds=address.socket_path or None, limits=LIMITS)
            scheme = "https" if context else "http"
            url = httpx.URL(scheme=scheme, host=host, port=address.port or None)
            self._pools.setdefault(address, httpx.AsyncClient(transport=transport, base_url=url, trust_env=False))
        return self._pools[address]

    async def aclose(self) -> None:
        while self._pools:
            _, pool = self._pools.popitem()
            await pool.aclose()
        while self._replaced_pools:
            await self._replaced_pools.pop().aclose()


def _is_untrusted(error: BaseException | None) -> bool:
    """Return whether a failed verification of a certificate has caused an error."""
    while error is not None and not isinstance(error, ssl.SSLCertVerificationError):
        error = error.__cause__ or error.__context__
    return error is not None
