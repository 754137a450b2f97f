"""Find the images and files that a restored cluster needs, and write them into a new host's data directory.

The agent must be stopped, and all calls block. Content is streamed, and verified against its digest.
"""

import hashlib
import os
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import BinaryIO, Protocol

import trio
from msgspec.structs import replace

from cluster.store.replica import Record
from node.config.sections import ImagesSection
from node.features.backup import archive
from node.features.backup.archive import Archive, BackupError, BackupSummary, ClusterBackup, Secret
from node.features.backup.missing import needed_archives
from node.files.store import archive_path
from node.host.durable_file import sync_directory
from node.images import disk_layout
from node.images.errors import ImageError
from node.images.names import IMAGE_NAMES
from node.images.store import ImageStore
from node.store.maintenance import decodable

CHUNK_BYTES = 1 << 20

Contents = Iterator[tuple[Archive, Iterable[bytes]]]


class Source(Protocol):
    """A place that can have images and files."""

    def has(self, item: Archive) -> bool: ...

    def read(self, items: Collection[Archive]) -> Contents: ...


class BackupSource:
    """The attachments of a verified backup."""

    def __init__(self, path: Path, secret: Secret, attached: Iterable[Archive]) -> None:
        self._path = path
        self._secret = secret
        self._attached = set(attached)

    def has(self, item: Archive) -> bool:
        return item in self._attached

    def read(self, items: Collection[Archive]) -> Contents:
        return archive.read_attachments(self._path, self._secret, items)


class FileStoreSource:
    """A directory with the layout of a node's file store."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def has(self, item: Archive) -> bool:
        if item.is_image or not (path := archive_path(self._root, *item)).is_file():
            return False
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest() == path.name

    def read(self, items: Collection[Archive]) -> Contents:
        for item in items:
            with archive_path(self._root, *item).open("rb") as file:
                yield item, chunks_of(file)


class DataDirectorySource:
    """The data directory of an old host."""

    def __init__(self, root: Path) -> None:
        self._images = root / "images"
        self._files = FileStoreSource(root / "files")

    def has(self, item: Archive) -> bool:
        if item.is_image:
            return disk_layout.read_metadata(self._images / disk_layout.hex_of(item.digest)) is not None
        return self._files.has(item)

    def read(self, items: Collection[Archive]) -> Contents:
        yield from self._files.read([item for item in items if not item.is_image])
        for item in items:
            if item.is_image:
                yield item, self._export(self._images / disk_layout.hex_of(item.digest))

    @staticmethod
    def _export(directory: Path) -> Iterator[bytes]:
        metadata = disk_layout.read_metadata(directory)
        if metadata is not None:
            yield from disk_layout.read_canonical_tar(directory, metadata).stream(0)


def chunks_of(file: BinaryIO) -> Iterator[bytes]:
    return iter(partial(file.read, CHUNK_BYTES), b"")


def image_names(backup: ClusterBackup) -> dict[Archive, list[Record]]:
    """Return the records of the names of each imported image."""
    names: dict[Archive, list[Record]] = {}
    for record, entry in decodable(IMAGE_NAMES, backup.image_names or ()):
        names.setdefault(Archive.of_image(entry.digest), []).append(record)
    return names


def needed(backup: ClusterBackup, summary: BackupSummary) -> set[Archive]:
    """Return the workloads' data, and every imported image, because settings and scripts refer to images by name."""
    return needed_archives(summary.needs) | image_names(backup).keys()


def _saved_names(backup: ClusterBackup, saved: Collection[Archive]) -> list[Record]:
    return [record for image, records in image_names(backup).items() if image in saved for record in records]


def missing_images(backup: ClusterBackup, saved: Collection[Archive]) -> list[str]:
    """Return the names of the imported images that are not among `saved`."""
    return sorted(set(backup.images) - {record.name for record in _saved_names(backup, saved)})


def with_image_names(backup: ClusterBackup, saved: Collection[Archive]) -> ClusterBackup:
    """Add the names of the saved images to the objects. A name without content would only make jobs wait."""
    return replace(backup, objects=(*backup.objects, *_saved_names(backup, saved)))


def locate(items: Iterable[Archive], sources: Sequence[Source]) -> dict[Source, set[Archive]]:
    """Assign each item to the first source that has it, if any. Raises OSError."""
    supplies: dict[Source, set[Archive]] = {}
    for item in items:
        source = next((source for source in sources if source.has(item)), None)
        if source is not None:
            supplies.setdefault(source, set()).add(item)
    return supplies


def restore(supplies: Mapping[Source, set[Archive]], files: Path, images: Path, settings: ImagesSection) -> None:
    """Store the items durably in a file store and an image store. Raises BackupError or OSError."""

    async def restore_all() -> None:
        store = await ImageStore.open(images, disk_bytes_max=settings.disk_bytes_max, share_files=settings.share_files)
        for source, items in supplies.items():
            for item, chunks in source.read(items):
                if item.is_image:
                    await _restore_image(store, item.digest, chunks)
                else:
                    _restore_file(files, item, chunks)

    if supplies:
        trio.run(restore_all)


async def _restore_image(store: ImageStore, digest: str, chunks: Iterable[bytes]) -> None:
    async def open_stream(offset: int) -> AsyncIterator[bytes]:
        if offset:
            raise ImageError("It cannot be read or written completely. Check the disks and their free space.")
        for chunk in chunks:
            yield chunk

    try:
        await store.fetch(digest, open_stream)
    except ImageError as error:
        raise BackupError(f"Cannot store the image {digest}. {error}") from None


def _restore_file(store: Path, item: Archive, chunks: Iterable[bytes]) -> None:
    target = archive_path(store, *item)
    store.mkdir(mode=0o700, exist_ok=True)
    target.parent.mkdir(exist_ok=True)
    temporary = target.with_suffix(".new")  # The source can be the target itself.
    with temporary.open("wb") as file:
        file.writelines(chunks)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(target)
    sync_directory(target.parent)
    sync_directory(store)
