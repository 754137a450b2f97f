"""Prefer nodes that already have a task's image.

A node gossips short prefixes of its image digests, most recently used first, up to a fixed size. The list can be stale
or truncated, and two digests can share a prefix. Such an error only causes an image transfer, never a wrong image,
because nodes fetch the images that they lack. Locality is part of the score rather than a constraint, so a task never
waits for a full node that has its image.
"""

from collections.abc import Iterable

GOSSIP_KEY = "images"
"""The gossip key under which a node publishes its images."""
PREFIX_BYTES = 8
HELD_MAX = 40
WEIGHT = 0.1
"""The score bonus for a node that has all of a task's images, on the policy's scale of 0 to 1."""


def prefix(digest: str) -> bytes:
    """Return the first bytes of the digest in `sha256:0123...` or `NAME@sha256:0123...`."""
    _, _, hex_digits = digest.rpartition(":")
    return bytes.fromhex(hex_digits[: 2 * PREFIX_BYTES])


def encode(digests: Iterable[str]) -> bytes:
    """Encode a node's digests for gossip. They must be sorted with the most recently used first."""
    return b"".join(prefix(digest) for _, digest in zip(range(HELD_MAX), digests, strict=False))


def decode(value: bytes) -> frozenset[bytes]:
    """Decode a node's gossiped prefixes, ignoring any beyond the maximum number."""
    last_start = min(len(value), PREFIX_BYTES * HELD_MAX) - PREFIX_BYTES
    starts = range(0, last_start + 1, PREFIX_BYTES)
    return frozenset(value[start : start + PREFIX_BYTES] for start in starts)


def image_prefixes(image_digest: str) -> tuple[bytes, ...]:
    """Return the digest prefix of each image in a job's image stack. The result is empty for a job without an image."""
    return tuple(prefix(digest) for digest in image_digest.split(";") if digest)


def locality(images: tuple[bytes, ...], held: frozenset[bytes]) -> float:
    """Return the score bonus for a node's images, from 0 to `WEIGHT`, in proportion to the task's images that it
    has.
    """
    if not images:
        return 0.0
    return WEIGHT * (sum(image in held for image in images) / len(images))
