"""Download an image's manifest, configuration and layers from a registry, and verify their digests.

The blobs are saved in the node's cache, so images share them, and an interrupted download resumes after a restart.
"""

import hashlib
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import trio

from node.images.archive import oci
from node.images.archive.image_archive import ArchiveFile
from node.images.archive.oci import Descriptor, ManifestOrIndex
from node.images.blob_cache import BlobCache
from node.images.downloads import download_resuming
from node.images.errors import ArchiveError, ImageError, RegistryBusy
from node.images.reference import Origin, parse_digest
from node.images.registry.client import RegistryClient

CONCURRENT_BLOBS_MAX = 3
_Fetch = Callable[[Path], Awaitable[None]]


class ImageDownload:
    """The download of one image. The caller protects `digests` in the cache until it has used the files."""

    def __init__(self, client: RegistryClient, origin: Origin, digest: str, cache: BlobCache, bytes_max: int) -> None:
        self._client = client
        self._origin = origin
        self._digest = digest
        self._cache = cache
        self.digests: set[str] = set()
        self._bytes_max = bytes_max
        self._parts: dict[str, Descriptor] = {}

    @property
    def progress(self) -> tuple[int, int]:
        """The bytes downloaded and the total bytes (0 if not yet known)."""
        received_bytes = sum(
            _size_bytes(self._cache.path(digest).with_suffix(suffix))
            for digest in self._parts
            for suffix in ("", ".part")
        )
        return received_bytes, sum(part.size for part in self._parts.values())

    async def run(self, reserve: Callable[[int], Awaitable[None]]) -> tuple[ArchiveFile, Sequence[ArchiveFile]]:
        """Download the image and return its configuration and layers, lowest layer first.

        `reserve` is called to free the required number of bytes. Raises RegistryRefused, FetchInterrupted, or
        ArchiveError if the content is not an image or fails verification.
        """
        manifest = await self._manifest()
        if manifest.config is None:
            raise ArchiveError(f"{self._digest} is a registry artifact, not a runnable image.")
        layers = manifest.layers or []
        self._parts = {parse_digest(part.digest): part for part in (manifest.config, *layers)}
        self.digests.update(self._parts)
        total_bytes = sum(part.size for part in self._parts.values())
        if not 0 <= total_bytes <= self._bytes_max or len(self._parts) > oci.LAYERS_MAX + 1:
            raise ArchiveError(
                f"The image exceeds the limit on size or layers: it has {total_bytes} bytes in {len(layers)} layers."
            )
        await reserve(total_bytes)
        files = await self._download_blobs()
        return files[manifest.config.digest], [files[layer.digest] for layer in layers]

    async def volumes(self) -> tuple[str, ...]:
        """Download only the image's configuration, and return its `VOLUME` paths. Raises the same errors as `run`."""
        config = (await self._manifest()).config
        if config is None or not 0 <= config.size <= self._bytes_max:
            raise ArchiveError(f"{self._digest} has no image configuration of at most {self._bytes_max} bytes.")
        return oci.declared_volumes(await self._blob(config))

    async def _manifest(self) -> ManifestOrIndex:
        manifest = oci.read_manifest(await self._manifest_file(self._digest))
        for _ in range(oci.INDEX_DEPTH_MAX):
            if manifest.manifests is None:
                break
            descriptor = oci.select_manifest(manifest.manifests)
            manifest = oci.read_manifest(await self._manifest_file(descriptor.digest))
        return manifest

    async def _manifest_file(self, digest: str) -> ArchiveFile:
        async def fetch(target: Path) -> None:
            content = await self._client.manifest(self._origin, digest)
            await trio.to_thread.run_sync(target.write_bytes, content)

        return await self._cached("manifest", digest, fetch)

    async def _download_blobs(self) -> dict[str, ArchiveFile]:
        """Download the missing blobs concurrently. If several fail, the first error is raised."""
        files: dict[str, ArchiveFile] = {}
        errors: list[Exception] = []
        limiter = trio.CapacityLimiter(CONCURRENT_BLOBS_MAX)

        async def fetch(part: Descriptor) -> None:
            async with limiter:
                try:
                    if not errors:
                        files[part.digest] = await self._blob(part)
                except (ImageError, OSError) as error:
                    errors.append(error)
                    if not isinstance(error, RegistryBusy):  # The requests that a busy registry accepted continue.
                        nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for part in self._parts.values():
                nursery.start_soon(fetch, part)
        if errors:
            raise errors[0]
        return files

    async def _blob(self, part: Descriptor) -> ArchiveFile:
        async def fetch(target: Path) -> None:
            if _size_bytes(target) < part.size or not part.size:
                stream = partial(self._client.blob, self._origin, part.digest)
                await download_resuming(target, stream, part.size)

        return await self._cached("layer", part.digest, fetch)

    async def _cached(self, kind: str, digest: str, fetch: _Fetch) -> ArchiveFile:
        """Return a verified blob from the cache. `fetch` completes the file if it is missing or damaged."""
        self.digests.add(digest)
        path = self._cache.path(digest)
        async with self._cache.locks.acquire(digest):
            # The files are not synced, so a power failure can damage one.
            if await trio.to_thread.run_sync(_digest_of, path) != digest:
                await trio.Path(path.parent).mkdir(mode=0o700, parents=True, exist_ok=True)
                partial_path = path.with_suffix(".part")
                await self._fetch_verified(kind, digest, fetch, partial_path)
                partial_path.rename(path)
            os.utime(path)
            return ArchiveFile(digest, path, digest, _size_bytes(path))

    async def _fetch_verified(self, kind: str, digest: str, fetch: _Fetch, target: Path) -> None:
        is_resumed = await trio.Path(target).exists()
        await fetch(target)
        actual_digest = await trio.to_thread.run_sync(_digest_of, target)
        if actual_digest == digest:
            return
        await trio.Path(target).unlink(missing_ok=True)
        if not is_resumed:
            raise ArchiveError(
                f"Registry {self._origin.host} returned a {kind} with the digest {actual_digest}, but {digest} was "
                "expected."
            )
        await self._fetch_verified(kind, digest, fetch, target)  # Another registry may have sent the first part.


def _size_bytes(path: Path) -> int:
    try:
        return os.stat(path).st_size
    except FileNotFoundError:
        return 0


def _digest_of(path: Path) -> str:
    """Return a file's digest, or "" if it does not exist."""
    if not path.exists():
        return ""
    with path.open("rb") as file:
        return "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()
