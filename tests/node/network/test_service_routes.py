"""Tests that the published ports and DNS names of a service reach its ready instances from any node."""

import shutil
import struct
import subprocess
from ipaddress import ip_address, ip_network
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from node.network import known_cluster
from node.network.bridges import PoolExhausted
from node.network.dns import service_names
from node.network.dns.messages import SRV, A, SrvTarget
from node.network.dns.names import Requester, parse_service
from node.network.dns.server import Resolver
from node.network.dns.service_names import ServiceNames
from node.network.pools import AddressRange, PortPool
from node.network.rules import EARLY_REFUSAL, SYN_TIMEOUTS, RuleContext, all_rules, probe, services_changed
from node.network.services.loopback_ports import LoopbackPorts
from node.network.services.service_addresses import (
    POOL,
    POOL6,
    AddressRoute,
    ServiceAddresses,
    address_route,
)
from node.network.services.service_ports import ServiceRoute, routes_of
from scheduler.model.service import Instance, InstanceState, ServedPort
from scheduler.model.task import AllocationId


def instance(job: int, node: int, *, created: int = 1, port: int = 8088, open_: bool = False) -> Instance:
    addresses = (f"10.77.{node}.{job}", f"fd77::{node}:{job}")
    ports = tuple(ServedPort("tcp", port, address, 8080, 8080) for address in addresses)
    return Instance(AllocationId(job, 0, 1), "n1", created, 1, InstanceState.READY, addresses, ports, open_)


PORT_ELSEWHERE = ServedPort("tcp", 8088, "10.0.0.2", 20001, 8080)
ONE = instance(2, 1)
TWO = instance(3, 2)
SERVED = {"ana/web": [("n1", ONE), ("n2", TWO)]}


def test_service_port_prefers_local_instances_and_falls_back_to_remote_ones():
    (local,), (other,) = (routes_of(SERVED, node).values() for node in ("n1", "n3"))
    assert (local.four, local.six, local.remote) == ((("10.77.1.2", 8080),), (("fd77::1:2", 8080),), ())
    assert other.four == (("10.77.1.2", 8080), ("10.77.2.3", 8080))
    assert set(other.remote) == {*other.four, *other.six}


def test_local_port_routes_only_to_local_instances():
    port = ServedPort("tcp", 8088, "10.77.1.2", 8080, 8080, local=True)
    served = {"ana/web": [("n1", replace(ONE, ports=(port,)))]}
    assert routes_of(served, "n1")["tcp", 8088].four == (("10.77.1.2", 8080),)
    assert routes_of(served, "n2") == {}


def test_unrouted_network_uses_published_ports_for_remote_instances_only():
    ports = (ServedPort("tcp", 80, "10.0.0.2", 20001, 8080),)
    hidden = Instance(AllocationId(1, 0, 1), "n1", 1, 1, InstanceState.READY, ("10.88.0.5",), ports)
    assert routes_of({"a/b": [("n2", hidden)]}, "n1")["tcp", 80].four == (("10.0.0.2", 20001),)
    assert routes_of({"a/b": [("n2", hidden)]}, "n2")["tcp", 80].four == (("10.88.0.5", 8080),)


def test_older_service_wins_port_conflict_on_every_node():
    late = {"a/late": [("n1", instance(4, 1, created=9))]}
    assert routes_of({**late, **SERVED}, "n1") == routes_of({**SERVED, **late}, "n1") == routes_of(SERVED, "n1")


