"""Create, verify, list and remove stored images on disk. These functions block, so the store calls them from threads.

    images/
        names.json                  {"busybox:latest": "sha256:..."}
        <64 hex digits>/            one image, complete as soon as it has this name
            image.json              size, import time and run configuration (mtime: last use)
            entries.msgpack         sorted entries, with the archive's owners and modes
            rootfs/                 the files, which can be hard links into other images (`shared_files.py`)
        incoming/                   unfinished work, cleared on startup except for partial downloads
        pulls/blobs/                manifests and layers from registries (`blob_cache.py`)

A crash leaves either a complete image or none. An image is built under incoming/, synced and renamed, and then the
rename is synced. The rootfs must never be modified, because all containers on this node share it.
"""

import ctypes
import hashlib
import os
import re
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from node.host.durable_file import closing_fd, sync_directory
from node.host.mounts.mount_calls import list_mount_points
from node.images import config as image_config
from node.images import shared_files
from node.images.archive.canonical_tar import CanonicalTar
from node.images.config import EMPTY, ImageConfig
from node.images.errors import ImageError, ImageInUse, storage_error
from node.images.reference import DIGEST_PREFIX
lazy from node.images.sources import CancelCheck, Source, UnpackedImage

FORMAT = 1
PARTIAL_NAME = re.compile(r"[0-9a-f]{64}\.part")


class ImageMetadata(msgspec.Struct, frozen=True):
    """The metadata of a stored image, independent of its names."""

    digest: str
    size_bytes: int
    """The total size of the image's files."""
    imported_unix_s: int
    format: int = FORMAT
    config: ImageConfig = EMPTY
    fetched: bool = False
    """Whether this is a copy from another node. That node retains the image."""
    pulled: tuple[str, ...] = ()
    """The image's registry digests, each with its platform. The image can be pulled again under these."""
    stop_signal: str = ""


class BuiltImage(NamedTuple):
    """An image that is complete but not yet published."""

    metadata: ImageMetadata
    content: "UnpackedImage"
    saved_bytes: int
    """The size of the files that it shares with stored images."""


def build(
    directory: Path,
    source: Source,
    check_cancelled: CancelCheck,
    *,
    fetched: bool = False,
    pulled: tuple[str, ...] = (),
    share_with: Sequence[Path] = (),
) -> BuiltImage:
    """Build an image in a new directory and sync it, without publishing it. Raises ArchiveError on failure.

    `share_with` lists the directories of the stored images whose identical files the new image reuses.
    """
    with _wrap_os_errors("Cannot store the image"):
        directory.mkdir(mode=0o700)
        content = source(directory / "rootfs", check_cancelled)
        metadata = ImageMetadata(
            digest=_digest(content, directory / "rootfs", check_cancelled),
            size_bytes=sum(entry.size_bytes for entry in content.entries),
            imported_unix_s=int(time.time()),
            config=content.config,
            fetched=fetched,
            pulled=pulled,
            stop_signal=content.stop_signal,
        )
        (directory / "entries.msgpack").write_bytes(msgspec.msgpack.encode(content.entries))
        (directory / "image.json").write_bytes(_encode_metadata(metadata))
        saved_bytes = 0
        if share_with and all(path.name != hex_of(metadata.digest) for path in share_with):
            saved_bytes = shared_files.link_identical_files(directory, share_with, check_cancelled)
        _sync_file_system(directory)
    return BuiltImage(metadata, content, saved_bytes)


def publish(directory: Path, images: Path, metadata: ImageMetadata) -> ImageMetadata:
    """Move a built image to its final path, and return the stored metadata.

    If the same content is already stored, the new copy is discarded. A damaged copy is replaced, and its files are
    deleted the next time the store opens.
    """
    final = images / hex_of(metadata.digest)
    existing = read_metadata(final)
    if existing is not None:
        shutil.rmtree(directory)
        return existing
    if final.exists():
        unpublish(final, images / "incoming")
    with _wrap_os_errors("Cannot store the image"):
        directory.rename(final)
        sync_directory(images)
    return metadata


def write_metadata(images: Path, metadata: ImageMetadata) -> None:
    """Replace a stored image's metadata atomically and durably."""
    with _wrap_os_errors("Cannot store the image's metadata"):
        _replace(images, images / hex_of(metadata.digest) / "image.json", _encode_metadata(metadata))


