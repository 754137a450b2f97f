"""Tests for the gateway's routing to sites, its trust in reverse proxies, its waiting for starts, and its own
responses.
"""

import json
import logging
import re
from collections import Counter

import msgspec
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from node.base.errors import Busy, ForgedToken, UnknownImage, UnknownSite
from node.gateway.proxy.load_balancer import WeightedRoundRobin
from node.gateway.proxy.trusted_proxies import client_of, plain_address
from node.gateway.sites.calls import error_from_response, error_response
from node.security.tokens import Principal, Role
from scheduler.model.site import SitePhase, SiteView
from tests.node.gateway.http_parts import (
    HOST,
    KEY,
    PATIENCE_S,
    MemorySites,
    RunningGateway,
    backend,
    run_gateway,
    scripted,
    until,
)

LOCAL = ("127.0.0.0/8",)
SITE_HEADERS = {"X-User": "shop", "X-Application": "demo;port=8080", "X-Backend": KEY, "X-Memory-Limit": "32"}
HTML = {"Accept": "text/html,application/xhtml+xml"}


def request(host: str = HOST, method: str = "GET", **headers: str) -> bytes:
    lines = [f"{method} / HTTP/1.1", f"Host: {host}"]
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return ("\r\n".join(lines) + "\r\n\r\n").encode()


async def fetch(gateway: RunningGateway, host: str = HOST, **headers: str) -> tuple[int, dict[str, str], bytes]:
    client = await gateway.connect()
    await client.send(request(host, **headers))
    response = await client.read_response()
    await client.stream.aclose()
    return response


def verify(token: str) -> Principal:
    if not token.startswith("fof1.good."):
        raise ForgedToken("forged")
    return Principal("edge", Role(token.removeprefix("fof1.good.")))


def slow_sites(nursery: trio.Nursery, clock: MockClock, start_s: float) -> MemorySites:
    """Return sites whose start takes `start_s` of virtual time."""
    gate = trio.Event()
    sites = MemorySites(start_gate=gate)
    clock.rate = 1.0

    async def finish_start() -> None:
        await until(lambda: sites.starts)
        clock.jump(start_s)
        await wait_all_tasks_blocked()
        gate.set()

    nursery.start_soon(finish_start)
    return sites


# --- Trust


async def test_reverse_proxy_headers_create_and_wake_site(nursery: trio.Nursery, mock_clock: MockClock) -> None:
    sites = slow_sites(nursery, mock_clock, 0.2)
    async with backend() as upstream, run_gateway(sites, front_ends=LOCAL) as gateway:
        sites.ports[KEY] = upstream.port
        status, headers, _ = await fetch(gateway, **SITE_HEADERS)
        assert (status, headers["x-fofoca-cold-start"]) == (200, "1")
        assert 150 <= int(headers["x-fofoca-start-ms"]) < 30_000
        status, headers, _ = await fetch(gateway, **SITE_HEADERS)
        assert status == 200
        assert not {"x-fofoca-cold-start", "x-fofoca-start-ms"} & set(headers)
        await until(lambda: (sites.starts[KEY], gateway.counts.cold, gateway.counts.requests) == (1, 1, 2))


async def test_hundred_concurrent_requests_cause_one_start() -> None:
    gate = trio.Event()
    sites = MemorySites(start_gate=gate)
    async with backend() as upstream, run_gateway(sites, front_ends=LOCAL) as gateway:
        sites.ports[KEY] = upstream.port
        statuses: list[int] = []

        async def one() -> None:
            statuses.append((await fetch(gateway, **SITE_HEADERS))[0])

        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(one)
            await until(lambda: gateway.counts.waiting == 100)
            gate.set()
        assert statuses == [200] * 100
        assert sites.starts[KEY] == 1


