"""Build a root file system from layers, each of which can add, replace and remove entries of lower layers.

This module follows OCI's "Image Layer Filesystem Changeset". The whiteout `.wh.NAME` removes NAME from lower layers.
The opaque whiteout `.wh..wh..opq` removes all entries that lower layers have in its directory. Neither affects entries
of its own layer, regardless of their order in the archive.

The rules of `rootfs_builder.py` apply otherwise. An entry below a lower layer's symlink is created where that symlink
leads within the image. aufs metadata that old tools left in layers, such as `.wh..wh.plnk`, is ignored.
"""

from fofoca.tar.members import ArchiveMember, format_name
from node.images.archive.entries import normalize_path
from node.images.archive.rootfs_builder import Inode, RootfsBuilder, join_path, wrap_os_errors
from node.images.errors import ArchiveError

WHITEOUT = b".wh."
OPAQUE = b".wh..wh..opq"
AUFS = b".wh..wh."


class LayeredBuilder(RootfsBuilder):
    """A builder that applies layers, lowest first. Call `begin_layer` before adding each layer's members."""

    _layer_paths: set[bytes]
    """The paths that the current layer has added."""

    def begin_layer(self) -> None:
        """Start a new layer. All existing entries now belong to lower layers."""
        self._layer_paths = set()

    def add(self, member: ArchiveMember) -> None:
        """Create an entry or apply a whiteout. Raises ArchiveError if the member is invalid."""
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
            # Do not follow a symlink at the directory's own path. The layer replaces it with a directory.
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
