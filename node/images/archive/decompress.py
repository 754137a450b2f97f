"""Decompress archives, with limits that protect against decompression bombs.

The format is detected by its magic number. Both the compression ratio and the decoder's memory are limited.
"""

import re
from collections.abc import Callable, Iterator
from compression import bz2, gzip, lzma, zlib, zstd
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Protocol

from fofoca.tar.header import checksum_matches
from fofoca.tar.members import NotATar, TarError
from fofoca.tar.reader import ByteSource
from node.images.archive.entries import ArchiveLimits
from node.images.errors import ArchiveError

HEAD_BYTES = 512
"""The size of a tar header."""
XZ_MEMORY_BYTES_MAX = 256 * 2**20
ZSTD_WINDOW_LOG_MAX = 28
"""Limits the zstd decoder's window to 256 MiB."""
_ZSTD = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
"""Matches a zstd frame or a skippable frame. The output of pzstd begins with a skippable frame."""
_INPUT_CHUNK_BYTES = 64 * 1024
CORRUPTION_ERRORS = (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile, zstd.ZstdError)


class _Decompressor(Protocol):
    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, max_length: int = ..., /) -> bytes: ...


class _ConcatenatedStreams:
    """Reads one or more concatenated compressed streams, which xz and bzip2 allow."""

    def __init__(self, compressed: IO[bytes], new_decompressor: Callable[[], _Decompressor]) -> None:
        self._compressed = compressed
        self._new_decompressor = new_decompressor
        self._decompressor = new_decompressor()
        self._pending = b""

    def read(self, size: int) -> bytes:
        pieces: list[bytes] = []
        while size > 0:
            piece = self._read_some(size)
            if not piece:
                break
            pieces.append(piece)
            size -= len(piece)
        return b"".join(pieces)

    def _read_some(self, size: int) -> bytes:
        while True:
            if self._decompressor.eof:
                self._pending = self._decompressor.unused_data.lstrip(b"\0")  # xz allows NUL padding between streams.
                while not self._pending:
                    chunk = self._compressed.read(_INPUT_CHUNK_BYTES)
                    if not chunk:
                        return b""
                    self._pending = chunk.lstrip(b"\0")
                self._decompressor = self._new_decompressor()
            if self._decompressor.needs_input and not self._pending:
                self._pending = self._compressed.read(_INPUT_CHUNK_BYTES)
                if not self._pending:
                    raise EOFError("the compressed data ends unexpectedly")
            data, self._pending = self._pending, b""
            piece = self._decompressor.decompress(data, size)
            if piece:
                return piece


class _LimitedReader:
    """Passes decompressed bytes through, and raises ArchiveError when their number exceeds the limit."""

    def __init__(
        self, inner: ByteSource, compressed_bytes: int, bounds: ArchiveLimits, on_read: Callable[[], None]
    ) -> None:
        self._inner = inner
        self._read_bytes = 0
        self._on_read = on_read
        ratio_bytes_max = max(bounds.ratio_free_bytes, bounds.ratio_max * compressed_bytes)
        # Allow for headers and padding on top of the content. A million entries need 2 GiB of them.
        self._bytes_max = min(ratio_bytes_max, 2 * bounds.total_bytes_max + 4 * 2**30)
        self._compressed_bytes = compressed_bytes

    def read(self, size: int, /) -> bytes:
        self._on_read()
        try:
            content = self._inner.read(size)
        except CORRUPTION_ERRORS as error:
            raise ArchiveError(f"The compressed archive is damaged or truncated: {error}.") from error
        except OSError as error:
            raise ArchiveError(f"Cannot read the archive: {error.strerror or error}.") from error
        self._read_bytes += len(content)
        if self._read_bytes > self._bytes_max:
            raise ArchiveError(
                f"The archive was rejected as a decompression bomb: {self._compressed_bytes} compressed bytes "
                f"expand to more than {self._bytes_max} bytes."
            )
        return content


@contextmanager
def open_decompressed(
    archive: Path, bounds: ArchiveLimits, on_read: Callable[[], None] = lambda: None
) -> Iterator[ByteSource]:
    """Open an archive and provide its decompressed content.

    `on_read` is called before each read. This call blocks. A TarError in the block becomes an ArchiveError.
    """
    compressed_bytes = archive.stat().st_size
    with archive.open("rb") as compressed:
        head = compressed.read(HEAD_BYTES)
        compressed.seek(0)
        try:
            yield _LimitedReader(decompressed(compressed, head), compressed_bytes, bounds, on_read)
        except NotATar as error:
            raise ArchiveError(
                f"{error} Use a tar archive that is uncompressed or compressed with gzip, bzip2, xz or zstd."
            ) from None
        except TarError as error:
            raise ArchiveError(str(error)) from None


def decompressed(archive: IO[bytes], head: bytes) -> ByteSource:
    """Return the content of a tar archive that begins with `head`, or `archive` itself if it is not compressed.

    Reading it raises OSError or one of CORRUPTION_ERRORS.
    """
    if len(head) == HEAD_BYTES and checksum_matches(head):  # The first name can resemble a magic number.
        return archive
    if head.startswith(b"\x1f\x8b"):
        return gzip.GzipFile(fileobj=archive)
    if head.startswith(b"\xfd7zXZ\0"):
        return _ConcatenatedStreams(archive, lambda: lzma.LZMADecompressor(lzma.FORMAT_XZ, XZ_MEMORY_BYTES_MAX))
    if head.startswith(b"BZh"):
        return _ConcatenatedStreams(archive, bz2.BZ2Decompressor)
    if _ZSTD.match(head):
        return zstd.ZstdFile(archive, options={zstd.DecompressionParameter.window_log_max: ZSTD_WINDOW_LOG_MAX})
    return archive