async def test_site_headers_from_untrusted_client_are_ignored_and_stripped() -> None:
    sites = MemorySites()
    async with backend() as upstream, run_gateway(sites, verify) as gateway:
        sites.add(port=upstream.port)
        sent_headers = {**SITE_HEADERS, "X-Backend": "b:u:shop:2", "X_User": "root", "X-Fofoca-Door": "answer",
            "X-Instance": "9",
                "X-Forwarded-For": "6.6.6.6", "X-Real-IP": "6.6.6.6", "X_Forwarded_For": "6.6.6.6",
                "X-Forwarded-Ssl": "on", "Forwarded": "for=6.6.6.6"}  # fmt: skip
        client = await gateway.connect()
        lines = "".join(f"{name}: {value}\r\n" for name, value in sent_headers.items())
        await client.send(f"GET / HTTP/1.1\r\nHost: {HOST}\r\n{lines}\r\n".encode())
        assert (await client.read_response())[0] == 200
        assert list(sites.views) == [KEY]
        assert b"root" not in upstream.raw
        assert b"6.6.6.6" not in upstream.raw
        seen = upstream.headers()
        assert set(seen) == {"host", "x-forwarded-for", "x-forwarded-proto", "x-forwarded-host", "forwarded", "via"}
        assert (seen["x-forwarded-for"], seen["forwarded"]) == ("127.0.0.1", f'for=127.0.0.1;host="{HOST}";proto=http')


async def test_forwarding_headers_from_reverse_proxy_are_trusted() -> None:
    sites = MemorySites()
    async with backend() as upstream, run_gateway(sites, front_ends=LOCAL) as gateway:
        sites.add(port=upstream.port)
        sent_headers = {"X_Forwarded_For": "9.9.9.9", "X_Forwarded_Proto": "https", "X_Forwarded_Host": "a.example",
                "Forwarded": "for=9.9.9.9", "Via": "1.1 edge", "X_Real_IP": "9.9.9.9"}  # fmt: skip
        assert (await fetch(gateway, **sent_headers))[0] == 200
        seen = upstream.headers()
        assert (seen["x-forwarded-for"], seen["x-forwarded-proto"]) == ("9.9.9.9, 127.0.0.1", "https")
        assert (seen["x-forwarded-host"], seen["via"]) == ("a.example", "1.1 edge, 1.1 fofoca")
        assert seen["forwarded"] == 'for=9.9.9.9;host="a.example";proto=https, for=127.0.0.1'
        assert seen["x-real-ip"] == "9.9.9.9"


@pytest.mark.parametrize("field", ["X_Fofoca_Token", "Authorization"])
async def test_gateway_token_authenticates_reverse_proxy_and_is_stripped(field: str) -> None:
    sites = MemorySites()
    async with backend() as upstream, run_gateway(sites, verify) as gateway:
        sites.ports[KEY] = upstream.port
        token = "fof1.good.door"
        sent_headers = {**SITE_HEADERS, field: token if field.startswith("X") else f"Bearer {token}"}
        assert (await fetch(gateway, **sent_headers))[0] == 200
        assert b"fof1" not in upstream.raw


async def test_other_tokens_do_not_authenticate_reverse_proxy() -> None:
    sites = MemorySites()
    async with backend() as upstream, run_gateway(sites, verify) as gateway:
        sites.add(port=upstream.port)
        assert (await fetch(gateway, X_Fofoca_Token="fof1.bad", **SITE_HEADERS))[0] == 401
        assert (await fetch(gateway, X_Fofoca_Token="fof1.good.user", **SITE_HEADERS))[0] == 403
        site_headers = {**SITE_HEADERS, "X-Backend": "b:u:shop:7"}
        # The Authorization header may be meant for the application, so it is forwarded and grants no trust.
        for value in ("Bearer fof1.good.user", "Bearer fof1.bad", "Basic eDp5"):
            assert (await fetch(gateway, Authorization=value, **site_headers))[0] == 200
            assert upstream.headers()["authorization"] == value
        assert list(sites.views) == [KEY]


async def test_invalid_site_header_is_named() -> None:
    async with run_gateway(MemorySites(), front_ends=LOCAL) as gateway:
        status, headers, body = await fetch(gateway, **{**SITE_HEADERS, "X-Memory-Limit": "lots"})
        problem = json.loads(body)
        assert (status, headers["content-type"]) == (400, "application/problem+json")
        assert (problem["type"], problem["field"]) == ("urn:fofoca:problem:invalid-value", "X-Memory-Limit")
        status, _, body = await fetch(gateway, **{**SITE_HEADERS, "X-Application": "nothing"})
        assert status == 404
        assert "fofoca app load" in json.loads(body)["detail"], "an operator is told where applications come from"
        assert "demo;port=8080" in json.loads(body)["detail"]
        status, _, body = await fetch(gateway, **{**SITE_HEADERS, "X-Application": "demo;port=99999"})
        assert (status, json.loads(body)["field"]) == (400, "X-Application")
        client = await gateway.connect()
        twice = "".join(f"{name}: {value}\r\n" for name, value in [*SITE_HEADERS.items(), ("x-user", "other")])
        await client.send(f"GET / HTTP/1.1\r\nHost: {HOST}\r\n{twice}\r\n".encode())
        assert (await client.read_response())[0] == 400


