"""Decide whether a host's `homes` is the same directory as that of the other hosts.

Each host publishes a `Directory`. If they differ, the hosts with the most plausible one keep running sites. Directories
that are equally plausible, such as a separate one on each host, exclude no host.
"""

import posixpath
import re
import zlib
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
    sources: frozenset[int] = frozenset()
    """The `source_digests` of a remote directory without a marker. Release 0.10 publishes none."""

    def to_label(self) -> str:
        """Return a short text, because all labels of a node must fit in its gossiped state."""
        sources = "".join(f",{source:X}" for source in sorted(self.sources))  # Capital letters are not flags.
        return f"{self.marker}:{self.inode:x}:{'r' * self.is_remote}{'f' * self.has_files}{sources}"

    @classmethod
    def from_label(cls, text: str) -> Directory:
        marker, inode, rest = text.split(":")
        flags, *sources = rest.split(",")
        return cls(marker, int(inode, 16), "r" in flags, "f" in flags, frozenset(int(each, 16) for each in sources))

    def is_same(self, other: Directory) -> bool:
        if self.marker or other.marker:  # A host that cannot write a marker still reads one.
            return self.marker == other.marker
        if self.sources and other.sources and self.sources.isdisjoint(other.sources):
            return False  # The inode number alone proves little, because the root of every ext4 has the same one.
        return self.is_remote and other.is_remote and (self.inode, self.has_files) == (other.inode, other.has_files)


def source_digests(source: str, options: str, below: str) -> frozenset[int]:
    """Return the digests of a directory's location on its file server, by the server's name and by its address.

    `source` and `options` are those of the mount, and `below` is the directory's path relative to the mount point.
    """
    server, _, export = source.partition(":/")
    path = posixpath.normpath(f"/{export}/{below}".replace("//", "/"))
    servers = (server, *re.findall(r"(?:^|,)addr=([^,]+)", options))
    return frozenset(zlib.crc32(f"{name}:{path}".encode(errors="replace")) for name in servers)


class Difference(NamedTuple):
    reason: str = ""
    excludes_sites: bool = False


def compare(mine: Directory, others: Mapping[str, Directory]) -> Difference:
    """Return how this host's directory differs from those of the other hosts, which are given by name."""
    different = {node: other for node, other in others.items() if other.has_files and not mine.is_same(other)}
    if not different:
        return Difference()
    groups: dict[str, list[str]] = {}
    for node, other in sorted(different.items()):
        first = next((first for first in groups if different[first].is_same(other)), node)
        groups.setdefault(first, []).append(node)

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
