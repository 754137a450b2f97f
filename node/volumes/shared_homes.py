"""Decide whether a host's `homes` is the same directory as that of the other hosts.

Each host publishes a `Directory`. If they differ, the hosts with the most plausible one keep running sites. Directories
that are equally plausible, such as a separate one on each host, exclude no host.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import itemgetter
from typing import NamedTuple

LABEL = "volume:homes"


class Directory(NamedTuple):
    """One host's view of the directory."""

    marker: str
    """A digest of its random marker file, or "" if no host could write one. A copy has the suffix +INODE."""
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

    markers = {directory.marker for directory in (mine, *others.values())}

    def plausibility(views: list[Directory]) -> tuple[int, bool, bool]:
        original, is_copy, _ = views[0].marker.partition("+")
        return len(views), any(view.is_remote for view in views), not (is_copy and original in markers)

    best_plausibility, best = max(
        ((plausibility([different[node] for node in nodes]), nodes) for nodes in groups.values()), key=itemgetter(0)
    )
    if not mine.has_files:
        return Difference(f"it was empty, but has files on {best[0]}", excludes_sites=True)
    own_plausibility = plausibility([mine, *filter(mine.is_same, others.values())])
    if own_plausibility > best_plausibility:
        return Difference()  # The other hosts report the difference.
    return Difference(f"it is not the same directory as on {best[0]}", own_plausibility < best_plausibility)