def _encode_metadata(metadata: ImageMetadata) -> bytes:
    return msgspec.json.encode(msgspec.structs.replace(metadata, config=image_config.to_stored(metadata.config)))


def read_metadata(directory: Path) -> ImageMetadata | None:
    """Read image.json. Return None if the directory is not an image that this version can use."""
    try:
        metadata = msgspec.json.decode((directory / "image.json").read_bytes(), type=ImageMetadata)
        metadata = msgspec.structs.replace(metadata, config=image_config.from_stored(metadata.config))
    except OSError, msgspec.DecodeError:
        return None
    usable = metadata.format == FORMAT and hex_of(metadata.digest) == directory.name and (directory / "rootfs").is_dir()
    return metadata if usable else None


def last_used_unix_s(directory: Path) -> float:
    """Return when the image was last acquired, released or imported."""
    return (directory / "image.json").stat().st_mtime


def mark_used(directory: Path) -> None:
    """Record that the image is in use now. Disk errors are ignored."""
    with suppress(OSError):
        os.utime(directory / "image.json")


def read_canonical_tar(directory: Path, metadata: ImageMetadata) -> CanonicalTar:
    try:
        entries = shared_files.read_entries(directory)
    except (OSError, msgspec.DecodeError) as error:
        raise ImageError(
            f"The stored image is damaged: cannot read {directory.name}/entries.msgpack: {error}."
        ) from error
    return CanonicalTar(entries, directory / "rootfs", image_config.encode(metadata.config))


def unpublish(directory: Path, incoming: Path) -> Path:
    """Durably move a stored image out of the store, and return the new path for the caller to delete.

    Raises ImageInUse if anything is mounted inside the image, because deleting it would descend into the mount.
    """
    mounted = _mount_below(directory)
    if mounted is not None:
        raise ImageInUse(f"Cannot remove the image: {mounted} is mounted inside it. Unmount it first.")
    trash_path = incoming / f"{directory.name}.removed"
    with _wrap_os_errors(f"Cannot remove image {directory.name}"):
        directory.rename(trash_path)
        sync_directory(directory.parent)
    return trash_path


def write_names(images: Path, names: dict[str, str]) -> None:
    """Replace names.json atomically and durably."""
    with _wrap_os_errors("Cannot store the image's name"):
        _replace(images, images / "names.json", msgspec.json.format(msgspec.json.encode(names, order="sorted")))


def _replace(images: Path, path: Path, content: bytes) -> None:
    temporary = images / "incoming" / path.name
    with temporary.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    temporary.rename(path)
    sync_directory(path.parent)


def read_names(images: Path) -> dict[str, str]:
    try:
        return msgspec.json.decode((images / "names.json").read_bytes(), type=dict[str, str])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        raise ImageError(
            f"{images}/names.json is damaged: {error}. Move the file aside and name the images again."
        ) from error


def hex_of(digest: str) -> str:
    """Return a digest without its prefix, which is the name of the image's directory."""
    return digest.removeprefix(DIGEST_PREFIX)


def clear_incoming(incoming: Path) -> None:
    """Remove unfinished work left by a crash. Partial downloads are retained so that they can be resumed."""
    incoming.mkdir(mode=0o700, exist_ok=True)
    for path in incoming.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        elif not PARTIAL_NAME.fullmatch(path.name):
            path.unlink(missing_ok=True)


def _digest(content: UnpackedImage, rootfs: Path, check_cancelled: CancelCheck) -> str:
    digest = hashlib.sha256()
    for piece in CanonicalTar(content.entries, rootfs, image_config.encode(content.config)).stream():
        check_cancelled()
        digest.update(piece)
    return DIGEST_PREFIX + digest.hexdigest()


def _sync_file_system(directory: Path) -> None:
    # One syncfs instead of an fsync for each of ten thousand files.
    with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY)) as directory_fd:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.syncfs(directory_fd) != 0:
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code), str(directory))


@contextmanager
def _wrap_os_errors(failure: str) -> Iterator[None]:
    """Turn the disk's refusal into an ImageError."""
    try:
        yield
    except OSError as error:
        raise storage_error(f"{failure} ({error.filename})" if error.filename else failure, error) from error


def _mount_below(directory: Path) -> str | None:
    prefix = str(directory.resolve()) + "/"
    for mount_point in list_mount_points():
        if mount_point.startswith(prefix):
            return mount_point
    return None
