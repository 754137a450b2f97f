"""Resumable downloads with a size limit. Concurrent requests for the same file share one download.

This module is independent of HTTP and of image formats. The caller supplies one function that opens the peer's stream
at an offset and another that stores the result.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import BinaryIO

import trio

from node.images.errors import ArchiveError, FetchInterrupted, ImageError, RegistryBusy, storage_error

ATTEMPTS_MAX = 5
BACKOFF_S = 0.2
PARTIAL_FILES_MAX = 4

OpenStream = Callable[[int], AsyncIterator[bytes]]
"""Opens a peer's stream at a byte offset. Raises FetchInterrupted or OSError if a retry may succeed."""
StoreArchive = Callable[[Path], Awaitable[None]]
"""Verifies and stores a completed download. Raises ArchiveError if the content is wrong."""


async def download(target: Path, stream: AsyncIterator[bytes], bytes_max: int) -> None:
    """Append a stream to a file. Raises ArchiveError if the file would exceed `bytes_max`."""
    file = await trio.to_thread.run_sync(lambda: target.open("ab"))
    try:
        size_bytes = file.tell()
        async for chunk in stream:
            size_bytes += len(chunk)
            if size_bytes > bytes_max:
                raise ArchiveError(f"The archive exceeds the size limit of {bytes_max} bytes.")
            await trio.to_thread.run_sync(_write, file, chunk)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(file.close)
            if hasattr(stream, "aclose"):
                await stream.aclose()


async def download_resuming(target: Path, open_stream: OpenStream, bytes_max: int) -> None:
    """Download to a file, resuming from its current size after each interruption.

    Retries use exponential backoff, and an attempt that makes progress resets the count. Raises FetchInterrupted after
    `ATTEMPTS_MAX` attempts.
    """
    attempt = 0
    offset = await trio.to_thread.run_sync(_size_bytes, target)
    while True:
        try:
            await download(target, open_stream(offset), bytes_max)
        except RegistryBusy:
            raise  # The caller waits for as long as the registry requests.
        except (FetchInterrupted, OSError) as error:
            previous_offset = offset
            offset = await trio.to_thread.run_sync(_size_bytes, target)
            attempt = attempt + 1 if offset == previous_offset else 1
            if attempt == ATTEMPTS_MAX:
                raise FetchInterrupted(f"The transfer was interrupted {attempt} times: {error}") from error
            await trio.sleep(BACKOFF_S * 2**attempt)
        else:
            return


class _Fetch:
    def __init__(self, total_bytes: int) -> None:
        self.total_bytes = total_bytes
        self.finished = trio.Event()
        self.error: ImageError | None = None


class SharedFetches:
    """The downloads in progress, by key. A partial download stays on disk so that the next call can resume it."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        self._directory = directory
        self._bytes_max = bytes_max
        self._fetches: dict[str, _Fetch] = {}

    def progress(self) -> dict[str, tuple[int, int]]:
        """Return the bytes received and the approximate total (0 if unknown) for each download."""
        return {key: (_size_bytes(self._partial(key)), fetch.total_bytes) for key, fetch in self._fetches.items()}

    async def fetch(self, key: str, open_stream: OpenStream, store: StoreArchive, total_bytes: int = 0) -> None:
        """Download and store a file, or share the outcome of a download in progress for the same key.

        If the caller that started that download is cancelled, this method returns with nothing stored and must be
        called again. Raises ImageError on failure.
        """
        ongoing = self._fetches.get(key)
        if ongoing is not None:
            await ongoing.finished.wait()
            if ongoing.error is not None:
                raise type(ongoing.error)(*ongoing.error.args) from ongoing.error
            return
        fetch = self._fetches[key] = _Fetch(total_bytes)
        try:
            await self._fetch(key, open_stream, store)
        except ImageError as error:
            fetch.error = error
            raise
        finally:
            del self._fetches[key]
            fetch.finished.set()

    async def _fetch(self, key: str, open_stream: OpenStream, store: StoreArchive) -> None:
        partial_file = self._partial(key)
        await trio.to_thread.run_sync(self._prune_partial_files)
        try:
            await download_resuming(partial_file, open_stream, self._bytes_max)
            await store(partial_file)
        except ArchiveError:
            # Wrong content or a full disk leaves nothing to resume. After a cancellation the file is still usable.
            await trio.to_thread.run_sync(lambda: partial_file.unlink(missing_ok=True))
            raise
        await trio.to_thread.run_sync(partial_file.unlink)

    def _partial(self, key: str) -> Path:
        return self._directory / f"{key}.part"

    def _prune_partial_files(self) -> None:
        """Delete the oldest inactive partial downloads in excess of `PARTIAL_FILES_MAX`."""
        inactive_files = [path for path in self._directory.glob("*.part") if path.stem not in self._fetches]
        inactive_files.sort(key=lambda path: path.stat().st_mtime)
        for path in inactive_files[: max(0, len(inactive_files) - PARTIAL_FILES_MAX)]:
            path.unlink()


def _write(file: BinaryIO, chunk: bytes) -> None:
    try:
        file.write(chunk)
        file.flush()
    except OSError as error:
        raise storage_error("Cannot store the archive", error) from error


def _size_bytes(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0
