"""Decompress archives, with limits that protect against decompression bombs.

The format is detected by its magic number. Both the compression ratio and the decoder's memory are limited. zstd
support comes from the standard library (Python 3.14 and later) or from the `zstd` program.
"""

from __future__ import annotations

import bz2
import gzip
import importlib
import lzma
import os
import re
import shutil
import subprocess
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Protocol

from node.containers.images.archive.entries import ArchiveLimits
from node.containers.images.archive.tar_reader import ByteSource
from node.containers.images.errors import ArchiveError

XZ_MEMORY_BYTES_MAX = 256 * 2**20
ZSTD = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
"""Matches a zstd frame or a skippable frame. The output of pzstd begins with a skippable frame."""
_INPUT_CHUNK_BYTES = 64 * 1024
_CORRUPTION_ERRORS = (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile)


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

    def __init__(self, compressed: IO[bytes], make: Callable[[], _Decompressor]) -> None:
        self._compressed = compressed
        self._make = make
        self._decompressor = make()
        self._pending = b""

    def read(self, size: int) -> bytes:
        pieces: list[bytes] = []
        while size > 0 and (piece := self._read_some(size)):
            pieces.append(piece)
            size -= len(piece)
        return b"".join(pieces)

    def _read_some(self, size: int) -> bytes:
        while True:
            if self._decompressor.eof:
                self._pending = (self._decompressor.unused_data or self._compressed.read(_INPUT_CHUNK_BYTES)).lstrip(
                    b"\0"
                )
                if not self._pending:
                    return b""
                self._decompressor = self._make()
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
        allowed = max(bounds.ratio_free_bytes, bounds.ratio_max * compressed_bytes)
        # Allow for headers and padding on top of the content. A million entries need 2 GiB of them.
        self._bytes_max = min(allowed, 2 * bounds.total_bytes_max + 4 * 2**30)
        self._compressed_bytes = compressed_bytes

    def read(self, size: int, /) -> bytes:
        self._on_read()
        try:
            content = self._inner.read(size)
        except _CORRUPTION_ERRORS as error:
            raise ArchiveError(f"The compressed archive is damaged or truncated: {error}.") from error
        except OSError as error:
            raise ArchiveError(f"Cannot read the archive: {error.strerror or error}.") from error
        self._read_bytes += len(content)
        if self._read_bytes > self._bytes_max:
            raise ArchiveError(
                f"The archive was rejected as a decompression bomb: {self._compressed_bytes} compressed bytes "
                "expand to "
                f"more than {self._bytes_max} bytes."
            )
        return content


@contextmanager
def open_decompressed(
    archive: Path, bounds: ArchiveLimits, on_read: Callable[[], None] = lambda: None
) -> Iterator[ByteSource]:
    """Open an archive and provide its decompressed content.

    `on_read` is called before each read. This call blocks.
    """
    compressed_bytes = archive.stat().st_size
    with archive.open("rb") as compressed:
        magic = compressed.read(8)
        compressed.seek(0)
        with _open_by_magic(compressed, magic) as content:
            yield _LimitedReader(content, compressed_bytes, bounds, on_read)


@contextmanager
def _open_by_magic(compressed: IO[bytes], magic: bytes) -> Iterator[ByteSource]:
    if magic.startswith(b"\x1f\x8b"):
        with gzip.GzipFile(fileobj=compressed) as content:
            yield content
    elif magic.startswith(b"\xfd7zXZ\0"):
        yield _ConcatenatedStreams(
            compressed, lambda: lzma.LZMADecompressor(lzma.FORMAT_XZ, memlimit=XZ_MEMORY_BYTES_MAX)
        )
    elif magic.startswith(b"BZh"):
        yield _ConcatenatedStreams(compressed, bz2.BZ2Decompressor)
    elif ZSTD.match(magic):
        with _zstd(compressed) as content:
            yield content
    else:
        yield compressed


@contextmanager
def _zstd(compressed: IO[bytes]) -> Iterator[ByteSource]:
    try:
        module = importlib.import_module("compression.zstd")
    except ImportError:
        program = shutil.which("zstd")
        if program is None:
            raise ArchiveError(
                "The archive is compressed with zstd, which this host cannot read. "
                "Install the zstd package, or compress the archive with gzip or xz."
            ) from None
        with _zstd_program(program, compressed) as content:
            yield content
    else:
        with module.ZstdFile(compressed) as content:
            yield _StdlibZstdReader(content, module.ZstdError)


class _StdlibZstdReader:
    """Wraps the standard library's zstd reader and converts `ZstdError`, which older Pythons lack, to EOFError."""

    def __init__(self, inner: ByteSource, error_type: type[Exception]) -> None:
        self._inner = inner
        self._error_type = error_type

    def read(self, size: int, /) -> bytes:
        try:
            return self._inner.read(size)
        except self._error_type as error:
            raise EOFError(str(error)) from error


class _ProgramOutput:
    """The output of a decompression program. A failure of the program raises EOFError at the end of the output."""

    def __init__(self, program: subprocess.Popen[bytes]) -> None:
        self._program = program

    def read(self, size: int, /) -> bytes:
        assert self._program.stdout is not None
        content = self._program.stdout.read(size)
        if len(content) < size and self._program.wait() != 0:
            raise EOFError("zstd could not decompress it")
        return content


@contextmanager
def _zstd_program(path: str, compressed: IO[bytes]) -> Iterator[ByteSource]:
    os.lseek(compressed.fileno(), 0, os.SEEK_SET)  # undo the read-ahead of Python's buffer
    command = [path, "--decompress", "--stdout", "--quiet", "--memory=256MB"]
    program = subprocess.Popen(command, stdin=compressed, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    try:
        yield _ProgramOutput(program)
    finally:
        program.kill()
        program.wait()
        assert program.stdout is not None
        program.stdout.close()
