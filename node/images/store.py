"""A node's image store: read-only root file systems by digest, with names and reference counts.

The store manages the images directory (see `disk_layout.py`) and its size limit. When space is needed, unused images
are evicted in least-recently-used order (see `eviction.py`). Callers supply a function that opens a peer's stream, and
`acquire` an image while a container uses it. All slow work runs in threads, and the event loop only updates the index.

An image's digest is the SHA-256 hash of its canonical tar, which is what `export` yields. `fofoca image export X |
sha256sum` prints it.

Never follow symlinks under `rootfs()` on the host, because the image's author controls their targets.
"""

import itertools
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.errors import Busy
from node.config.sections import ImagesSection
from node.images import build as image_build
from node.images import disk_layout, shared_files
from node.images.archive.canonical_tar import CanonicalTar
from node.images.archive.entries import ArchiveLimits
from node.images.archive.image_archive import ArchiveFile
from node.images.blob_cache import BlobCache
from node.images.build import BuildRequest
from node.images.config import EMPTY, ImageConfig
from node.images.disk_layout import ImageMetadata
from node.images.downloads import OpenStream, SharedFetches, download
from node.images.errors import ArchiveError, ImageError, ImageInUse
from node.images.eviction import ImageSpace, ImageUseCounts, UnusedImage
from node.images.reference import DIGEST_PREFIX, ImageName, is_digest, parse_digest, parse_image_name
lazy from node.images import sources
lazy from node.images.sources import Source

IMPORTS_AT_ONCE_MAX = 2
EXPORT_CHUNK_BYTES = 1024 * 1024
DISK_BYTES_MAX = 64 << 30
LAYER_CACHE_BYTES_MAX = 10 << 30
TAR_ENTRY_BYTES_MAX = 4 << 10
"""The maximum overhead of a tar entry, including long names."""
SHARING_IMAGES_MAX = 32
"""The number of recently used images that are searched for the files of a new image."""
EXPORT = "an export"

log = logs.get("images")


@dataclass(frozen=True, slots=True)
class Image:
    """A stored image under one of its names. `name` and `tag` are "" for an unnamed image."""

    name: str
    tag: str
    digest: str
    size_bytes: int
    imported_unix_s: int
    last_used_unix_s: float = field(default=0.0, compare=False)
    fetched: bool = False
    config: ImageConfig = EMPTY
    users: tuple[str, ...] = ()
    percent: int = 100
    """The percentage that has been downloaded."""
    stop_signal: str = ""
    notes: tuple[str, ...] = ()
    """Notes about entries that a new import changed or skipped."""
    volumes: tuple[str, ...] = ()
    """The `VOLUME` paths of a new import."""


