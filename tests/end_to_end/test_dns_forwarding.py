"""Test the containers' DNS resolver over real sockets.

It forwards names that belong to no task to the host's servers.
"""

import os
import socket
import sys
from pathlib import Path

import pytest
import trio
import trio.testing

from cluster.address_book import TaskAddresses
from node.network.dns import forwarder as dns_forwarder
from node.network.dns import messages, server
from node.network.dns.names import Requester
from node.network.dns.server import QUERIES_MAX, STREAMS_MAX, Resolver
from node.network.dns.service_names import ServiceNames

pytestmark = pytest.mark.root
RESOLVER = "127.53.0.1"
UPSTREAM = "127.53.0.2"
SILENT = "127.53.0.3"
CLIENT = "127.0.0.1"
NO_SERVICES = ServiceNames("n1", lambda _: [], str)
ANN = TaskAddresses(owner="ann", job=7001, index=0, addresses=("10.77.1.5",))


def query(name: str, number: int = 0x1234) -> bytes:
    words = b"".join(bytes([len(word)]) + word.encode() for word in name.split("."))
    return number.to_bytes(2, "big") + bytes.fromhex("01000001000000000000") + words + b"\0\0\1\0\1"


async def serve_upstream(nursery: trio.Nursery) -> None:
    """Start a server that echoes each query, followed by the name of the transport."""
    datagrams = trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    await datagrams.bind((UPSTREAM, 53))

    async def by_datagram() -> None:
        with datagrams:
            while True:
                message, source = await datagrams.recvfrom(4096)
                await datagrams.sendto(message + b"udp", source)

    async def by_stream(stream: trio.SocketStream) -> None:
        message = await stream.receive_some(4096)
        response = message[2:] + b"tcp" + bytes(2000)
        await stream.send_all(len(response).to_bytes(2, "big") + response)

    nursery.start_soon(by_datagram)
    nursery.start_soon(trio.serve_listeners, by_stream, await trio.open_tcp_listeners(53, host=UPSTREAM))


async def query_udp(message: bytes) -> bytes:
    with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        await client.sendto(message, (RESOLVER, 53))
        return await client.recv(4096)


async def query_tcp(message: bytes) -> bytes:
    async with await trio.open_tcp_stream(RESOLVER, 53) as stream:
        for byte in len(message).to_bytes(2, "big") + message:  # a query may arrive in arbitrary fragments
            await stream.send_all(bytes([byte]))
        await stream.send_eof()
        response = b""
        while chunk := await stream.receive_some(4096):
            response += chunk
    assert int.from_bytes(response[:2], "big") == len(response) - 2
    return response[2:]


async def serve(resolver: Resolver, task_status) -> None:
    datagrams, listener = server.open_sockets([RESOLVER])
    with datagrams, listener:
        async with trio.open_nursery() as nursery:
            resolver.serve([datagrams, listener], nursery, nursery)
            await trio.lowlevel.checkpoint()
            task_status.started()


async def test_other_names_are_forwarded_over_udp_and_tcp() -> None:
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await serve_upstream(nursery)
            resolver = Resolver({CLIENT: Requester("ann", 7001)}.get, lambda _: [ANN], lambda: [UPSTREAM], NO_SERVICES)
            await nursery.start(serve, resolver)
            external_query = query("example.org")
            assert await query_udp(external_query) == external_query + b"udp"
            assert (await query_tcp(external_query)).startswith(external_query + b"tcp")
            task_query = query("task-0.job-7001.fofoca")
            for response in (await query_udp(task_query), await query_tcp(task_query)):
                assert response.endswith(socket.inet_aton("10.77.1.5"))
            nursery.cancel_scope.cancel()


async def test_queries_of_an_internal_task_stay_in_the_cluster() -> None:
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await serve_upstream(nursery)
            requesters = {CLIENT: Requester("ann", 7001, internal=True)}
            await nursery.start(serve, Resolver(requesters.get, lambda _: [ANN], lambda: [UPSTREAM], NO_SERVICES))
            assert not (await query_udp(query("example.org"))).endswith(b"udp")
            assert (await query_udp(query("task-0.job-7001.fofoca"))).endswith(socket.inet_aton("10.77.1.5"))
            nursery.cancel_scope.cancel()


