"""Simulated sockets, threads and storage behave like the real ones."""

import pytest
import trio

from node.base.http.connections import connect_to_ip
from node.base.http.streams import BufferedStream
from node.ledger.protocol import LedgerLocked
from node.ledger.sqlite.ledger import SqliteLedger
from node.peers import gossip_sockets
from scheduler.model.actions import Put


async def connected_pair(address):
    (listener,) = await trio.open_tcp_listeners(0, host=address)
    async with listener:
        client = await trio.open_tcp_stream(*listener.socket.getsockname())
        return client, await listener.accept()


def test_stream_delivers_in_order_and_stays_open_in_the_other_direction(check):
    async def contract(_edges, _directory, address):
        client, server = await connected_pair(address)
        async with client, server:
            assert server.socket.getpeername() == client.socket.getsockname()
            await client.send_all(b"one")
            await BufferedStream(client).send_last(b"two", 5)
            await client.send_eof()
            assert await server.receive_some(2) == b"on"
            assert b"".join([chunk async for chunk in server]) == b"etwo"
            await server.send_all(b"!")
            assert await client.receive_some() == b"!"

    check(contract)


def test_connection_that_the_peer_closed_is_not_reused_and_breaks(check):
    async def send_forever(stream):
        while True:
            await stream.send_all(b"x")
            await trio.sleep(0.01)

    async def contract(_edges, _directory, address):
        client, server = await connected_pair(address)
        async with client:
            assert BufferedStream(client).is_reusable()
            await server.aclose()
            assert await client.receive_some() == b""
            assert not BufferedStream(client).is_reusable()
            with trio.fail_after(30), pytest.raises(trio.BrokenResourceError):
                await send_forever(client)
        with pytest.raises(trio.ClosedResourceError):
            await client.receive_some()

    check(contract)


def test_port_has_one_owner_and_refuses_traffic_once_it_is_closed(check):
    async def contract(_edges, _directory, address):
        sender, unused = gossip_sockets.bind(address, 0)
        receiver, listener = gossip_sockets.bind(address, 0)
        target = receiver.getsockname()
        with sender, unused:
            with receiver, listener:
                with pytest.raises(OSError, match="already in use"):
                    gossip_sockets.bind(*target)
                sender.sendto(b"ping", target)
                await trio.lowlevel.wait_readable(receiver)
                assert receiver.recvfrom(100) == (b"ping", sender.getsockname())
            sender.sendto(b"ping", target)
            await trio.lowlevel.wait_readable(sender)
            assert gossip_sockets.read_refusals(sender) == [target]
        with pytest.raises(ConnectionRefusedError):
            await connect_to_ip(*target)

    check(contract)


def test_thread_passes_on_its_outcome_and_does_not_start_once_cancelled(check):
    async def contract(*_):
        limiter = trio.CapacityLimiter(1)
        with pytest.raises(ValueError):
            await trio.to_thread.run_sync(int, "x", limiter=limiter)
        assert await trio.to_thread.run_sync(int, "7", limiter=limiter) == 7
        calls = []
        with trio.CancelScope() as scope:
            scope.cancel()
            await trio.to_thread.run_sync(calls.append, 1)
        assert calls == []

    check(contract)


def test_ledger_is_exclusive_and_reopens_with_its_rows(check):
    async def contract(_edges, directory, _address):
        ledger = await SqliteLedger.open(directory / "ledger.db")
        await ledger.commit([Put("jobs", "1", b"a")])
        with pytest.raises(LedgerLocked):
            await SqliteLedger.open(directory / "ledger.db")
        await ledger.close()
        ledger = await SqliteLedger.open(directory / "ledger.db", used=True)
        assert await ledger.load() == {"jobs": {"1": b"a"}}
        await ledger.close()

    check(contract)
