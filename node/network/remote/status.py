"""The gossiped status of a node's container network."""

from __future__ import annotations

import msgspec


class NetworkStatus(msgspec.Struct, frozen=True, array_like=True):
    """A node's address and pools. Only `polling.py` uses `version`, `digests` and `many`."""

    version: int
    address: str
    pools: tuple[str, ...]
    routed: bool
    digests: tuple[int, ...] = ()
    many: bool = False
    """Whether the node has too many owners to list in `digests`."""
    can_exchange: bool = False

    @property
    def routing(self) -> tuple[object, ...]:
        """The fields that affect routes and rules."""
        return self.address, self.pools, self.routed


decode_status = msgspec.msgpack.Decoder(NetworkStatus).decode