def test_client_addresses_are_normalized_and_ipv6_is_grouped_by_network() -> None:
    assert plain_address("::ffff:10.0.0.1") == "10.0.0.1"
    assert plain_address("fe80::1%eth0") == "fe80::1"
    assert client_of("10.0.0.1") == "10.0.0.1"
    assert client_of("2001:db8::1") == client_of("2001:db8::ffff:1") != client_of("2001:db8:0:1::1")


# --- Site selection


async def test_unknown_host_returns_404_with_hint() -> None:
    async with run_gateway(MemorySites(), front_ends=LOCAL) as gateway:
        for host in ("nobody.example", "[::1]:80", "1.2.3.4", "a_b"):
            status, headers, body = await fetch(gateway, host)
            assert (status, headers["content-type"]) == (404, "application/problem+json")
            assert "X-Backend" in json.loads(body)["detail"]
        assert b"X-Backend" not in (await fetch(gateway, "nobody.example", **HTML))[2]


async def test_host_matching_ignores_port_and_case() -> None:
    sites = MemorySites()
    async with backend() as upstream, run_gateway(sites) as gateway:
        sites.add(port=upstream.port)
        assert (await fetch(gateway, "SHOP.Example.:8080"))[0] == 200


async def test_wildcard_host_matches_exactly_one_label() -> None:
    sites = MemorySites()
    async with backend() as upstream, run_gateway(sites) as gateway:
        sites.add(port=upstream.port)
        sites.views[KEY] = msgspec.structs.replace(sites.views[KEY], hosts=("*.shop.example",))
        statuses = [(await fetch(gateway, host))[0] for host in ("a.shop.example", "shop.example", "a.b.shop.example")]
        assert statuses == [200, 404, 404]


def view(key: str, phase: str = "awake", **more: object) -> SiteView:
    return SiteView(key, "shop", SitePhase(phase), "n1", **more)  # type: ignore[arg-type]


def test_instances_are_chosen_by_weighted_round_robin() -> None:
    views = [view("a", weight=5), view("b", weight=1), view("c", weight=1)]
    chooser = WeightedRoundRobin()
    turns = "".join(chooser.choose(HOST, views).key for _ in range(14))
    assert turns == "aabacaa" * 2
    assert Counter(chooser.choose("other", views[1:]).key for _ in range(10)) == {"b": 5, "c": 5}


def test_sleeping_instance_shares_state_only_if_none_is_awake() -> None:
    chooser = WeightedRoundRobin()
    views = [view("a", "asleep"), view("b"), view("c", "frozen")]
    assert {chooser.choose(HOST, views).key for _ in range(5)} == {"b"}
    assert chooser.choose(HOST, [views[0], views[2]]).key == "c"
    assert chooser.choose(HOST, [view("a", "broken"), view("b", "asleep"), view("c", "leaving")]).key == "b"
    used_less = [view("a", "asleep", idle_for_s=5.0), view("b", "asleep", idle_for_s=50.0)]
    assert chooser.choose(HOST, used_less).key == "b"


async def test_x_instance_header_selects_instance() -> None:
    sites = MemorySites()
    async with backend() as one, backend() as two, run_gateway(sites, front_ends=LOCAL) as gateway:
        sites.add("b:u:shop:1", port=one.port)
        sites.add("b:u:shop:2", port=two.port)
        for _ in range(3):
            assert (await fetch(gateway, X_Instance="2"))[0] == 200
        assert (len(one.requests), len(two.requests)) == (0, 3)
        assert (await fetch(gateway, X_Instance="3"))[0] == 404
        for _ in range(4):
            assert (await fetch(gateway))[0] == 200
        assert (len(one.requests), len(two.requests)) == (2, 5)


# --- Returning the backend's address instead of forwarding