class ImageStore:
    """The images stored on one node. Create it with `open`.

    Before an unused image is evicted, `space.expendable` is called to confirm that the cluster does not need it.
    """

    def __init__(
        self,
        directory: Path,
        bounds: ArchiveLimits | None = None,
        disk_bytes_max: int = DISK_BYTES_MAX,
        on_remove: Callable[[Path], None] = lambda _rootfs: None,
        *,
        share_files: bool = True,
    ) -> None:
        self._directory = directory
        self._incoming = directory / "incoming"
        self.blobs = BlobCache(directory / "pulls/blobs")
        self.blob_bytes_max = LAYER_CACHE_BYTES_MAX
        bounds = bounds or ArchiveLimits()
        # Stop reading and unpacking an image that can never fit, because it occupies the disk in the meantime.
        self._bounds = replace(bounds, total_bytes_max=min(bounds.total_bytes_max, disk_bytes_max))
        self._archive_bytes_max = min(bounds.total_bytes_max, disk_bytes_max + bounds.entries_max * TAR_ENTRY_BYTES_MAX)
        self._stored: dict[str, ImageMetadata] = {}
        self._names: dict[ImageName, str] = {}
        self._uses = ImageUseCounts(lambda digest: disk_layout.mark_used(self._directory / disk_layout.hex_of(digest)))
        self.space = ImageSpace(disk_bytes_max, lambda: self.stored_bytes, self.idle, self.remove_idle, self._measure)
        self._share_files = share_files
        self._saved_bytes: int | None = None
        """The space that shared files save. It is first measured when space is insufficient, which reads all inodes."""
        self._building = False
        self.on_remove = on_remove
        """Called in a thread before an image's files are removed."""
        self._subscribers: list[Callable[[], None]] = []
        self._fetches = SharedFetches(self._incoming, self._archive_bytes_max)
        self._index_lock = trio.Lock()
        self._builders = trio.CapacityLimiter(IMPORTS_AT_ONCE_MAX)
        self._serial = itertools.count()
        self._exporting: tuple[str, CanonicalTar] | None = None

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the set of stored images changes."""
        self._subscribers.append(callback)

    def _notify_subscribers(self) -> None:
        for callback in self._subscribers:
            callback()

    @classmethod
    async def open(
        cls,
        directory: Path,
        bounds: ArchiveLimits | None = None,
        disk_bytes_max: int = DISK_BYTES_MAX,
        on_remove: Callable[[Path], None] = lambda _rootfs: None,
        *,
        share_files: bool = True,
    ) -> ImageStore:
        """Open or create the store in `directory`, and clean up after any crash."""
        store = cls(directory, bounds, disk_bytes_max, on_remove, share_files=share_files)
        await trio.to_thread.run_sync(store._load)
        return store

    def images(self) -> list[Image]:
        """Return one entry per name, sorted, followed by the unnamed images."""
        named = [self._image(self._stored[digest], name) for name, digest in sorted(self._names.items())]
        unnamed = set(self._stored) - set(self._names.values())
        return named + [self._image(self._stored[digest]) for digest in sorted(unnamed)]

    def resolve(self, reference: str) -> Image | None:
        """Look up NAME, NAME:TAG or sha256:DIGEST. Return None if it is absent.

        Raises ImageError for an invalid name.
        """
        if is_digest(reference):
            metadata = self._stored.get(reference)
            return self._image(metadata) if metadata else None
        name = parse_image_name(reference)
        digest = self._names.get(name)
        return self._image(self._stored[digest], name) if digest else None

    def rootfs(self, digest: str) -> Path:
        """Return the directory to mount read-only. Call `acquire` first."""
        self._require(digest)
        return self._directory / disk_layout.hex_of(digest) / "rootfs"

    def metadata(self, digest: str) -> ImageMetadata:
        self._require(digest)
        return self._stored[digest]

    def is_named(self, digest: str) -> bool:
        return digest in self._names.values()

    async def forget_name(self, name: str) -> None:
        async with self._index_lock:
            removed = parse_image_name(name)
            if removed in self._names:
                await self._set_names(
                    {image_name: digest for image_name, digest in self._names.items() if image_name != removed}
                )

    def acquire(self, digest: str, user: str = "somebody") -> None:
        """Protect the image from removal until the matching `release`. `user` appears in messages."""
        self._require(digest)
        self._uses.acquire(digest, user)

    def release(self, digest: str, user: str = "somebody") -> None:
        self._uses.release(digest, user)

    def users(self, digest: str) -> list[str]:
        return self._uses.users(digest)

    def idle(self) -> list[UnusedImage]:
        """Return the unused images, least recently used first."""
        unused = [
            UnusedImage(digest, metadata.size_bytes, self._uses.last_unix_s(digest), metadata.fetched)
            for digest, metadata in self._stored.items()
            if digest not in self._uses
        ]
        return sorted(unused, key=lambda idle: idle.last_used_unix_s)

    @property
    def stored_bytes(self) -> int:
        """The size of all images. A shared file counts once if the store has been measured."""
        return sum(metadata.size_bytes for metadata in self._stored.values()) - (self._saved_bytes or 0)

    async def _measure(self) -> None:
        async with self._index_lock:
            if self._saved_bytes is None:
                directories = [self.rootfs(digest).parent for digest in self._stored]
                self._saved_bytes = await trio.to_thread.run_sync(shared_files.measure_saved_bytes, directories)

    def recent_directories(self) -> list[Path]:
        """Return the directories of the most recently used images, the latest first."""
        digests = sorted(self._stored, key=self._uses.last_unix_s, reverse=True)
        return [self.rootfs(digest).parent for digest in digests[:SHARING_IMAGES_MAX]]

    def fetching(self) -> dict[str, tuple[int, int]]:
        """Return the bytes received and the total bytes (0 if unknown) for each image that is being fetched."""
        return {DIGEST_PREFIX + key: progress for key, progress in self._fetches.progress().items()}

    async def import_tar(self, name: str, stream: AsyncIterator[bytes]) -> Image:
        """Import a root file system or an image archive under NAME[:TAG].

        The tar may be uncompressed or compressed with gzip, bzip2, xz or zstd. An existing name is reassigned to the
        new content. If ArchiveError is raised, nothing was stored.
        """
        image_name = parse_image_name(name)
        archive = self._new_path("tar")
        try:
            await download(archive, stream, self._archive_bytes_max)
            return await self._import_source(sources.from_archive(archive, self._bounds), image_name)
        finally:
            await _run_in_thread_shielded(partial(archive.unlink, missing_ok=True))

    # --- registry pulls

    def pulled(self, key: str) -> Image | None:
        for metadata in self._stored.values():
            if key in metadata.pulled:
                return self._image(metadata)
        return None

    @property
    def pull_bytes_max(self) -> int:
        return self._archive_bytes_max

    async def free_space(self, size_bytes: int) -> None:
        """Evict images until `size_bytes` fit. Raises NoSpace if that is impossible."""
        async with self.space.reserve(size_bytes):
            await self.trim_blobs()

    async def trim_blobs(self) -> None:
        """Shrink the layer cache to its own limit, and to the space that the images leave free."""
        await self.blobs.trim(min(self.blob_bytes_max, self.space.free_bytes))

    async def import_pulled(self, key: str, config: ArchiveFile, layers: Sequence[ArchiveFile]) -> Image:
        """Import a pulled image. Raises ArchiveError on failure."""
        return await self._import_source(sources.from_layers(config, layers, self._bounds), name=None, pulled=(key,))

    async def mark_pulled(self, digest: str, key: str, stop_signal: str) -> None:
        """Record the registry key of an image that was fetched from another node. Raises ImageError on failure."""
        async with self._index_lock:
            metadata = self.metadata(digest)
            if key not in metadata.pulled:
                metadata = msgspec.structs.replace(metadata, pulled=(*metadata.pulled, key), stop_signal=stop_signal)
                await _run_in_thread_shielded(partial(disk_layout.write_metadata, self._directory, metadata))
                self._stored[digest] = metadata
                self._notify_subscribers()

    async def build(self, name: str, request: BuildRequest, settings: ImagesSection) -> AsyncGenerator[str | Image]:
        """Build an image and store it under NAME[:TAG]. Yields progress messages and then the image."""
        image_name = parse_image_name(name)
        archive = self._new_path("tar")
        scratch = self._new_path("build")
        if self._building:
            raise Busy("This node is already building an image. Wait for it to finish, or build on another node.")
        self._building = True
        try:
            async with aclosing(image_build.build(request, archive, scratch, settings)) as build_output:
                async for line in build_output:
                    yield line
            yield "I: importing the image"
            yield await self._import_source(sources.from_archive(archive, self._bounds), image_name)
        finally:
            self._building = False
            await _run_in_thread_shielded(partial(archive.unlink, missing_ok=True))

    async def remove(self, reference: str) -> None:
        """Remove a name, and the content if that was its last name. A digest removes all names.

        Raises ImageInUse if the content is in use, and ImageError if the image does not exist.
        """
        async with self._index_lock:
            image = self.resolve(reference)
            if image is None:
                raise ImageError(f"Image {reference!r} not found on this node.")
            all_names = self._names_of(image.digest)
            removed = all_names if is_digest(reference) else {ImageName(image.name, image.tag)}
            await self._drop(removed, image.digest if removed == all_names else None)

    async def remove_idle(self, digest: str) -> bool:
        async with self._index_lock:
            if digest not in self._stored or digest in self._uses:
                return False
            await self._drop(self._names_of(digest), digest)
            return True

    async def _drop(self, removed: set[ImageName], digest: str | None) -> None:
        remaining = {name: named for name, named in self._names.items() if name not in removed}
        if digest is not None:
            await self._remove_content(digest, remaining)
        await self._set_names(remaining)

    async def _remove_content(self, digest: str, remaining: dict[ImageName, str]) -> None:
        if digest in self._uses:
            raise ImageInUse(
                f"Image {digest} is in use by {', '.join(self.users(digest)[:8])}. Stop its containers first."
            )
        # Remove the image and its names from the index first, so that it cannot be acquired in the meantime.
        metadata = self._stored.pop(digest)
        previous_names = self._names
        self._names = remaining
        self._exporting = None
        directory = self._directory / disk_layout.hex_of(digest)
        try:
            await _run_in_thread_shielded(partial(self.on_remove, directory / "rootfs"))
            trash_path = await _run_in_thread_shielded(partial(disk_layout.unpublish, directory, self._incoming))
        except BaseException:
            self._stored[digest] = metadata
            self._names = previous_names
            raise
        self._uses.forget(digest)
        self._notify_subscribers()
        if self._saved_bytes is not None:
            retained_bytes = await _run_in_thread_shielded(partial(shared_files.measure_retained_bytes, trash_path))
            self._saved_bytes -= retained_bytes
        await _run_in_thread_shielded(partial(shutil.rmtree, trash_path, ignore_errors=True))  # retried on startup

    async def export(self, digest: str, offset: int = 0) -> AsyncGenerator[bytes]:
        """Yield the canonical tar from `offset` onward, in chunks of about 1 MiB. The image is acquired meanwhile."""
        self.acquire(digest, EXPORT)
        try:
            pieces = (await self.canonical_tar(digest)).stream(offset)
            while chunk := await trio.to_thread.run_sync(_next_chunk, pieces):
                yield chunk
        finally:
            self.release(digest, EXPORT)

    async def canonical_tar(self, digest: str) -> CanonicalTar:
        # A peer reads one chunk per request, so cache the list of entries between requests.
        if self._exporting is None or self._exporting[0] != digest:
            directory = self.rootfs(digest).parent
            tar = await trio.to_thread.run_sync(disk_layout.read_canonical_tar, directory, self._stored[digest])
            self._exporting = digest, tar
        return self._exporting[1]

    async def fetch(self, digest: str, open_stream: OpenStream, name: str | None = None, size_bytes: int = 0) -> Image:
        """Fetch an image from a peer unless it is already stored. Concurrent callers share one download.

        `size_bytes` is the approximate size, if known. It is used to report progress and to free space in advance. An
        interrupted transfer is resumed, and the content is verified against the digest. Raises ImageError on failure.
        """
        image_name = parse_image_name(name) if name else None

        async def store(archive: Path) -> None:
            await self._import_source(sources.from_root_tar(archive, self._bounds), name=None, expected_digest=digest)

        while parse_digest(digest) not in self._stored:
            await self.free_space(size_bytes)  # Fail before the transfer if there is no space.
            await self._fetches.fetch(disk_layout.hex_of(digest), open_stream, store, size_bytes)
        async with self._index_lock:
            self._require(digest)
            await self._set_name(image_name, digest)
        return self._image(self._stored[digest], image_name)

    async def _import_source(
        self,
        source: Source,
        name: ImageName | None,
        expected_digest: str | None = None,
        pulled: tuple[str, ...] = (),
    ) -> Image:
        """Unpack an image in a thread, then verify, store and name it.

        Failure or cancellation leaves nothing behind.
        """
        directory = self._new_path("image")
        fetched = expected_digest is not None
        check_cancelled = trio.from_thread.check_cancelled
        share_with = self.recent_directories() if self._share_files else []
        build = partial(
            disk_layout.build, directory, source, check_cancelled, fetched=fetched, pulled=pulled, share_with=share_with
        )
        saved_bytes = 0
        try:
            metadata, content, saved_bytes = await trio.to_thread.run_sync(build, limiter=self._builders)
            if expected_digest not in (None, metadata.digest):
                raise ArchiveError(f"The image has the digest {metadata.digest}, but {expected_digest} was expected.")
            needed_bytes = 0 if metadata.digest in self._stored else metadata.size_bytes - saved_bytes
            async with self.space.reserve(needed_bytes), self._index_lock:
                await self.trim_blobs()
                is_new = metadata.digest not in self._stored
                metadata = await self._publish(directory, metadata)
                if is_new and self._saved_bytes is not None:
                    self._saved_bytes += saved_bytes
                    saved_bytes = 0
                await self._set_name(name, metadata.digest)
        finally:
            await _run_in_thread_shielded(partial(shutil.rmtree, directory, ignore_errors=True))
            if saved_bytes:  # An image that was removed meanwhile may have counted these links as retained files.
                with trio.CancelScope(shield=True):
                    async with self._index_lock:
                        self._saved_bytes = None
        return replace(
            self._image(metadata, name), stop_signal=content.stop_signal, notes=content.notes, volumes=content.volumes
        )

    async def _publish(self, directory: Path, fresh: ImageMetadata) -> ImageMetadata:
        existing = self._stored.get(fresh.digest)
        written = await _run_in_thread_shielded(partial(disk_layout.publish, directory, self._directory, fresh))
        metadata = existing or written
        if existing is not None:
            # A local import makes this node responsible for the image. A pull adds a registry key.
            pulled = tuple(dict.fromkeys((*existing.pulled, *fresh.pulled)))
            metadata = msgspec.structs.replace(existing, fetched=existing.fetched and fresh.fetched, pulled=pulled)
            if metadata != existing:
                await _run_in_thread_shielded(partial(disk_layout.write_metadata, self._directory, metadata))
        self._stored[metadata.digest] = metadata
        self._uses.touch(metadata.digest)
        self._notify_subscribers()
        return metadata

    async def _set_name(self, name: ImageName | None, digest: str) -> None:
        if name and self._names.get(name) != digest:
            await self._set_names(self._names | {name: digest})

    async def _set_names(self, names: dict[ImageName, str]) -> None:
        texts = {str(name): digest for name, digest in names.items()}
        await _run_in_thread_shielded(partial(disk_layout.write_names, self._directory, texts))
        self._names = names

    def _load(self) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        disk_layout.clear_incoming(self._incoming)
        for path in self._directory.iterdir():
            metadata = disk_layout.read_metadata(path)
            if metadata is not None:
                self._stored[metadata.digest] = metadata
                self._uses.set_last_used(metadata.digest, disk_layout.last_used_unix_s(path))
            elif is_digest(DIGEST_PREFIX + path.name):
                log.warning("stored image is damaged and is treated as missing", path=str(path))
        for text, digest in disk_layout.read_names(self._directory).items():
            if digest in self._stored:
                self._names[parse_image_name(text)] = digest

    def _image(self, metadata: ImageMetadata, name: ImageName | None = None) -> Image:
        return Image(
            name=name.name if name else "",
            tag=name.tag if name else "",
            digest=metadata.digest,
            size_bytes=metadata.size_bytes,
            imported_unix_s=metadata.imported_unix_s,
            last_used_unix_s=self._uses.last_unix_s(metadata.digest),
            fetched=metadata.fetched,
            config=metadata.config,
            stop_signal=metadata.stop_signal,
            users=tuple(self.users(metadata.digest)),
        )

    def _names_of(self, digest: str) -> set[ImageName]:
        return {name for name, named in self._names.items() if named == digest}

    def _require(self, digest: str) -> None:
        if digest not in self._stored:
            raise ImageError(f"Image {digest} is not stored on this node.")

    def _new_path(self, suffix: str) -> Path:
        return self._incoming / f"{next(self._serial)}.{suffix}"


async def _run_in_thread_shielded[T](work: Callable[[], T]) -> T:
    result: list[T] = []
    with trio.CancelScope(shield=True):
        result.append(await trio.to_thread.run_sync(work))
    return result[0]


def _next_chunk(pieces: Iterator[bytes]) -> bytes:
    """Combine pieces into about one chunk, to avoid a thread switch for every small file."""
    chunk = bytearray()
    for piece in pieces:
        chunk += piece
        if len(chunk) >= EXPORT_CHUNK_BYTES:
            break
    return bytes(chunk)
