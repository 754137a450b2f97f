"""Tests that an agent starts without importing the API's routes, and loads them on the first request."""

import subprocess
import sys
from dataclasses import replace
from typing import Any

import trio

from cluster import KeyRing
from node.agent.api_setup import application
from node.api.framework.forward import METHOD
from node.api.framework.forwarded_requests import ForwardedRequest
from node.peers.rpc import Peers, body_cipher
from node.security.tokens import Role

REQUEST_MODULES = {"starlette", "anyio", "asyncio", "node.api.app"}
OPTIONAL_MODULES = {
    "httpx._client",
    "httpcore._api",
    "prometheus_client",
    "yaml",
    "rich",
    "click",
    "http.client",
    "tarfile",
}


def test_agent_start_does_not_import_request_modules() -> None:
    show = "import sys; import node.agent.agent; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", show], capture_output=True, text=True, check=True)
    loaded = set(done.stdout.split())
    assert "node.api.framework.server" in loaded
    assert not (REQUEST_MODULES | OPTIONAL_MODULES) & loaded


async def test_first_forwarded_request_loads_routes(cluster: Any) -> None:
    peers = Peers("n1", body_cipher("n1", KeyRing(bytes(32))))
    application(replace(cluster["n1"].services, peers=peers), cluster["n1"].providers)
    request = ForwardedRequest("GET", "/v1/version", b"", "ana", Role.USER)
    responses = []

    async def call() -> None:
        responses.append(await peers.call("n1", METHOD, request, 60))

    async with trio.open_nursery() as nursery:  # concurrent requests build it once
        nursery.start_soon(call)
        nursery.start_soon(call)
    assert [response.status for response in responses] == [200, 200]
