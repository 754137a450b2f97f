"""The timing of DNS failover, in virtual time. tests/end_to_end/test_dns_forwarding.py uses real sockets."""

from math import inf

import pytest
import trio

from node.network.dns import forwarder as dns_forwarder
from node.network.dns.forwarder import Forwarder

MUSL_TIMEOUT_S = 3.0


async def test_silent_servers_are_skipped_within_musls_timeout_and_used_again_after_recovery(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    delays = {"first": inf, "second": inf, "third": 0.01}
    forwarder = Forwarder()

    async def exchange(server: str, query: bytes) -> bytes:
        await trio.sleep(delays[server])
        return query + server.encode()

    async def responder(within_s: float) -> str | None:
        with trio.fail_after(within_s):
            response = await forwarder.forward([*delays], bytes(12), tcp=False)
        return response[12:].decode() if response else None

    monkeypatch.setattr(dns_forwarder, "_exchange_udp", exchange)
    assert await responder(MUSL_TIMEOUT_S) == "third"
    assert await responder(0.3) == "third"
    delays["first"] = 0.05
    assert await responder(0.3) == "first"
    delays["first"] = 0.9
    assert await responder(1.0) == "first"
    delays.update(first=inf, third=inf)
    assert await responder(6.0) is None
