"""Query a member without joining: fetch its record of a node name, or check whether a node is at an address.

A node can thus check its name before it announces itself. The first query is an `Exchange` without records (see
`anti_entropy.py`), and the second is a probe over a stream (see `probe.py`). Every release responds to both. This
module is pure.
"""

import random

from cluster.gossip import wire
from cluster.gossip.config import FRAME_BYTES_MAX, GREETING_PROTOCOL
from cluster.gossip.encryption import HEADER_BYTES, SESSION_BYTES, Decryptor, Encryptor, KeyRing
from cluster.gossip.errors import BadPacket
from cluster.gossip.membership import short_id


class Inquiry:
    """Builds the queries for one agent start and decodes the replies."""

    def __init__(self, key_ring: KeyRing, rng: random.Random) -> None:
        self._encryptor = Encryptor(key_ring, rng.randbytes(SESSION_BYTES), "stream")
        self._decryptor = Decryptor(key_ring, "stream")

    def record_request(self, name: str) -> bytes:
        """Return a request for a member's record of `name`."""
        return self._encrypt(wire.Exchange(records=(), wanted=(short_id(name),)))

    def identity_request(self, name: str) -> bytes:
        """Return a request that only the node called `name` responds to."""
        return self._encrypt(wire.Ping(sequence=1, target=short_id(name), digest=0))

    def read_record(self, request: bytes, reply: bytes, name: str) -> wire.Record | None:
        """Return the record of `name` in a reply, or None. Raises BadPacket if the reply does not match the request."""
        frame = self._decrypt(request, reply)
        if not isinstance(frame, wire.Records):
            raise BadPacket("malformed", "unexpected type of reply to an inquiry")
        for record in frame.records:
            if record.alive.name == name:
                return record
        return None

    def confirms_identity(self, request: bytes, reply: bytes) -> bool:
        """Return whether the reply comes from the requested node. Raises BadPacket if it is invalid."""
        return isinstance(self._decrypt(request, reply), wire.Ack)

    def _encrypt(self, frame: wire.Frame) -> bytes:
        return self._encryptor.encrypt(GREETING_PROTOCOL, wire.encode(frame))

    def _decrypt(self, request: bytes, reply: bytes) -> wire.Frame:
        if len(reply) > FRAME_BYTES_MAX:
            raise BadPacket("too-long", f"{len(reply)} bytes")
        _, _, content = self._decryptor.decrypt(reply, request[:HEADER_BYTES])
        return wire.decode_frame(content)
