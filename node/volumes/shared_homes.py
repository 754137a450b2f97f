"""Decide whether a host's `homes` is the same directory as that of the other hosts.

Each host publishes a `Directory`. If they differ, the hosts with the most plausible one keep running sites. Directories
that are equally plausible, such as a local copy on each host, exclude no host.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

LABEL = "volume:homes"
SINCE = 10


class Directory(NamedTuple):
    """One host's view of the directory."""

    marker: str
    """A digest of its random marker file, or "" if no host could write one."""
    inode: int
    is_remote: bool
    has_files: bool

    def to_label(self) -> str:
        """Return a short text, because all labels of a node must fit in its gossiped state."""
        return f"{self.marker}:{self.inode:x}:{'r' * self.is_remote}{'f' * self.has_files}"

    @classmethod
    def from_label(cls, text: str) -> Directory:
        marker, inode, flags = text.split(":")
        return cls(marker, int(inode, 16), "r" in flags, "f" in flags)

    def is_same(self, other: Directory) -> bool:
        if self.marker and other.marker:
            return self.marker == other.marker
        # An NFS client sees the server's inode numbers. Those of two local file systems are equal only by chance.
        is_comparable = (self.is_remote or other.is_remote) and self.has_files == other.has_files
        return is_comparable and self.inode == other.inode


class Difference(NamedTuple):
    reason: str = ""
    excludes_sites: bool = False


def compare(mine: Directory, others: Mapping[str, Directory]) -> Difference:
    """Return how this host's directory differs from those of the other hosts, which are given by name."""
    different = {node: other for node, other in others.items() if other.has_files and not mine.is_same(other)}
    if not different:
        return Difference()
    groups: dict[object, list[str]] = {}
    for node, other in sorted(different.items()):
        groups.setdefault(other.marker or (other.inode if other.is_remote else node), []).append(node)

    def plausibility(nodes: list[str]) -> tuple[int, bool]:
        return len(nodes), any(different[node].is_remote for node in nodes)

    best = max(groups.values(), key=plausibility)
    if not mine.has_files:
        return Difference(f"it was empty, but has files on {best[0]}", excludes_sites=True)
    same = [mine, *filter(mine.is_same, others.values())]
    own_plausibility = (len(same), any(directory.is_remote for directory in same))
    if own_plausibility > plausibility(best):
        return Difference()  # The other hosts report the difference.
    return Difference(f"it is not the same directory as on {best[0]}", own_plausibility < plausibility(best))
