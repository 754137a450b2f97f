"""The manifests and layers that a node has downloaded from registries, shared by all images.

Each file is named after its digest, with the suffix `.part` until it is complete. Its mtime is its last use.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path

import trio

from node.base.keyed_locks import KeyedLocks
from node.images.disk_layout import hex_of
from node.images.errors import storage_error
from node.images.eviction import UnusedImage
from node.images.reference import DIGEST_PREFIX, parse_digest


class BlobCache:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.locks = KeyedLocks()
        """A lock for each digest, so that concurrent pulls share one download."""
        self._protected: list[set[str]] = []

    def path(self, digest: str) -> Path:
        """Return a blob's path. Raises ImageError if the digest is malformed."""
        return self._directory / hex_of(parse_digest(digest))

    @contextmanager
    def protect(self, digests: set[str]) -> Iterator[None]:
        """Exempt blobs from removal during the block. The caller adds a digest to the set before locking it."""
        self._protected.append(digests)
        try:
            yield
        finally:
            self._protected = [other for other in self._protected if other is not digests]

    async def trim(self, bytes_max: int, used_before_unix_s: float = inf, dry_run: bool = False) -> list[UnusedImage]:
        """Remove and return unprotected blobs, least recently used first, until the cache fits into `bytes_max`."""
        files = await trio.to_thread.run_sync(self._list)
        excess_bytes = sum(blob.size_bytes for _, blob in files) - bytes_max
        removed = []
        for path, blob in files:
            if excess_bytes <= 0 or blob.last_used_unix_s > used_before_unix_s:
                break
            if any(blob.digest in digests for digests in self._protected):
                continue
            if not dry_run:
                try:
                    async with self.locks.acquire(blob.digest):
                        await trio.Path(path).unlink(missing_ok=True)
                except OSError as error:
                    raise storage_error("Cannot remove a cached layer", error) from error
            excess_bytes -= blob.size_bytes
            removed.append(blob)
        return removed

    def _list(self) -> list[tuple[Path, UnusedImage]]:
        files = []
        for path in self._directory.glob("*"):
            with suppress(FileNotFoundError):  # A download has just renamed the file.
                status = path.stat()
                blob = UnusedImage(DIGEST_PREFIX + path.stem, status.st_size, status.st_mtime, fetched=True)
                files.append((path, blob))
        return sorted(files, key=lambda file: file[1].last_used_unix_s)