async def test_gateway_in_lookup_mode_returns_backend_address_instead_of_proxying() -> None:
    sites = MemorySites()
    async with run_gateway(sites, front_ends=LOCAL, mode="answer") as gateway:
        sites.ports[KEY] = 8080
        status, headers, body = await fetch(gateway, **SITE_HEADERS)
        assert (status, headers["x-backend-address"], headers["x-fofoca-cold-start"]) == (200, "127.0.0.1:8080", "1")
        reported = json.loads(body)
        assert (reported["site"], reported["address"], reported["port"], reported["cold_start"]) == (
            KEY,
            "127.0.0.1",
            8080,
            True,
        )
        await until(lambda: (sites.used, sites.open[KEY], gateway.counts.answered) == (1, 0, 1))
        status, _, body = await fetch(gateway, X_Fofoca_Door="sideways", **SITE_HEADERS)
        assert (status, "answer or forward" in json.loads(body)["detail"]) == (400, True)


async def test_only_reverse_proxy_can_select_mode_or_get_backend_address() -> None:
    sites = MemorySites()
    async with backend() as upstream:
        sites.add(port=upstream.port)
        async with run_gateway(sites, front_ends=LOCAL, mode="answer") as gateway:
            assert "x-backend-address" not in (await fetch(gateway, X_Fofoca_Door="forward"))[1]
        async with run_gateway(sites, front_ends=LOCAL) as gateway:
            assert "x-backend-address" in (await fetch(gateway, X_Fofoca_Door="Answer"))[1]
        async with run_gateway(sites, mode="answer") as gateway:
            assert "x-backend-address" not in (await fetch(gateway, X_Fofoca_Door="answer"))[1]
        assert len(upstream.requests) == 2


async def test_container_cannot_spoof_gateway_headers() -> None:
    async def forging(stream: trio.SocketStream) -> None:
        await stream.receive_some(65_536)
        await stream.send_all(
            b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Backend-Address: 10.0.0.1:22\r\nX-Fofoca-Cold-Start: 1\r\n"
            b"Connection: X-Own\r\nX-Own: 1\r\nKeep-Alive: timeout=5\r\n\r\n"
        )

    sites = MemorySites()
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, forging, 0)
        sites.add(port=listeners[0].socket.getsockname()[1])
        async with run_gateway(sites, front_ends=LOCAL) as gateway:
            _, headers, _ = await fetch(gateway)
            assert set(headers) == {"content-length", "via", "connection"}
        nursery.cancel_scope.cancel()


# --- Waiting


async def test_hold_timeout_returns_503_with_retry_after() -> None:
    sites = MemorySites(start_gate=trio.Event())
    sites.add(phase="asleep")
    async with run_gateway(sites, hold_s=0.1, front_ends=LOCAL) as gateway:
        status, headers, body = await fetch(gateway)
        assert (status, headers["retry-after"], headers["content-type"]) == (503, "2", "application/problem+json")
        problem = json.loads(body)
        assert (problem["type"], problem["title"]) == ("urn:fofoca:problem:starting", "Service Unavailable")
        assert KEY in problem["detail"]
        await until(lambda: gateway.counts.refused["starting"] == 1)


async def test_browser_gets_self_refreshing_page() -> None:
    sites = MemorySites(start_gate=trio.Event())
    sites.add(phase="asleep", reason="<b>no & room</b>")
    async with run_gateway(sites, hold_s=0.0, front_ends=LOCAL) as gateway:
        status, headers, body = await fetch(gateway, **HTML)
        assert (status, headers["content-type"], headers["retry-after"]) == (503, "text/html; charset=utf-8", "2")
        assert b'http-equiv="refresh" content="2"' in body
        assert b"&lt;b&gt;no &amp; room" in body
        assert b"http://" not in body
        assert b"https://" not in body
        assert headers["cache-control"] == "no-store"
        client = await gateway.connect()
        await client.send(request(method="POST", Content_Length="0", **HTML))
        assert b"refresh" not in (await client.read_response())[2], "asking again would lose what the form sent"


@pytest.mark.parametrize("front_ends", [(), LOCAL])
async def test_public_errors_leak_no_addresses_settings_or_output(
    front_ends: tuple[str, ...],
) -> None:
    sites = MemorySites()
    sites.add("b:u:shop:1", "broken.example", phase="broken", reason="secret: exited with 1", retry_s=5.0)
    async with scripted(lambda stream: stream.aclose()) as port, run_gateway(sites, front_ends=front_ends) as gateway:
        sites.add("b:u:shop:2", "dying.example", port)
        for host, expected in (("broken.example", 503), ("dying.example", 502), ("nobody.example", 404)):
            for accept, kind in (("text/html", "text/html; charset=utf-8"), ("*/*", "application/problem+json")):
                status, headers, body = await fetch(gateway, host, Accept=accept, X_Forwarded_For="192.0.2.1")
                assert (status, headers["content-type"]) == (expected, kind)
                assert not re.search(rb"secret|127\.0|b:u:|door\.|X-Backend", body), body


