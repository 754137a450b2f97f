"""Builds a root file system from layers: each adds to, replaces and removes what those below it left.

The rules of OCI's "Image Layer Filesystem Changeset": `.wh.NAME` removes NAME of lower layers, `.wh..wh..opq` all that
lower layers have in its directory; neither touches what its own layer brings, wherever it stands in the archive. All
else is as in `rootfs_builder`; what lies below a lower layer's link goes where that leads in the image. aufs's own
records (`.wh..wh.plnk` and the like), which old tools left in layers, are passed over.
"""

from __future__ import annotations

from node.containers.images.archive.entries import Member, format_name, normalize_path
from node.containers.images.archive.rootfs_builder import Inode, RootfsBuilder, join_path, wrap_os_errors
from node.containers.images.errors import ArchiveError

WHITEOUT = b".wh."
OPAQUE = b".wh..wh..opq"
AUFS = b".wh..wh."


class LayeredBuilder(RootfsBuilder):
    """Takes the members of one layer after `begin_layer`, lowest layer first."""

    _layer_paths: set[bytes]
    """What the present layer has brought."""

    def begin_layer(self) -> None:
        """All that is there belongs to lower layers now."""
        self._layer_paths = set()

    def add(self, member: Member) -> None:
        """Create one entry, or remove what a whiteout names; raises ArchiveError."""
        path = normalize_path(member.name, self._bounds) if WHITEOUT in member.name else b""
        if any(part.startswith(WHITEOUT) for part in path.split(b"/")):
            self._count_entry(member.name)
            with wrap_os_errors(member.name):
                self._apply_whiteout(path)
        else:
            super().add(member)

    def _apply_whiteout(self, path: bytes) -> None:
        directory, _, name = path.rpartition(b"/")
        if name == OPAQUE:
            # A link in the directory's place has nothing below it: the layer brings a directory of its own instead.
            directory = self._resolve_parents(directory)
            for child in list(self._children.get(directory, ())):
                self._remove(join_path(directory, child), self._layer_paths)
            return
        if any(part.startswith(AUFS) for part in path.split(b"/")):
            return
        target = name.removeprefix(WHITEOUT)
        if not name.startswith(WHITEOUT) or target in (b"", b".", b".."):
            raise ArchiveError(
                f"The whiteout {format_name(path)} is not valid. A whiteout must name one entry in its own directory."
            )
        self._remove(self._resolve_parents(join_path(directory, target)), self._layer_paths)

    def _record(self, path: bytes, node: Inode) -> None:
        super()._record(path, node)
        self._layer_paths.add(path)
