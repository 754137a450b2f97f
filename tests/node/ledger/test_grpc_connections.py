"""The pool of gRPC connections notices that an etcd member has restarted."""

import trio

from node.base.http.streams import StreamPool
from node.ledger.etcd.grpc import GrpcConnection


async def test_idle_connection_is_reused_until_the_member_closes_it():
    ours, member = trio.socket.socketpair()
    with ours, member:
        stream, pool = trio.SocketStream(ours), StreamPool()
        pool.put("n1", connection := GrpcConnection(stream, stream))
        await member.send(b"a frame between calls")
        assert pool.take("n1") is connection
        pool.put("n1", connection)
        member.close()
        assert pool.take("n1") is None
