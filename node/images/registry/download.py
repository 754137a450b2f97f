"""Download an image's manifest, configuration and layers from a registry, and verify their digests.

The blobs are saved under their digests in one directory per image, so an interrupted download can be resumed even after
a restart.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import trio

from node.images.archive import oci
from node.images.archive.image_archive import ArchiveFile
from node.images.archive.oci import Descriptor, ManifestOrIndex
from node.images.downloads import download_resuming
from node.images.errors import ArchiveError, ImageError
from node.images.reference import Origin, parse_digest
from node.images.registry.client import RegistryClient

CONCURRENT_BLOBS_MAX = 3
RETRY_FOR_S = 900.0
"""How long a request may wait for a registry that is throttling or temporarily unavailable."""
_CHUNK_BYTES = 1 << 20


class ImageDownload:
    """The download of one image. Call `run` once, and read `progress` while it runs."""

    def __init__(self, client: RegistryClient, origin: Origin, digest: str, directory: Path, bytes_max: int) -> None:
        self._client = client
        self._origin = origin
        self._digest = digest
        self._directory = directory
        self._bytes_max = bytes_max
        self._parts: dict[str, Descriptor] = {}

    @property
    def progress(self) -> tuple[int, int]:
        """The bytes downloaded and the total bytes (0 if not yet known)."""
        received_bytes = sum(
            _size_bytes(self._directory / f"{_hex(digest)}{suffix}")
            for digest in self._parts
            for suffix in ("", ".part")
        )
        return received_bytes, sum(part.size for part in self._parts.values())

    async def run(self, reserve: Callable[[int], Awaitable[None]]) -> tuple[ArchiveFile, Sequence[ArchiveFile]]:
        """Download the image and return its configuration and layers, lowest layer first.

        `reserve` is called to free the required number of bytes. Raises RegistryRefused, FetchInterrupted, or
        ArchiveError if the content is not an image or fails verification.
        """
        await trio.to_thread.run_sync(partial(self._directory.mkdir, mode=0o700, parents=True, exist_ok=True))
        manifest = await self._manifest()
        if manifest.config is None:
            raise ArchiveError(f"{self._digest} is a registry artifact, not a runnable image.")
        layers = manifest.layers or []
        self._parts = {part.digest: part for part in (manifest.config, *layers)}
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
        path = self._directory / _hex(digest)
        if not path.exists():
            content = await self._client.manifest(self._origin, digest, RETRY_FOR_S)
            actual_digest = "sha256:" + hashlib.sha256(content).hexdigest()
            if actual_digest != digest:
                raise ArchiveError(
                    f"Registry {self._origin.host} returned a manifest with the digest {actual_digest}, but {digest} "
                    "was expected."
                )
            part = path.with_suffix(".part")
            await trio.to_thread.run_sync(part.write_bytes, content)
            part.rename(path)
        return _archive_file(path, digest)

    async def _download_blobs(self) -> dict[str, ArchiveFile]:
        """Download the missing blobs concurrently. If several fail, the first error is raised."""
        files: dict[str, ArchiveFile] = {}
        errors: list[Exception] = []
        limiter = trio.CapacityLimiter(CONCURRENT_BLOBS_MAX)

        async def fetch(part: Descriptor) -> None:
            async with limiter:
                try:
                    files[part.digest] = await self._blob(part)
                except (ImageError, OSError) as error:
                    errors.append(error)
                    nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for part in self._parts.values():
                nursery.start_soon(fetch, part)
        if errors:
            raise errors[0]
        return files

    async def _blob(self, part: Descriptor) -> ArchiveFile:
        path = self._directory / _hex(part.digest)
        partial_path = path.with_suffix(".part")
        if not path.exists():
            if _size_bytes(partial_path) < part.size or not part.size:
                stream = partial(self._client.blob, self._origin, part.digest, retry_for_s=RETRY_FOR_S)
                await download_resuming(partial_path, stream, part.size)
            actual_digest = await trio.to_thread.run_sync(_digest_of, partial_path)
            if actual_digest != part.digest:
                await trio.to_thread.run_sync(partial(partial_path.unlink, missing_ok=True))
                raise ArchiveError(
                    f"Registry {self._origin.host} returned a layer with the digest {actual_digest}, but {part.digest} "
                    "was expected."
                )
            partial_path.rename(path)
        return _archive_file(path, part.digest)


def _archive_file(path: Path, digest: str) -> ArchiveFile:
    return ArchiveFile(digest, path, digest, _size_bytes(path))


def _hex(digest: str) -> str:
    return parse_digest(digest).removeprefix("sha256:")


def _size_bytes(path: Path) -> int:
    try:
        return os.stat(path).st_size
    except FileNotFoundError:
        return 0


def _digest_of(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            digest.update(chunk)
    return "sha256:" + digest.hexdigest()
