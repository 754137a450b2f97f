"""Asks a member, without joining, what it knows of a name, and whether that name's node is at an address.

So a node can ask before it says anything of itself. The first question is the second half of a comparison of tables
(`anti_entropy.py`) without any records, the second one a probe by stream (`probe.py`): every release answers both.
Pure.
"""

from __future__ import annotations

import random

from cluster import wire
from cluster.config import FRAME_BYTES_MAX, GossipConfig
from cluster.encryption import HEADER_BYTES, SESSION_BYTES, Decryptor, Encryptor, KeyRing
from cluster.errors import BadPacket
from cluster.membership import short_id


class Inquiry:
    """Makes the questions of one start, and reads the answers."""

    def __init__(self, config: GossipConfig, key_ring: KeyRing | None, rng: random.Random) -> None:
        self._version = config.protocol_min
        self._encryptor = Encryptor(key_ring, rng.randbytes(SESSION_BYTES), "stream")
        self._decryptor = Decryptor(key_ring, "stream")

    def record_request(self, name: str) -> bytes:
        """Return the question what a member knows of a name."""
        return self._encrypt(wire.Exchange((), (short_id(name),)))

    def identity_request(self, name: str) -> bytes:
        """Return the question that only the node of this name answers."""
        return self._encrypt(wire.Ping(1, short_id(name), 0))

    def read_record(self, request: bytes, reply: bytes, name: str) -> wire.Record | None:
        """Return what the member knows, None for nothing. BadPacket for what is no answer to this question."""
        frame = self._decrypt(request, reply)
        if not isinstance(frame, wire.Records):
            raise BadPacket("malformed", "unexpected type of reply to an inquiry")
        return next((read_record for read_record in frame.records if read_record.alive.name == name), None)

    def confirms_identity(self, request: bytes, reply: bytes) -> bool:
        """Whether the node asked for has answered; BadPacket."""
        return isinstance(self._decrypt(request, reply), wire.Ack)

    def _encrypt(self, frame: wire.Frame) -> bytes:
        return self._encryptor.encrypt(self._version, wire.encode(frame))

    def _decrypt(self, request: bytes, reply: bytes) -> wire.Frame:
        if len(reply) > FRAME_BYTES_MAX:
            raise BadPacket("too-long", f"{len(reply)} bytes")
        _, _, content = self._decryptor.decrypt(reply, request[:HEADER_BYTES])
        return wire.decode_frame(content)