@pytest.mark.root
@pytest.mark.skipif(shutil.which("nft") is None, reason="needs nft")
@pytest.mark.parametrize(("address", "pool"), [("240.1.2.3", POOL), ("fdf0:f0ca::3", POOL6)])
def test_kernel_accepts_every_rule_change(tmp_path: Path, address: str, pool: str):
    pools = (AddressRange.parse("10.77.1.0/24", "fd77::/64"),)
    context = RuleContext(
        "t", ("br0",), pools, range(1024, 2048), has_syn_timeout=True, has_early_reject=True, services=pool
    )
    steps = [
        (routes_of(served, "n3"), {address: address_route(address, served["ana/web"], "n1", routed=routed)})
        for served, routed in (
            (SERVED, True),
            ({"ana/web": [("n2", TWO)]}, False),
            ({"ana/web": []}, True),
            (SERVED, True),
        )
    ]
    texts = [
        *(probe("t", part) for part in (SYN_TIMEOUTS, EARLY_REFUSAL)),
        all_rules(context, (), (), *steps[0]),
        *(services_changed(context, before, after) for before, after in pairwise([*steps, ({}, {}), steps[0]])),
    ]
    script = "set -e\n" + "\n".join(f"nft -f {tmp_path}/{number}" for number in range(len(texts)))
    for number, text in enumerate(texts):
        (tmp_path / str(number)).write_text(text)
    done = subprocess.run(
        ["unshare", "-n", "sh", "-c", f"{script}\nnft list ruleset"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "0 : 10.77.1.2 . 8080, 1 : 10.77.2.3 . 8080" in done.stdout
    assert ("0 : fd77::1:2, 1 : fd77::2:3" if ":" in pool else "0 : 10.77.1.2, 1 : 10.77.2.3") in done.stdout


def test_routes_survive_agent_restart(tmp_path: Path):
    assert known_cluster.read(tmp_path)[1:] == ({}, {})
    routes = {("tcp", 80): ServiceRoute((("10.0.0.1", 80),))}
    addresses = {"240.1.2.3": AddressRoute(("10.0.0.1",), ((("tcp", 80), (("10.0.0.2", 20001),)),))}
    known_cluster.write_services(tmp_path, routes, addresses)
    assert known_cluster.read(tmp_path)[1:] == (routes, addresses)


HEADER = struct.Struct("!HHHHHH")
ADDRESSES = ServiceAddresses(ip_network(POOL))


@pytest.fixture(autouse=True)
def _routes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give this host IPv4 routes, but no IPv6 routes, to other nodes' containers."""
    monkeypatch.setattr(service_names, "has_route_to", lambda address: ":" not in address)


def names(*, open_: bool = False, port: int = 8088) -> ServiceNames:
    instances = [("n1", instance(2, 1, open_=open_, port=port)), ("n2", instance(3, 2, open_=open_, port=port))]
    return ServiceNames("n1", lambda name: [("Ana", instances)] if name == "web" else [], ADDRESSES.address_of)


def resolve(known: ServiceNames, name: str, requester: str) -> list[str] | None:
    query = parse_service(name)
    assert query is not None
    return sorted(known.addresses(query, requester)) if known.exists(query, requester) else None


def targets(known: ServiceNames, name: str) -> list[SrvTarget]:
    query = parse_service(name)
    assert query is not None
    return sorted(known.targets(query, "Ana"), key=lambda target: target.name)


def query(name: str, kind: int = A) -> bytes:
    labels = b"".join(bytes([len(part)]) + part.encode() for part in (*name.split("."), "fofoca")) + b"\0"
    return HEADER.pack(7, 0x0100, 1, 0, 0, 0) + labels + struct.pack("!HH", kind, 1)


def test_service_address_resolves_for_owner_and_for_others_if_open():
    expected = [ADDRESSES.address_of("Ana/web")]
    assert resolve(names(), "web.fofoca", "Ana") == expected
    assert resolve(names(), "web.ana.fofoca", "Ana") == expected
    assert resolve(names(), "web.fofoca", "ben") is None
    assert resolve(names(), "web.ana.fofoca", "ben") is None
    assert resolve(names(open_=True), "web.ana.fofoca", "ben") == expected
    assert resolve(names(), "shop.fofoca", "Ana") is None


def test_dns_name_of_service_instance_resolves_only_to_reachable_addresses():
    assert resolve(names(), "job-2.web.ana.fofoca", "Ana") == ["10.77.1.2", "fd77::1:2"]
    assert resolve(names(), "job-3.web.ana.fofoca", "Ana") == ["10.77.2.3"]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
def test_service_addresses_are_unique_and_identical_on_all_nodes(seed: int):
    rng = Random(seed)
    keys = {f"ana/web{number}": 0 for number in range(rng.randrange(2, 400))}
    pool = ip_network(f"10.{seed}.0.0/22")  # small enough to cause collisions
    known = ServiceAddresses(pool).assign(keys)
    assert len(set(known.values())) == len(keys)
    assert all(ip_address(address) in [*pool.hosts()] for address in known.values())
    assert ServiceAddresses(pool).assign(keys) == known, "on another node"
    there = dict.fromkeys([*keys][: rng.randrange(1, len(keys))], 0)
    younger = ServiceAddresses(pool).assign(there)
    assert all(known[key] == younger[key] for key in there), "a service that is made takes nobody's address"


def test_service_keeps_its_address_after_the_service_that_it_collided_with_is_removed():
    addresses = ServiceAddresses(ip_network(POOL))
    older = addresses.assign({"bob/s7678": 0})["bob/s7678"]
    shown_at_deploy = addresses.address_of("ana/s7511")
    assert addresses.assign({"bob/s7678": 0, "ana/s7511": 0}) == {"bob/s7678": older, "ana/s7511": shown_at_deploy}
    assert addresses.displaced == {"ana/s7511": 1}
    assert addresses.assign({"ana/s7511": 1}) == {"ana/s7511": shown_at_deploy}
    assert addresses.displaced == {}


def test_unrouted_service_address_uses_published_ports_and_else_local_instances():
    far = Instance(AllocationId(9, 0, 1), "n2", 1, 1, InstanceState.READY, ("10.77.1.2",), (PORT_ELSEWHERE,))
    route = address_route("240.1.2.3", [("n1", ONE), ("n2", far)], "n1", routed=False)
    endpoints = (("10.0.0.2", 20001), ("10.77.1.2", 8080))
    assert route == AddressRoute(("10.77.1.2",), ((("tcp", 8080), endpoints), (("tcp", 8088), endpoints)))
    assert address_route("240.1.2.3", SERVED["ana/web"], "n1", routed=True).instances == ("10.77.1.2", "10.77.2.3")
    assert address_route("fd00::3", SERVED["ana/web"], "n1", routed=True).instances == ("fd77::1:2", "fd77::2:3")


def test_srv_query_returns_all_instances():
    wanted = [
        SrvTarget("job-2.web.ana.fofoca", 8080, ("10.77.1.2", "fd77::1:2")),
        SrvTarget("job-3.web.ana.fofoca", 8080, ("10.77.2.3",)),
    ]
    for name in ("web", "_http._tcp.web", "_8080._tcp.web.ana", "_8088._tcp.web"):
        assert targets(names(), f"{name}.fofoca") == wanted, name
    for name in ("_8081._tcp.web", "_http._udp.web"):
        assert targets(names(), f"{name}.fofoca") == [], name


async def test_starting_agent_delays_dns_response_until_services_are_known(autojump_clock: trio.abc.Clock) -> None:
    start_s = trio.current_time()
    known = ServiceNames(
        "n1", lambda _: [("Ana", [("n1", ONE)])] if trio.current_time() - start_s > 1 else None, ADDRESSES.address_of
    )
    response = await Resolver({"10.0.0.1": Requester("Ana", 7)}.get, lambda _: [], [], known).resolve(
        query("web"), "10.0.0.1", 512
    )
    assert response is not None
    assert HEADER.unpack_from(response)[2:] == (1, 1, 0, 0)


async def test_srv_response_includes_addresses_as_far_as_they_fit():
    resolver = Resolver({"10.0.0.1": Requester("Ana", 7)}.get, lambda _: [], [], names())
    for bytes_max, counts in ((512, (1, 2, 0, 3)), (160, (1, 2, 0, 1)), (100, (1, 1, 0, 0))):
        response = await resolver.resolve(query("_http._tcp.web", SRV), "10.0.0.1", bytes_max)
        assert response is not None
        assert len(response) <= bytes_max
        assert HEADER.unpack_from(response)[2:] == counts


async def test_loopback_port_forwards_to_instances_while_service_has_it(nursery: trio.Nursery) -> None:
    async def echo(stream: trio.SocketStream) -> None:
        text = b""
        while piece := await stream.receive_some(100):
            text += piece
        await stream.send_all(b"heard " + text)
        await stream.aclose()

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    (free,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    at = listener.socket.getsockname()[1]
    port = free.socket.getsockname()[1]
    nursery.start_soon(trio.serve_listeners, echo, [listener])
    await free.aclose()
    ports = LoopbackPorts(nursery)
    ports.update_routes({("tcp", port): ServiceRoute((("127.0.0.1", 1), ("127.0.0.1", at)))})
    await trio.testing.wait_all_tasks_blocked()
    for _ in range(4):
        async with await trio.open_tcp_stream("127.0.0.1", port) as client:
            await client.send_all(b"hello")
            await client.send_eof()
            assert await client.receive_some(100) == b"heard hello"
    ports.update_routes({})
    await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(OSError, match="all attempts"):
        await trio.open_tcp_stream("127.0.0.1", port)


def test_job_cannot_take_service_port() -> None:
    pool = PortPool(range(1024, 2048), range(1500, 1502), [])
    with pytest.raises(PoolExhausted, match="is reserved for a service"):
        pool.allocate("tcp", 1501, (), {("tcp", 1501)})
    assert pool.allocate("tcp", 0, (), {("tcp", 1500)}) == 1501
