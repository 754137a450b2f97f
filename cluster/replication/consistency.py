"""Find the etcd member whose data differs from that of the others, for example because of a faulty disk."""

import enum
from collections import Counter
from collections.abc import Mapping

import msgspec

from cluster.replication.planner import quorum


class DataHash(msgspec.Struct, frozen=True):
    """A member's hash of all keys up to a revision that is the same for all members."""

    value: int
    compacted: int
    """The revision up to which the member has discarded its history."""
    version: tuple[int, ...] = ()
    """The member's etcd version. Hashes are comparable only if this and `compacted` are equal."""


class Verdict(enum.Enum):
    CONSISTENT = enum.auto()
    UNKNOWN = enum.auto()
    """Too few hashes are comparable."""
    MINORITY_DIFFERS = enum.auto()
    NO_MAJORITY = enum.auto()


def compare_hashes(hashes: Mapping[str, DataHash], voters: int) -> tuple[Verdict, str]:
    """Compare the hashes of the members that responded, by ID. Return the verdict and one member that differs.

    A member is blamed only if a quorum of all `voters` agrees on another hash, so its removal cannot cost the quorum.
    """
    if (
        len(hashes) < quorum(voters)
        or len({(data_hash.compacted, data_hash.version) for data_hash in hashes.values()}) > 1
    ):
        return Verdict.UNKNOWN, ""
    common, count = Counter(hashes.values()).most_common(1)[0]
    if count < quorum(voters):
        return Verdict.NO_MAJORITY, ""
    differing = sorted(member for member, data_hash in hashes.items() if data_hash != common)
    if differing:
        return Verdict.MINORITY_DIFFERS, differing[0]
    return Verdict.CONSISTENT if len(hashes) == voters else Verdict.UNKNOWN, ""