async def test_unresponsive_upstream_server_is_skipped() -> None:
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await serve_upstream(nursery)
            resolver = Resolver(
                {CLIENT: Requester("ann", 7001)}.get, lambda _: [ANN], lambda: [SILENT, UPSTREAM], NO_SERVICES
            )
            await nursery.start(serve, resolver)
            external_query = query("example.org", 7)
            assert await query_udp(external_query) == external_query + b"udp"
            nursery.cancel_scope.cancel()


async def test_query_from_non_container_gets_no_response() -> None:
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await nursery.start(serve, Resolver(lambda _: None, lambda _: [ANN], lambda: [UPSTREAM], NO_SERVICES))
            with pytest.raises(trio.TooSlowError), trio.fail_after(0.5):
                await query_udp(query("example.org"))
            nursery.cancel_scope.cancel()


async def test_flood_from_one_owner_does_not_block_dns_for_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "STREAM_TIMEOUT_S", 2.0)
    crowd = [f"127.53.1.{number}" for number in range(1, 13)]
    requesters = {CLIENT: Requester("ann", 7001), **{address: Requester("bob", 8001) for address in crowd}}
    with trio.fail_after(40):
        async with trio.open_nursery() as nursery:
            await serve_upstream(nursery)
            resolver = Resolver(requesters.get, lambda _: [ANN], lambda: [SILENT, SILENT, UPSTREAM], NO_SERVICES)
            await nursery.start(serve, resolver)
            before = len(os.listdir("/proc/self/fd"))
            idle = [await connected_from(address) for address in crowd for _ in range(60)]
            for address in crowd:
                with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
                    await client.bind((address, 0))
                    for number in range(80):
                        await client.sendto(query("example.org", number), (RESOLVER, 53))
            await trio.testing.wait_all_tasks_blocked()  # The resolver has then read its sockets.
            served = len(os.listdir("/proc/self/fd")) - before - len(idle)
            assert served <= STREAMS_MAX + QUERIES_MAX, "each question that is passed on has a socket"
            task_query = query("task-0.job-7001.fofoca")
            for response in (await query_udp(task_query), await query_tcp(task_query)):
                assert response.endswith(socket.inet_aton("10.77.1.5"))
            for connection in idle:
                assert await connection.recv(1) == b"", "who says nothing is not waited for"
                connection.close()
            nursery.cancel_scope.cancel()


async def connected_from(address: str) -> trio.socket.SocketType:
    client = trio.socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    await client.bind((address, 0))
    await client.connect((RESOLVER, 53))
    return client


GETADDRINFO = "import socket, sys; print(len(socket.getaddrinfo(sys.argv[1], 80, type=socket.SOCK_STREAM)))"


async def test_glibc_resolves_a_name_whose_response_needs_tcp(tmp_path: Path, nursery: trio.Nursery) -> None:
    tasks = [TaskAddresses("ann", 7001, index, (f"10.77.1.{index}", f"fd77::{index}")) for index in range(1, 41)]
    await nursery.start(serve, Resolver({CLIENT: Requester("ann", 7001)}.get, lambda _: tasks, list, NO_SERVICES))
    (tmp_path / "resolv.conf").write_text(f"nameserver {RESOLVER}\n")
    script = 'mount --bind "$1" /etc/resolv.conf && exec "$2" -c "$3" job-7001.fofoca.'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", tmp_path / "resolv.conf", sys.executable, GETADDRINFO]
    assert (await trio.run_process(command, capture_stdout=True)).stdout == b"80\n"


@pytest.mark.parametrize("code", [messages.REFUSED, messages.SERVER_FAILED, messages.NO_NAME])
async def test_next_server_is_tried_after_an_error_but_not_after_nxdomain(code: int, nursery: trio.Nursery) -> None:
    external_query = query("example.org")
    parsed = messages.parse(external_query)
    assert parsed is not None
    error = messages.build_response(parsed, code)
    first = trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    await first.bind((SILENT, 53))

    async def respond_with_error() -> None:
        with first:
            while True:
                await first.sendto(error, (await first.recvfrom(4096))[1])

    nursery.start_soon(respond_with_error)
    await serve_upstream(nursery)
    forwarder = dns_forwarder.Forwarder()
    assert await forwarder.forward([SILENT], external_query, tcp=False) == error
    expected = error if code == messages.NO_NAME else external_query + b"udp"
    assert await forwarder.forward([SILENT, UPSTREAM], external_query, tcp=False) == expected
