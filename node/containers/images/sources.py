"""Unpacks what a user brings into an image's files, with one function for each kind of source. Blocking.

An archive is a root file system or a packed image, by what is in it; a packed image's layers are unpacked one upon the
other, and each must be what the image's configuration says it is.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import msgspec

from node.base.notation.signal_names import is_systemds, signal_name
from node.containers.images import config as image_config
from node.containers.images.archive import image_archive, oci
from node.containers.images.archive.decompress import decompressed
from node.containers.images.archive.entries import Bounds, Entry, inside
from node.containers.images.archive.image_archive import PackedFile
from node.containers.images.archive.layers import LayeredBuilder
from node.containers.images.archive.oci import Layer
from node.containers.images.archive.rootfs_builder import UNWRAPPED_NOTE, RootfsBuilder
from node.containers.images.archive.tar_reader import ByteSource, TarReader
from node.containers.images.config import ImageConfig
from node.containers.images.errors import ArchiveError

ROOTFS = b"rootfs"
"""Where LXC keeps a container's files, and Incus an image's, with what is said of them beside it."""

Pulse = Callable[[], None]
"""Called often. Raises once the result is not wanted any more."""


class Content(msgspec.Struct, frozen=True):
    """What was put into a new root file system."""

    entries: list[Entry]
    config: ImageConfig = image_config.EMPTY
    stop_signal: str = ""
    """What asks its command to end, as jobs have it; no part of the image's digest."""
    notes: tuple[str, ...] = ()
    """What was changed or left out."""


Source = Callable[[Path, Pulse], Content]
"""Fills a root file system's folder, which it makes; raises ArchiveError."""


def from_root_tar(archive: Path, bounds: Bounds) -> Source:
    """Return the source that unpacks a root file system's tar, such as another node's canonical one."""
    return partial(_plain, archive, bounds)


def from_archive(archive: Path, bounds: Bounds) -> Source:
    def fill(rootfs: Path, pulse: Pulse) -> Content:
        files = rootfs.with_name("packed")
        try:
            with decompressed(archive, bounds, pulse) as content:
                packed = image_archive.collect(TarReader(content).members(), files, bounds)
            if packed is not None and (plan := oci.read(packed)) is not None:
                return _layered(plan, rootfs, bounds, pulse)
        finally:
            shutil.rmtree(files, ignore_errors=True)
        return _plain(archive, bounds, rootfs, pulse)

    return fill


def from_layers(config: PackedFile, layers: Sequence[PackedFile], bounds: Bounds) -> Source:

    def fill(rootfs: Path, pulse: Pulse) -> Content:
        return _layered(oci.plan(config, layers), rootfs, bounds, pulse)

    return fill


def _plain(archive: Path, bounds: Bounds, rootfs: Path, pulse: Pulse, folder: bytes = b"") -> Content:
    """Unpack a root file system. `folder`: where it lies in the archive; found out, and then begun anew."""
    builder = RootfsBuilder(rootfs, bounds)
    with decompressed(archive, bounds, pulse) as content:
        reader = TarReader(content)
        for member in reader.members():
            if not folder or inside(folder, member, bounds):
                builder.add(member)
        if not folder and builder.folder_with_all() == ROOTFS:
            shutil.rmtree(rootfs)
            return _plain(archive, bounds, rootfs, pulse, ROOTFS)
        if folder:
            builder.notes.add(UNWRAPPED_NOTE, folder)
        return Content(builder.finish(), image_config.decode(reader.config), notes=builder.notes.lines())


def _layered(plan: oci.ImagePlan, rootfs: Path, bounds: Bounds, pulse: Pulse) -> Content:
    builder = LayeredBuilder(rootfs, bounds)
    for number, layer in enumerate(plan.layers, 1):
        builder.begin_layer()
        try:
            _add_layer(builder, layer, bounds, pulse)
        except ArchiveError as error:
            raise ArchiveError(f"Cannot unpack layer {number} of {len(plan.layers)}. {error}") from error
    stop_signal = signal_name(plan.stop_signal)
    if is_systemds(plan.stop_signal):
        builder.notes.add(
            "the stop signal is systemd's (use --systemd if a script starts systemd)", plan.stop_signal.encode()
        )
    elif plan.stop_signal and not stop_signal:
        builder.notes.add("unsupported stop signal, replaced by TERM", plan.stop_signal.encode())
    return Content(builder.finish(), plan.config, stop_signal, builder.notes.lines())


def _add_layer(builder: LayeredBuilder, layer: Layer, bounds: Bounds, pulse: Pulse) -> None:
    with decompressed(layer.file.path, bounds, pulse) as content:
        hashing = _Hashing(content)
        for member in TarReader(hashing, needs_end_mark=False).members():
            builder.add(member)
    if hashing.digest != layer.content_digest:
        raise ArchiveError(
            f"The layer has the digest {hashing.digest}, but the configuration specifies {layer.content_digest}."
        )


class _Hashing:
    """Passes bytes on and keeps their digest."""

    def __init__(self, inner: ByteSource) -> None:
        self._inner = inner
        self._digest = hashlib.sha256()

    @property
    def digest(self) -> str:
        return f"sha256:{self._digest.hexdigest()}"

    def read(self, size: int, /) -> bytes:
        content = self._inner.read(size)
        self._digest.update(content)
        return content