async def test_immediate_thaw_counts_as_cold_start() -> None:
    sites = MemorySites()

    async def at_once(key: str, wait_s: float) -> SiteView:
        sites.add(port=upstream.port)
        return sites.views[key]

    sites.wake = at_once  # type: ignore[method-assign]
    async with backend() as upstream, run_gateway(sites) as gateway:
        sites.add(phase="frozen")
        status, headers, _ = await fetch(gateway)
        assert (status, headers["x-fofoca-cold-start"]) == (200, "1")
        assert "x-fofoca-cold-start" not in (await fetch(gateway))[1]


async def test_browsers_have_shorter_hold_time(mock_clock: MockClock) -> None:
    mock_clock.rate = 1.0
    gate = trio.Event()
    sites = MemorySites(start_gate=gate)
    async with backend() as upstream, run_gateway(sites, browser_hold_s=0.05, hold_s=60.0) as gateway:
        sites.add(port=upstream.port, phase="asleep")
        status, headers, _ = await fetch(gateway, **HTML)
        assert (status, headers["content-type"]) == (503, "text/html; charset=utf-8")
        sites.wake_calls.clear()
        client = await gateway.connect()
        await client.send(request())
        await until(lambda: sites.wake_calls)
        mock_clock.jump(0.2)
        await wait_all_tasks_blocked()
        gate.set()
        status, headers, _ = await client.read_response()
        assert (status, headers["x-fofoca-cold-start"]) == (200, "1")


async def test_missing_image_returns_503_naming_image() -> None:
    refused = error_from_response(error_response(UnknownImage("tomcat8")))  # as received from the controller's node
    async with run_gateway(MemorySites(failing=refused), front_ends=LOCAL) as gateway:
        status, headers, body = await fetch(gateway, **SITE_HEADERS)
        assert (status, headers["retry-after"]) == (503, "30")
        assert json.loads(body)["type"] == "urn:fofoca:problem:no-image"
        assert "tomcat8" in json.loads(body)["detail"]


async def test_cold_start_sends_one_wake_call() -> None:
    sites = MemorySites()
    async with backend() as upstream, run_gateway(sites, front_ends=LOCAL) as gateway:
        sites.ports[KEY] = upstream.port
        status, headers, _ = await fetch(gateway, **SITE_HEADERS)
        assert (status, headers["x-fofoca-cold-start"], sites.wake_calls) == (200, "1", [KEY])


async def test_awake_site_is_no_cold_start_for_gateway_without_cache_entry() -> None:
    sites = MemorySites()
    sites.cached_phase = lambda key: None  # type: ignore[method-assign]
    async with backend() as upstream, run_gateway(sites, front_ends=LOCAL) as gateway:
        sites.add(port=upstream.port, awake_for_s=60.0)
        status, headers, _ = await fetch(gateway, **SITE_HEADERS)
        assert (status, "x-fofoca-cold-start" in headers) == (200, False)


async def test_request_is_not_held_for_unschedulable_site() -> None:
    sites = MemorySites(start_gate=trio.Event())
    sites.add(phase="starting", hopeless=True, reason="memory is short on 3 of 3 nodes")
    sites.starting[KEY] = trio.Event()
    async with run_gateway(sites, hold_s=60.0, front_ends=LOCAL) as gateway:
        with trio.fail_after(PATIENCE_S):
            status, headers, body = await fetch(gateway)
        assert (status, headers["retry-after"], json.loads(body)["type"]) == (503, "30", "urn:fofoca:problem:no-room")
        assert "memory is short on 3 of 3 nodes" in json.loads(body)["detail"]


