"""Transfer an image's canonical tar between nodes, without the files that the receiver already has.

The receiver lists the image's files and looks for files of the same path and size in its own images. It then reads
the tar in windows. With each window, it sends the hashes of the parts that it may have, and the sender omits those
that match. The receiver reassembles the exact tar, so resuming and verification work as for a full transfer.
"""

import bisect
import hashlib
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from node.base import logs
from node.base.errors import Busy, PeerError, PeerRefused
from node.host.durable_file import closing_fd
from node.images.archive.entries import RootfsEntry
from node.images.errors import FetchInterrupted
from node.images.shared_files import files_of
from node.images.store import ImageStore
from node.peers.method import BYTES, Method, msgpack
from node.peers.rpc import Peers

READ_TIMEOUT_S = 60.0
READ_BYTES_MAX = 4 << 20
FILES_PER_PAGE = 2_000

log = logs.get("images")


class _ReadRequest(msgspec.Struct, frozen=True, array_like=True):
    digest: str
    offset: int
    bytes_max: int


class _Part(msgspec.Struct, frozen=True, array_like=True):
    """A range of a window, with the SHA-256 hash of the content that the receiver has for it."""

    start: int
    end: int
    sha256: bytes


class _LocalFile(NamedTuple):
    """A local file that may equal the bytes from `start` to `end` of the tar."""

    start: int
    end: int
    path: bytes


READ_METHOD = Method("image.read", msgpack(_ReadRequest), BYTES)
FILES_METHOD = Method("image.files", msgpack(tuple[str, int]), msgpack(list[tuple[RootfsEntry, int]]))
DELTA_METHOD = Method("image.delta", msgpack(tuple[_ReadRequest, list[_Part]]), msgpack(list[bytes | int]))
"""A window consists of literal bytes and the indexes of the parts that match."""


class ImageTransfers:
    """Serves this node's images to other nodes, and reads theirs."""

    def __init__(self, store: ImageStore, peers: Peers) -> None:
        self._store = store
        self._peers = peers
        peers.register(READ_METHOD, self._on_read)
        peers.register(FILES_METHOD, self._on_files)
        peers.register(DELTA_METHOD, self._on_delta)

    async def stream(self, holder: str, digest: str, offset: int) -> AsyncIterator[bytes]:
        """Yield an image's canonical tar from `offset` onward. Raises FetchInterrupted if the holder fails."""
        try:
            local_files = await self._find_local_files(holder, digest)
            while window := await self._fetch_window(holder, _ReadRequest(digest, offset, READ_BYTES_MAX), local_files):
                offset += len(window)
                yield window
        except (PeerError, Busy) as error:
            raise FetchInterrupted(str(error)) from error

    async def _find_local_files(self, holder: str, digest: str) -> list[_LocalFile]:
        image_directories = self._store.recent_directories()
        if not image_directories:
            return []
        remote_files: list[tuple[RootfsEntry, int]] = []
        try:
            while page := await self._peers.call(holder, FILES_METHOD, (digest, len(remote_files)), READ_TIMEOUT_S):
                remote_files += page
        except PeerRefused as error:  # Sharing files is only an optimization.
            log.info("fetching all files of an image", node=holder, why=str(error))
            return []
        return await trio.to_thread.run_sync(_match_files, remote_files, image_directories)

    async def _fetch_window(self, holder: str, read: _ReadRequest, local_files: Sequence[_LocalFile]) -> bytes:
        parts, contents = await trio.to_thread.run_sync(_read_parts, read, local_files) if local_files else ([], [])
        if not parts:
            return await self._peers.call(holder, READ_METHOD, read, READ_TIMEOUT_S)
        delta = await self._peers.call(holder, DELTA_METHOD, (read, parts), READ_TIMEOUT_S)
        return b"".join(contents[part] if isinstance(part, int) else part for part in delta)

    async def _on_files(self, sender: str, request: tuple[str, int]) -> list[tuple[RootfsEntry, int]]:
        digest, first = request
        tar = await self._store.canonical_tar(digest)
        return await trio.to_thread.run_sync(tar.file_offsets, max(first, 0), FILES_PER_PAGE)

    async def _on_delta(self, sender: str, request: tuple[_ReadRequest, list[_Part]]) -> list[bytes | int]:
        read, parts = request
        return await trio.to_thread.run_sync(_omit_parts, await self._on_read(sender, read), parts)

    async def _on_read(self, sender: str, read: _ReadRequest) -> bytes:
        data = bytearray()
        bytes_max = min(max(read.bytes_max, 0), READ_BYTES_MAX)
        async with aclosing(self._store.export(read.digest, read.offset)) as pieces:
            async for piece in pieces:
                data += piece
                if len(data) >= bytes_max:
                    break
        return bytes(data[:bytes_max])


def _match_files(
    remote_files: Sequence[tuple[RootfsEntry, int]], image_directories: Sequence[Path]
) -> list[_LocalFile]:
    """Choose a local file for each listed one, preferably with the same attributes. The result is in tar order."""
    unmatched = {(entry.path, entry.size_bytes): (entry, start) for entry, start in remote_files}
    chosen: dict[int, _LocalFile] = {}
    for local_entry, path in files_of(image_directories):
        key = (local_entry.path, local_entry.size_bytes)
        if key not in unmatched:
            continue
        entry, start = unmatched[key]
        if entry == local_entry or start not in chosen:
            chosen[start] = _LocalFile(start, start + entry.size_bytes, path)
        if entry == local_entry:
            del unmatched[key]
    return sorted(chosen.values())


def _read_parts(read: _ReadRequest, local_files: Sequence[_LocalFile]) -> tuple[list[_Part], list[bytes]]:
    """Return the parts of a window that local files may provide, and their contents."""
    window_end = read.offset + read.bytes_max
    first = bisect.bisect_right(local_files, read.offset, key=lambda file: file.end)
    last = bisect.bisect_left(local_files, window_end, key=lambda file: file.start)
    parts = []
    contents = []
    for file in local_files[first:last]:
        start = max(file.start, read.offset)
        end = min(file.end, window_end)
        try:
            with closing_fd(os.open(file.path, os.O_RDONLY | os.O_NOFOLLOW)) as file_fd:
                content = os.pread(file_fd, end - start, start - file.start)
        except OSError:  # Its image has been removed, so the holder sends this part.
            continue
        parts.append(_Part(start - read.offset, end - read.offset, hashlib.sha256(content).digest()))
        contents.append(content)
    return parts, contents


def _omit_parts(window: bytes, parts: Sequence[_Part]) -> list[bytes | int]:
    """Return a window with each matching part replaced by its index."""
    delta: list[bytes | int] = []
    position = 0
    for index, part in enumerate(parts):
        if position <= part.start < part.end and hashlib.sha256(window[part.start : part.end]).digest() == part.sha256:
            delta += (window[position : part.start], index)
            position = part.end
    return [*delta, window[position:]]
