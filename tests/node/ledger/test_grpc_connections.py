"""The pool of gRPC connections notices that an etcd member has restarted."""

import h2.config
import h2.connection
import pytest
import trio

from node.base.http.streams import StreamPool
from node.ledger.etcd.grpc import GrpcConnection


async def test_idle_connection_is_reused_until_the_member_closes_it():
    ours, member = trio.socket.socketpair()
    with ours, member:
        stream = trio.SocketStream(ours)
        pool = StreamPool()
        pool.put("n1", connection := GrpcConnection(stream, stream))
        await member.send(b"a frame between calls")
        assert pool.take("n1") is connection
        pool.put("n1", connection)
        member.close()
        assert pool.take("n1") is None


async def test_response_without_status_is_a_connection_failure():
    """The client tries the next member only after a failure of this kind."""
    http = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    http.initiate_connection()
    ours, member = trio.socket.socketpair()

    async def respond():
        http.receive_data(await member.recv(1 << 16))
        http.send_headers(1, [(":status", "200")], end_stream=True)
        await member.send(http.data_to_send())

    with ours, member:
        stream = trio.SocketStream(ours)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(respond)
            with pytest.raises(OSError, match="without a result"):
                await GrpcConnection(stream, stream).call("/etcdserverpb.KV/Range", b"")
