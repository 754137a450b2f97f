"""Builds a root file system from layers: each adds to, replaces and removes what those below it left.

The rules of OCI's "Image Layer Filesystem Changeset": `.wh.NAME` removes NAME of lower layers, `.wh..wh..opq` all that
lower layers have in its directory; neither touches what its own layer brings, wherever it stands in the archive. All
else is as in `rootfs_builder`; what lies below a lower layer's link goes where that leads in the image. aufs's own
records (`.wh..wh.plnk` and the like), which old tools left in layers, are passed over.
"""

from __future__ import annotations

from node.containers.images.archive.entries import Member, checked_path, shown
from node.containers.images.archive.rootfs_builder import Node, RootfsBuilder, joined, naming
from node.containers.images.errors import ArchiveError

WHITEOUT = b".wh."
OPAQUE = b".wh..wh..opq"
AUFS = b".wh..wh."


class LayeredBuilder(RootfsBuilder):
    """Takes the members of one layer after `begin_layer`, lowest layer first."""

    _fresh: set[bytes]
    """What the present layer has brought."""

    def begin_layer(self) -> None:
        """All that is there belongs to lower layers now."""
        self._fresh = set()

    def add(self, member: Member) -> None:
        """Create one entry, or remove what a whiteout names; raises ArchiveError."""
        path = checked_path(member.name, self._bounds) if WHITEOUT in member.name else b""
        if any(part.startswith(WHITEOUT) for part in path.split(b"/")):
            self._count_entry(member.name)
            with naming(member.name):
                self._white_out(path)
        else:
            super().add(member)

    def _white_out(self, path: bytes) -> None:
        folder, _, name = path.rpartition(b"/")
        if name == OPAQUE:
            # A link in the directory's place has nothing below it: the layer brings a directory of its own instead.
            folder = self._behind_links(folder)
            for child in list(self._names.get(folder, ())):
                self._remove(joined(folder, child), self._fresh)
            return
        if any(part.startswith(AUFS) for part in path.split(b"/")):
            return
        target = name.removeprefix(WHITEOUT)
        if not name.startswith(WHITEOUT) or target in (b"", b".", b".."):
            raise ArchiveError(
                f"The whiteout {shown(path)} is not valid. A whiteout must name one entry in its own directory."
            )
        self._remove(self._behind_links(joined(folder, target)), self._fresh)

    def _keep(self, path: bytes, node: Node) -> None:
        super()._keep(path, node)
        self._fresh.add(path)
