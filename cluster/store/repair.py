"""Make the replicas of all nodes converge (anti-entropy).

A writer sends each change to all reachable nodes once. That can fail, and the writer can die, so a few nodes
gossip the digests of their replicas. Every node repeatedly exchanges records with such a publisher if its own differs:

    A to B: the hash of each of A's buckets
    B to A: B's records in the buckets that differ
    A to B: A's records in these buckets that B lacks

No step depends on an earlier one having arrived, so messages can be lost, repeated and reordered.
"""

from collections.abc import Iterable, Iterator
from typing import Annotated

import msgspec

from cluster.store.replica import BUCKETS, Record, Replica

REPAIR_INTERVAL_S = 1.0
PUBLISHERS = 2
"""The number of nodes that gossip their digest. If all did, one change would cause a message for each pair of nodes."""
DIGEST_LAG_S = 2.0
"""The time in which a publisher's digest follows a change that was sent to all nodes."""
FANOUT = 32
"""The number of nodes that fetch a change from one node. In a larger cluster, changes spread along a tree."""
RELAY_ATTEMPTS = 2
"""The exchanges with its parent in that tree that may bring nothing, before a node contacts a publisher itself."""
MESSAGE_BYTES = 4 << 20
"""The approximate size limit of a message. Later exchanges transfer the remainder."""


class Sync(msgspec.Struct, frozen=True, array_like=True):
    """The only message between replicas. The receiver merges `records`.

    `hashes`: the sender's bucket hashes, if it starts an exchange.
    `buckets`: the buckets of which `records` is the sender's whole content, if it responds to `hashes`.
    """

    records: tuple[Record, ...] = ()
    hashes: Annotated[tuple[int, ...], msgspec.Meta(max_length=BUCKETS)] = ()
    buckets: tuple[Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS)], ...] = ()


def start_exchange(replica: Replica) -> Sync:
    return Sync(hashes=replica.bucket_hashes)


def reply_to(replica: Replica, message: Sync) -> Sync | None:
    """Return the reply to a message whose records have been merged, or None if the exchange is complete."""
    if message.hashes:
        return _differing_buckets(replica, message.hashes)
    peer_records = {record.key: record for record in message.records}
    newer = (record for record in replica.in_buckets(message.buckets) if record.outranks(peer_records.get(record.key)))
    return next(split(newer), None)


def split(records: Iterable[Record]) -> Iterator[Sync]:
    """Yield messages of a limited size that together contain all records."""
    batch: list[Record] = []
    size = 0
    for record in records:
        batch.append(record)
        size = size + _size(record)
        if size >= MESSAGE_BYTES:
            yield Sync(tuple(batch))
            batch = []
            size = 0
    if batch:
        yield Sync(tuple(batch))


def _differing_buckets(replica: Replica, hashes: tuple[int, ...]) -> Sync | None:
    records: list[Record] = []
    buckets: list[int] = []
    size = 0
    for bucket, (local_hash, peer_hash) in enumerate(zip(replica.bucket_hashes, hashes, strict=False)):
        if local_hash != peer_hash and size < MESSAGE_BYTES:
            content = replica.in_buckets([bucket])
            buckets.append(bucket)
            records += content
            size += sum(map(_size, content))
    return Sync(tuple(records), buckets=tuple(buckets)) if buckets else None


def _size(record: Record) -> int:
    return len(record.key) + len(record.value) + 32


class PeerDigests:
    """The gossiped digests of the other nodes. They decide whether to publish, and with whom to exchange records."""

    def __init__(self) -> None:
        self._digests: dict[str, bytes] = {}
        self._failed: set[str] = set()
        """The publishers that still differ after a failed exchange."""
        self._relay_attempts = 0
        self._received_digest = b""
        self._tolerated_until_s: dict[bytes, float] = {}
        """This node's recent digests, from which only received records have led to `_received_digest`."""

    def __contains__(self, node: str) -> bool:
        return node in self._digests

    def on_gossip(self, node: str, digest: bytes | None) -> None:
        """Record a node's digest. None means that the node publishes none, or has been forgotten."""
        if digest is None:
            self._digests.pop(node, None)
        else:
            self._digests[node] = digest

    def differing(self, digest: bytes, reachable: Iterable[str]) -> list[str]:
        """Return the reachable nodes with another digest, beginning with the one that was chosen longest ago."""
        nodes = set(reachable)
        return [node for node, theirs in self._digests.items() if theirs != digest and node in nodes]

    def on_received(self, now_s: float, before: bytes, after: bytes) -> None:
        """Record that another node's records have changed the local digest. The publishers probably have them too."""
        self._tolerated_until_s = {**self._tolerated(now_s, before), before: now_s + DIGEST_LAG_S}
        self._received_digest = after
        self._relay_attempts = 0

    def _tolerated(self, now_s: float, digest: bytes) -> dict[bytes, float]:
        if digest != self._received_digest:  # This node has made a change, which no other node may have.
            return {}
        return {former: until_s for former, until_s in self._tolerated_until_s.items() if until_s > now_s}

    def on_exchanged(self, node: str, *, succeeded: bool) -> None:
        if succeeded:
            self._failed.discard(node)
        else:
            self._failed.add(node)

    def must_publish(self, name: str, digest: bytes, reachable: Iterable[str]) -> bool:
        """Return whether the node `name` must gossip its digest.

        The first nodes by name publish, so each side of a partition has publishers. A node that cannot repair its
        difference to any of them publishes too, so that the other nodes contact it.
        """
        published = [node for node in reachable if node < name and node in self._digests]
        self._failed = {node for node in self._failed if self._digests.get(node, digest) != digest}
        return len(published) < PUBLISHERS or self._failed.issuperset(published)

    def relay(self, name: str, digest: bytes, reachable: Iterable[str]) -> str:
        """Return the node that `name` contacts instead of the chosen publisher, or "" to contact the publisher."""
        earlier_nodes = sorted(node for node in reachable if node < name)
        has_own_change = digest != self._received_digest
        if len(earlier_nodes) < FANOUT or has_own_change or self._relay_attempts >= RELAY_ATTEMPTS:
            return ""
        self._relay_attempts += 1
        return earlier_nodes[len(earlier_nodes) // FANOUT]

    def is_published(self, digest: bytes) -> bool:
        return digest in self._digests.values()

    def choose(self, now_s: float, digest: bytes, reachable: Iterable[str]) -> str:
        """Return the node for the next exchange, or "" if none is due. A node that keeps differing delays no other."""
        tolerated = self._tolerated(now_s, digest)
        due = (node for node in self.differing(digest, reachable) if self._digests[node] not in tolerated)
        node = next(due, "")
        if node:
            self._digests[node] = self._digests.pop(node)  # Reinsertion moves the node to the end of the order.
        return node
