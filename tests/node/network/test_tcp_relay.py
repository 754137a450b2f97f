"""Tests that a relayed TCP connection ends as the direct one would."""

import socket
import struct

import pytest
import trio
import trio.testing

from node.network.services.loopback_ports import LoopbackPorts
from node.network.services.service_ports import ServiceRoute
from tests.waiting import until


@pytest.fixture
async def connection(nursery):
    """Yield the loopback ports, and both ends of a connection through them that has carried data."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    ports = LoopbackPorts(nursery)
    ports.update_routes({("tcp", port): ServiceRoute((listener.socket.getsockname(),))})
    await trio.testing.wait_all_tasks_blocked()
    outer = trio.socket.socket()
    outer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)  # Unread data then stays in the relay's socket.
    await outer.connect(("127.0.0.1", port))
    async with listener, trio.SocketStream(outer) as client, await listener.accept() as instance:
        await instance.send_all(b"start")
        assert await client.receive_some() == b"start"
        yield ports, client, instance


async def test_client_is_reset_if_its_instance_is_lost(connection) -> None:
    ports, client, _ = connection
    (scope,) = ports.connections_to({("127.0.0.1", 0)})
    scope.cancel()
    with pytest.raises(trio.BrokenResourceError, match="reset"):
        await client.receive_some()


@pytest.mark.parametrize("step", [1, -1], ids=["client", "instance"])
async def test_reset_reaches_the_other_end(connection, step: int) -> None:
    first, second = connection[1:][::step]
    first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    await first.aclose()
    with pytest.raises(trio.BrokenResourceError, match="reset"):
        await second.receive_some()


async def test_slow_client_gets_all_data_after_the_relay_has_closed(connection) -> None:
    ports, client, instance = connection
    response = bytes(10_000)
    await client.send_eof()
    await instance.send_all(response)
    await instance.aclose()
    await until(lambda: not ports.connections_to({("127.0.0.1", 0)}))
    assert b"".join([data async for data in client]) == response
