"""Unpack each kind of image source into a root file system. These functions block.

An archive's content determines whether it is a root file system or an image archive. An image's layers are applied in
order, and each must match its digest in the image's configuration.
"""

import hashlib
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import msgspec

from fofoca.tar.reader import ByteSource, TarReader
from node.base.notation.signal_names import is_systemd_halt_signal, signal_name
from node.images import config as image_config
from node.images.archive import image_archive, oci
from node.images.archive.decompress import open_decompressed
from node.images.archive.entries import ArchiveLimits, RootfsEntry, rebase_member
from node.images.archive.image_archive import ArchiveFile
from node.images.archive.layers import LayeredBuilder
from node.images.archive.oci import Layer
from node.images.archive.rootfs_builder import UNWRAPPED_NOTE, RootfsBuilder
from node.images.config import ImageConfig
from node.images.errors import ArchiveError

ROOTFS = b"rootfs"
"""The subdirectory in which LXC containers and Incus images store their files, next to their metadata."""

CancelCheck = Callable[[], None]
"""Called frequently during unpacking. Raises an exception if the operation has been cancelled."""


class UnpackedImage(msgspec.Struct, frozen=True):
    """The result of unpacking a source into a new root file system."""

    entries: list[RootfsEntry]
    config: ImageConfig = image_config.EMPTY
    stop_signal: str = ""
    """The stop signal, in the form that jobs use. It is not part of the image's digest."""
    notes: tuple[str, ...] = ()
    """Notes about entries that were changed or skipped."""
    volumes: tuple[str, ...] = ()
    """The paths of the image's `VOLUME` instructions. They are not part of its digest."""


Source = Callable[[Path, CancelCheck], UnpackedImage]
"""Creates and populates the directory of a root file system. Raises ArchiveError on failure."""


def from_root_tar(archive: Path, bounds: ArchiveLimits) -> Source:
    """Return a source that unpacks a root file system tar, such as another node's canonical tar."""
    return partial(_unpack_rootfs, archive, bounds)


def from_archive(archive: Path, bounds: ArchiveLimits) -> Source:
    def fill(rootfs: Path, check_cancelled: CancelCheck) -> UnpackedImage:
        scratch_directory = rootfs.with_name("packed")
        try:
            with open_decompressed(archive, bounds, check_cancelled) as content:
                archive_files = image_archive.collect(TarReader(content).members(), scratch_directory, bounds)
            plan = None if archive_files is None else oci.read_image_plan(archive_files)
            if plan is not None:
                return _unpack_layers(plan, rootfs, bounds, check_cancelled)
        finally:
            shutil.rmtree(scratch_directory, ignore_errors=True)
        return _unpack_rootfs(archive, bounds, rootfs, check_cancelled)

    return fill


def from_layers(config: ArchiveFile, layers: Sequence[ArchiveFile], bounds: ArchiveLimits) -> Source:

    def fill(rootfs: Path, check_cancelled: CancelCheck) -> UnpackedImage:
        return _unpack_layers(oci.make_plan(config, layers), rootfs, bounds, check_cancelled)

    return fill


def _unpack_rootfs(
    archive: Path, bounds: ArchiveLimits, rootfs: Path, check_cancelled: CancelCheck, directory: bytes = b""
) -> UnpackedImage:
    """Unpack a root file system from `directory` within the archive.

    If the root file system turns out to be under rootfs/, unpacking restarts with that directory.
    """
    builder = RootfsBuilder(rootfs, bounds)
    with open_decompressed(archive, bounds, check_cancelled) as content:
        reader = TarReader(content)
        for member in reader.members():
            if not directory or rebase_member(directory, member, bounds):
                builder.add(member)
        if not directory and builder.find_nested_root() == ROOTFS:
            shutil.rmtree(rootfs)
            return _unpack_rootfs(archive, bounds, rootfs, check_cancelled, ROOTFS)
        if directory:
            builder.notes.add(UNWRAPPED_NOTE, directory)
        return UnpackedImage(builder.finish(), image_config.decode(reader.config), notes=builder.notes.lines())


def _unpack_layers(
    plan: oci.ImagePlan, rootfs: Path, bounds: ArchiveLimits, check_cancelled: CancelCheck
) -> UnpackedImage:
    builder = LayeredBuilder(rootfs, bounds)
    for number, layer in enumerate(plan.layers, 1):
        builder.begin_layer()
        try:
            _add_layer(builder, layer, bounds, check_cancelled)
        except ArchiveError as error:
            raise ArchiveError(f"Cannot unpack layer {number} of {len(plan.layers)}. {error}") from error
    stop_signal = signal_name(plan.stop_signal)
    if is_systemd_halt_signal(plan.stop_signal):
        builder.notes.add(
            "the stop signal is systemd's (use --systemd if a script starts systemd)", plan.stop_signal.encode()
        )
    elif plan.stop_signal and not stop_signal:
        builder.notes.add("unsupported stop signal, replaced by TERM", plan.stop_signal.encode())
    return UnpackedImage(builder.finish(), plan.config, stop_signal, builder.notes.lines(), plan.volumes)


def _add_layer(builder: LayeredBuilder, layer: Layer, bounds: ArchiveLimits, check_cancelled: CancelCheck) -> None:
    with open_decompressed(layer.file.path, bounds, check_cancelled) as content:
        hashing = _HashingReader(content)
        for member in TarReader(hashing, needs_end_mark=False).members():
            builder.add(member)
    if hashing.digest != layer.content_digest:
        raise ArchiveError(
            f"The layer has the digest {hashing.digest}, but the configuration specifies {layer.content_digest}."
        )


class _HashingReader:
    """Passes bytes through and computes their digest."""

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
