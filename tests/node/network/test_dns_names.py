"""Tests for the DNS names of tasks, their visibility, and the minimal DNS implementation that serves them."""

import socket
import struct

import dns.flags
import dns.message
import dns.rcode
import dns.reversename
import dns.update
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from cluster.address_book import TaskAddresses
from node.network.dns.messages import (
    AAAA,
    NO_ERROR,
    NO_NAME,
    SERVER_FAILED,
    SRV,
    A,
    SrvTarget,
    build_response,
    build_srv_response,
    parse,
)
from node.network.dns.names import NameQuery, Requester, ServiceQuery, by_address, find, parse_service
from node.network.dns.names import parse as parse_name
from node.network.dns.server import Resolver, upstream_of
from node.network.dns.service_names import ServiceNames

HEADER = struct.Struct("!HHHHHH")
ANN = [TaskAddresses("ann", 7, index, (f"10.0.0.{index}", f"fd00::{index}")) for index in (1, 2)]
BOB = TaskAddresses("bob", 7, 1, ("10.0.0.9",))
NO_SERVICES = ServiceNames("n1", lambda _: [], str)
REQUESTERS = {"10.0.0.1": Requester("ann", 7), "10.0.0.9": Requester("bob", 7)}


def query(name: str, kind: int = A) -> bytes:
    labels = b"".join(bytes([len(part)]) + part.encode() for part in name.split(".")) + b"\0"
    return HEADER.pack(99, 0x0100, 1, 0, 0, 0) + labels + struct.pack("!HH", kind, 1)


@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("task-3.job-7.fofoca", NameQuery(7, 3)),
        ("rank-3.job-7.fofoca", NameQuery(7, 3)),
        ("job-7.fofoca", NameQuery(7, None)),
        ("job7-3.fofoca", NameQuery(7, 3)),
        ("job7-3.job-7.fofoca", NameQuery(7, 3)),
        ("job7-3.job-8.fofoca", None),
        ("job7.job-7.fofoca", None),
        ("task-3.job-7.fofoca.org", None),
        ("task-x.job-7.fofoca", None),
        ("fofoca", None),
    ],
)
def test_name_parses_to_task_job_or_none(name: str, wanted: NameQuery | None) -> None:
    assert parse_name(name) == wanted


def test_owner_resolves_only_their_own_tasks() -> None:
    assert find(NameQuery(7, 1), "ann", [*ANN, BOB]) == ["10.0.0.1", "fd00::1"]
    assert find(NameQuery(7, None), "bob", [*ANN, BOB]) == ["10.0.0.9"]
    assert find(NameQuery(7, 2), "bob", [*ANN, BOB]) == []


@pytest.mark.parametrize("cut", range(37))
def test_truncated_query_is_not_parsed(cut: int) -> None:
    whole = query("task-1.job-7.fofoca")
    assert parse(whole) is not None
    assert cut >= len(whole) or parse(whole[:cut]) is None


def test_gang_in_an_array_resolves_its_own_members() -> None:
    requester = Requester("ann", 7, 4, ("n2", "n1"), gang_first_ranks=(0, 3), gang_element=5)
    last = NameQuery(7, 30_000_000_005)
    for name in ("n1.job-7.fofoca", "rank-3.job-7.fofoca", "job7-30000000005.fofoca"):
        assert requester.query_for(name) == last
    assert requester.is_gang_member(last)
    assert not requester.is_gang_member(NameQuery(7, 2))


def test_node_name_resolves_to_gang_member_on_that_node() -> None:
    requester = Requester("ann", 7, 4, ("n2", "N1"))
    assert requester.member_on("n1.job-7.fofoca") == NameQuery(7, 2)
    assert [requester.member_on(name) for name in ("n3.job-7.fofoca", "n1.job-8.fofoca", "n1", "n1.fofoca")] == [
        None
    ] * 4
    assert REQUESTERS["10.0.0.1"].member_on("n1.job-7.fofoca") is None


async def test_response_matches_query_type_and_unknown_clients_are_ignored() -> None:
    resolver = Resolver(REQUESTERS.get, lambda _: [*ANN, BOB], list, NO_SERVICES)
    for kind, packed in ((A, b"\x0a\x00\x00\x02"), (AAAA, b"\xfd" + bytes(14) + b"\x02")):
        response = await resolver.resolve(query("task-2.job-7.fofoca", kind), "10.0.0.1", 512)
        assert response is not None
        assert response.endswith(packed)
        assert HEADER.unpack_from(response)[1] & 0xF == NO_ERROR
    assert await resolver.resolve(query("task-2.job-7.fofoca"), "10.0.0.77", 512) is None