async def test_request_is_not_held_for_crash_looping_site() -> None:
    sites = MemorySites(start_gate=trio.Event())
    sites.add(phase="starting", failing=True, reason="its container ended 2 times, last with: exit code 3")
    sites.starting[KEY] = trio.Event()
    async with run_gateway(sites, hold_s=60.0, front_ends=LOCAL) as gateway:
        with trio.fail_after(PATIENCE_S):
            status, headers, body = await fetch(gateway)
        assert (status, headers["retry-after"], json.loads(body)["type"]) == (503, "2", "urn:fofoca:problem:failing")
        assert "last with: exit code 3" in json.loads(body)["detail"]
        with trio.fail_after(PATIENCE_S):
            status, headers, body = await fetch(gateway, **HTML)
        assert (status, headers["content-type"]) == (503, "text/html; charset=utf-8")
        assert b"last with: exit code 3" in body


async def test_broken_site_returns_reason_and_retry_time() -> None:
    sites = MemorySites()
    sites.add(phase="broken", reason="exited with 1", retry_s=41.5)
    async with run_gateway(sites, front_ends=LOCAL) as gateway:
        status, headers, body = await fetch(gateway)
        assert (status, headers["retry-after"]) == (503, "42")
        assert "exited with 1" in json.loads(body)["detail"]
        assert b"exited with 1" in (await fetch(gateway, **HTML))[2]


async def test_connection_failure_is_reported_to_controller() -> None:
    sites = MemorySites()
    sites.add(port=1)
    async with run_gateway(sites, connect_timeout_s=0.2, front_ends=LOCAL) as gateway:
        status, headers, body = await fetch(gateway)
        assert (status, headers["retry-after"]) == (503, "7")
        assert len(sites.unready_reasons) == 1
        assert "127.0.0.1:1 does not accept connections" in json.loads(body)["detail"]


async def test_moved_site_is_found_at_new_address() -> None:
    sites = MemorySites()
    sites.add(port=1)
    async with backend() as upstream, run_gateway(sites, connect_timeout_s=20.0) as gateway:
        client = await gateway.connect()
        await client.send(request())
        await until(lambda: len(sites.wake_calls) > 0)
        sites.add(port=upstream.port)
        assert (await client.read_response())[0] == 200
        assert sites.unready_reasons == []


async def test_request_waits_when_controller_restarts_unready_site(
    nursery: trio.Nursery, mock_clock: MockClock
) -> None:
    sites = slow_sites(nursery, mock_clock, 0.6)
    sites.add(port=1)

    async def lost(key: str, controller: str, reason: str) -> SiteView:
        sites.unready_reasons.append(reason)
        sites.add(port=upstream.port, phase="asleep")
        return await sites.wake(key, 0.0)

    sites.report_unready = lost  # type: ignore[method-assign]
    async with backend() as upstream, run_gateway(sites, connect_timeout_s=0.1) as gateway:
        assert (await fetch(gateway))[0] == 200
        assert len(sites.unready_reasons) == 1


async def test_request_waits_for_site_that_was_just_lost(nursery: trio.Nursery, mock_clock: MockClock) -> None:
    sites = slow_sites(nursery, mock_clock, 0.6)
    sites.add(port=1)
    async with backend() as upstream, run_gateway(sites, connect_timeout_s=0.3) as gateway:
        client = await gateway.connect()
        await client.send(request())
        await until(lambda: len(sites.wake_calls) > 0)
        sites.add(port=upstream.port, phase="asleep")
        assert (await client.read_response())[0] == 200
        assert sites.unready_reasons == []


async def test_silent_backend_triggers_wake_in_case_it_is_frozen() -> None:
    may_respond = trio.Event()

    async def thawed(stream: trio.SocketStream) -> None:
        await stream.receive_some(65_536)
        await may_respond.wait()
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    sites = MemorySites()
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, thawed, 0)
        sites.add(port=listeners[0].socket.getsockname()[1])
        async with run_gateway(sites) as gateway:
            client = await gateway.connect()
            await client.send(request())
            await until(lambda: sites.wake_calls == [KEY])
            may_respond.set()
            assert (await client.read_response())[0] == 200
        nursery.cancel_scope.cancel()


async def test_unresponsive_application_returns_504() -> None:
    async def silent(stream: trio.SocketStream) -> None:
        while await stream.receive_some(65_536):
            pass

    sites = MemorySites()
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, silent, 0)
        sites.add(port=listeners[0].socket.getsockname()[1])
        async with run_gateway(sites, answer_timeout_s=1.2) as gateway:
            assert (await fetch(gateway))[0] == 504
        nursery.cancel_scope.cancel()