async def test_missing_task_of_own_job_is_awaited_before_nxdomain(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    tasks = list(ANN)
    resolver = Resolver(REQUESTERS.get, lambda _: tasks, list, NO_SERVICES)
    before = trio.current_time()
    response = await resolver.resolve(query("task-5.job-7.fofoca"), "10.0.0.1", 512)
    assert response is not None
    assert HEADER.unpack_from(response)[1] & 0xF == NO_NAME
    assert trio.current_time() - before > 2
    response = await resolver.resolve(query("task-5.job-8.fofoca"), "10.0.0.1", 512)
    assert trio.current_time() - before < 4

    async def appear() -> None:
        await trio.sleep(1)
        tasks.append(TaskAddresses("ann", 7, 5, ("10.0.0.5",)))

    nursery.start_soon(appear)
    response = await resolver.resolve(query("task-5.job-7.fofoca"), "10.0.0.1", 512)
    assert response is not None
    assert response.endswith(b"\x0a\x00\x00\x05")


async def test_missing_gang_member_gives_servfail_and_invalid_rank_gives_nxdomain(
    autojump_clock: trio.abc.Clock,
) -> None:
    resolver = Resolver({"10.0.0.1": Requester("ann", 7, gang_size=6)}.get, lambda _: ANN, list, NO_SERVICES)
    for name, code, waits in (
        ("job7-5", SERVER_FAILED, True),
        ("rank-5.job-7", SERVER_FAILED, True),
        ("rank-6.job-7", NO_NAME, False),
        ("rank-5.job-8", NO_NAME, False),
        ("job7-2", NO_ERROR, False),
    ):
        before = trio.current_time()
        response = await resolver.resolve(query(f"{name}.fofoca"), "10.0.0.1", 512)
        assert response is not None
        assert HEADER.unpack_from(response)[1] & 0xF == code, name
        assert (trio.current_time() - before > 2) == waits, name


def test_oversized_response_is_truncated_and_flagged() -> None:
    question = parse(query("job-7.fofoca"))
    assert question is not None
    short = build_response(question, NO_ERROR, [f"10.0.1.{last}" for last in range(1, 200)])
    assert len(short) <= 512
    assert HEADER.unpack_from(short)[1] & 0x0200
    assert HEADER.unpack_from(build_response(question, NO_ERROR, [f"10.0.1.{n}" for n in range(200)], 65_535))[3] == 200


@pytest.mark.parametrize(
    ("payload", "count", "received", "bytes_max"),
    [(None, 30, 30, 512), (None, 31, 30, 512), (100, 31, 29, 512), (4096, 74, 74, 1232), (4096, 500, 74, 1232)],
)
def test_datagram_has_as_many_records_as_the_client_accepts(payload, count, received, bytes_max) -> None:
    question = parse(dns.message.make_query("job-7.fofoca", A, payload=payload).to_wire())
    wire = build_response(question, NO_ERROR, [f"10.0.{n // 256}.{n % 256}" for n in range(count)])
    response = dns.message.from_wire(wire)
    assert len(wire) <= bytes_max
    assert len(response.answer[0]) == received
    assert bool(response.flags & dns.flags.TC) == (received < count)
    assert response.edns == (0 if payload else -1)


@pytest.mark.parametrize("want_dnssec", [False, True])
def test_response_copies_only_the_do_bit_of_the_edns_flags(want_dnssec) -> None:
    message = dns.message.make_query("job-7.fofoca", A, ednsflags=1, want_dnssec=want_dnssec)
    response = dns.message.from_wire(build_response(parse(message.to_wire()), NO_ERROR, ["10.0.0.1"]))
    assert response.ednsflags == dns.flags.DO * want_dnssec


@pytest.mark.parametrize("name", ["job-7.fofoca", "forwarded.example"])
@pytest.mark.parametrize("count", [2, 4])
async def test_query_with_several_opt_records_is_a_format_error(name, count) -> None:
    opt_record = struct.pack("!xHHIH", 41, 1232, 0, 0)
    plain = query(name)
    message = plain[:10] + struct.pack("!H", count) + plain[12:] + opt_record * count
    resolver = Resolver(REQUESTERS.get, lambda _: ANN, list, NO_SERVICES)
    response = dns.message.from_wire(await resolver.resolve(message, "10.0.0.1", 512))
    assert (response.rcode(), response.answer, response.edns) == (dns.rcode.FORMERR, [], 0)


@pytest.mark.parametrize("name", ["job-7.fofoca", "version.bind"])
async def test_query_of_another_class_is_refused(name) -> None:
    resolver = Resolver(REQUESTERS.get, lambda _: ANN, list, NO_SERVICES)
    message = dns.message.make_query(name, "TXT", "CH")
    response = dns.message.from_wire(await resolver.resolve(message.to_wire(), "10.0.0.1", 512))
    assert message.is_response(response)
    assert (response.rcode(), response.answer) == (dns.rcode.REFUSED, [])


async def test_update_of_a_cluster_name_does_not_report_success() -> None:
    resolver = Resolver(REQUESTERS.get, lambda _: ANN, list, NO_SERVICES)
    message = dns.update.UpdateMessage("job-7.fofoca")
    message.add("www", 60, "A", "10.0.0.9")
    response = dns.message.from_wire(await resolver.resolve(message.to_wire(), "10.0.0.1", 512))
    assert response.rcode() == dns.rcode.NOTIMP


def test_unknown_edns_version_is_reported() -> None:
    question = parse(dns.message.make_query("job-7.fofoca", A, use_edns=1).to_wire())
    response = dns.message.from_wire(build_response(question, NO_ERROR, ["10.0.0.1"]))
    assert (response.rcode(), response.answer) == (dns.rcode.BADVERS, [])


@pytest.mark.parametrize(
    ("address", "code", "names"),
    [
        ("10.0.0.2", NO_ERROR, ["job7-2.fofoca."]),
        ("fd00::2", NO_ERROR, ["job7-2.fofoca."]),
        ("10.0.0.9", NO_NAME, []),
        ("10.0.0.77", dns.rcode.REFUSED, []),  # It is forwarded, but there is no upstream server.
    ],
)
async def test_reverse_lookup_finds_only_the_owners_tasks(address, code, names) -> None:
    resolver = Resolver(REQUESTERS.get, lambda _: [], list, NO_SERVICES, task_at=by_address([*ANN, BOB]).get)
    message = dns.message.make_query(dns.reversename.from_address(address), "PTR").to_wire()
    response = dns.message.from_wire(await resolver.resolve(message, "10.0.0.1", 512))
    assert (response.rcode(), [str(records[0]) for records in response.answer]) == (code, names)


@pytest.mark.parametrize("name", ["in-addr.arpa", "1.10.in-addr.arpa", "x.y.z.999.in-addr.arpa", "g.ip6.arpa", "a.b"])
async def test_reverse_lookup_without_an_address_is_forwarded(name) -> None:
    resolver = Resolver(REQUESTERS.get, lambda _: [], list, NO_SERVICES, task_at=by_address(ANN).get)
    assert dns.message.from_wire(await resolver.resolve(query(name, 12), "10.0.0.1", 512)).rcode() == dns.rcode.REFUSED


def test_upstream_servers_come_from_host_and_exclude_this_resolver() -> None:
    text = "# x\nnameserver 10.77.1.1\nnameserver 1.1.1.1\nsearch a\nnameserver nonsense\nnameserver fd00::1\n"
    assert upstream_of(text, ["10.77.1.1"]) == ["1.1.1.1", "fd00::1"]


def test_service_is_resolved_by_its_compose_name():
    assert parse_service("my_db.fofoca") == ServiceQuery("my-db", None)
    assert parse_service("_http._tcp.my_db.ana.fofoca") == ServiceQuery("my-db", "ana", 0, "http", "tcp")


def test_response_keeps_address_order_and_the_case_of_the_question() -> None:
    question = parse(query("Job-7.FOFOCA"))
    addresses = [f"10.0.1.{last}" for last in range(20, 0, -1)]
    assert question is not None
    assert question.name == "job-7.fofoca"
    (records,) = dns.message.from_wire(build_response(question, NO_ERROR, addresses)).answer
    assert (str(records.name), [str(record) for record in records]) == ("Job-7.FOFOCA.", addresses)


def test_srv_target_is_not_compressed_and_an_invalid_target_gives_servfail() -> None:
    question = parse(query("web.fofoca", SRV))
    assert question is not None
    assert b"\x05job-2\x03web\x06fofoca\0" in build_srv_response(question, [SrvTarget("job-2.web.fofoca", 80, ())])
    response = build_srv_response(question, [SrvTarget("job-2.web.a..b.fofoca", 80, ())])
    assert dns.message.from_wire(response).rcode() == SERVER_FAILED


@given(st.integers(0, 0xFFFF), st.one_of(st.binary(max_size=40), st.just(b"\1a\0\0\6\0\1")))
def test_arbitrary_query_is_rejected_or_answered(flags: int, body: bytes) -> None:
    question = parse(HEADER.pack(1, flags, 1, 0, 0, 0) + body)
    assert question is None or build_response(question, NO_NAME).startswith(b"\0\1")


async def test_cancelled_resolver_answers_the_query_that_it_has_read(mock_clock: trio.testing.MockClock) -> None:
    agent = trio.CancelScope()

    def cancel_agent(_address: str) -> Requester:
        agent.cancel()
        return Requester("ann", 7)

    resolver = Resolver(cancel_agent, lambda _: ANN, list, NO_SERVICES)
    with socket.socket(type=socket.SOCK_DGRAM) as server, socket.socket(type=socket.SOCK_DGRAM) as client:
        server.bind(("127.0.0.1", 0))
        client.settimeout(5)
        client.sendto(query("task-1.job-7.fofoca"), server.getsockname())
        with agent:
            async with resolver.serving([server]):
                await trio.sleep_forever()
        assert dns.message.from_wire(client.recv(512)).answer