async def test_waiting_requests_are_limited_in_total_and_per_site() -> None:
    sites = MemorySites(start_gate=trio.Event())
    for number in (1, 2, 3):
        sites.add(f"b:u:shop:{number}", f"h{number}.example", phase="asleep")
    async with run_gateway(sites, waiting_max=3, site_waiting_max=2, front_ends=LOCAL) as gateway:
        clients = [await gateway.connect() for _ in range(3)]
        for client, host in zip(clients, ("h1.example", "h1.example", "h2.example"), strict=True):
            await client.send(request(host))
        await until(lambda: gateway.counts.waiting == 3)
        status, headers, body = await fetch(gateway, "h1.example")
        assert (status, headers["retry-after"]) == (503, "2")
        assert "gateway.waiting_max" in json.loads(body)["detail"]
        # A client that disconnects frees its slot.
        await clients[2].stream.aclose()
        await until(lambda: gateway.counts.waiting == 2)
        assert "gateway.site_waiting_max" in json.loads((await fetch(gateway, "h1.example"))[2])["detail"]
        assert gateway.counts.gone == 1


async def test_concurrent_requests_per_site_are_limited() -> None:
    async def silent(stream: trio.SocketStream) -> None:
        await stream.receive_some(65_536)
        await trio.sleep_forever()

    sites = MemorySites()
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, silent, 0)
        sites.add(port=listeners[0].socket.getsockname()[1])
        async with run_gateway(sites, site_requests_max=1, front_ends=LOCAL) as gateway:
            client = await gateway.connect()
            await client.send(request())
            await until(lambda: sites.open[KEY] == 1)
            assert "gateway.site_requests_max" in json.loads((await fetch(gateway))[2])["detail"]
        nursery.cancel_scope.cancel()


async def test_controller_refusal_is_passed_on() -> None:
    sites = MemorySites(failing=Busy("shop has 100 sites up here"))
    async with run_gateway(sites, front_ends=LOCAL) as gateway:
        status, headers, body = await fetch(gateway, **SITE_HEADERS)
        assert (status, headers["retry-after"]) == (503, "2")
        assert "100 sites" in json.loads(body)["detail"]


# --- Logs and metrics


async def test_access_log_has_one_line_per_request_if_enabled(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "fofoca.door")
    sites = MemorySites()
    async with backend() as upstream:
        sites.add(port=upstream.port)
        async with run_gateway(sites) as gateway:
            await fetch(gateway)
        assert not [record for record in caplog.records if "client" in record.fofoca_fields]  # type: ignore[attr-defined]
        async with run_gateway(sites, access_log=True) as gateway:
            client = await gateway.connect()
            await client.send(f"GET /{'a' * 5000} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
            await client.read_response()
            await fetch(gateway, "nobody.example")
            await until(lambda: gateway.counts.requests == 2)
    reported = [record.fofoca_fields for record in caplog.records]  # type: ignore[attr-defined]
    first, second = (entry for entry in reported if "client" in entry)
    assert (first["method"], first["status"], first["site"], first["client"]) == ("GET", 200, KEY, "127.0.0.1")
    assert len(first["target"]) == 200
    assert first["sent"] > 100
    assert (second["status"], second["refused"]) == (404, "unknown-host")


async def test_counters_are_exported_by_name() -> None:
    async with run_gateway(MemorySites()) as gateway:
        await fetch(gateway)
        await until(lambda: gateway.counts.requests == 1)
        counted = gateway.counts.as_dict()
        assert (counted["requests"], counted["refused_unknown_host"], counted["cold"]) == (1, 1, 0)


async def test_site_lost_with_controller_returns_503_until_recreated_by_headers() -> None:
    sites = MemorySites()
    sites.add(port=1)
    async with backend() as upstream, run_gateway(sites, front_ends=LOCAL, connect_timeout_s=0.1) as gateway:

        async def unknown(*_: object) -> SiteView:
            raise UnknownSite("no site")

        async def want(*_: object) -> SiteView:
            sites.wake_calls.append(KEY)
            if len(sites.wake_calls) > 1:
                sites.add(port=upstream.port)
            return sites.views[KEY]

        sites.report_unready = sites.wake = unknown  # type: ignore[method-assign]
        sites.ensure_awake = want  # type: ignore[method-assign]
        client = await gateway.connect()
        await client.send(request())
        assert (await client.read_response())[0] == 503
        await client.send(request(**SITE_HEADERS))
        assert (await client.read_response())[0] == 200
