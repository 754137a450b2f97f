"""Read the tar archive on standard input, and decompress it if necessary."""

import bz2
import gzip
import io
import lzma
import os
import re
import sys
import tarfile
from collections.abc import Callable
from compression import zstd
from functools import cache
from typing import IO, cast

from fofoca_cli.commands.cp import BLOCK_BYTES
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError

_ZSTD = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
"""Matches the magic number of a zstd frame or of a skippable frame."""
_TAR_MAGIC_OFFSET = 257


class _Input(io.RawIOBase):
    """A file descriptor whose first block is read in advance, because a pipe cannot seek."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.head = b""
        while len(self.head) < tarfile.BLOCKSIZE:
            chunk = os.read(fd, tarfile.BLOCKSIZE - len(self.head))
            if not chunk:
                break
            self.head += chunk

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1, /) -> bytes:
        if size < 0:
            size = BLOCK_BYTES
        chunk = self.head[:size]
        self.head = self.head[size:]
        return chunk or os.read(self._fd, size)


def _decompressing_reader(source: _Input) -> Callable[[int], bytes] | None:
    """Return a function that reads the decompressed content, or None if the input is not compressed."""
    if source.head.startswith(b"ustar", _TAR_MAGIC_OFFSET):  # the first file's name can resemble a magic number
        return None
    if source.head.startswith(b"\x1f\x8b"):
        return gzip.open(source).read
    if source.head.startswith(b"BZh"):
        return bz2.open(source).read
    if source.head.startswith(b"\xfd7zXZ\0"):
        return lzma.open(cast(IO[bytes], source)).read
    if not _ZSTD.match(source.head):
        return None
    read: Callable[[int], bytes] = zstd.open(source).read
    return read


def read_archive(volume: str) -> Callable[[int], bytes]:
    """Return a function that reads the tar stream on standard input. It raises CommandError if the input is bad.

    Standard input is first read by that function, so that a command can fail before it waits for input.
    """

    @cache
    def reader() -> Callable[[int], bytes]:
        source = _Input(sys.stdin.fileno())
        if not source.head:
            raise CommandError(
                f"Cannot import into the volume {volume}: standard input is empty. Provide a tar archive, as in "
                f"`fofoca volume import {volume} < {volume}.tar`.",
                TASK_FAILED,
            )
        return _decompressing_reader(source) or source.read

    def read(size: int) -> bytes:
        read_input = reader()
        try:
            return read_input(size)
        except Exception as error:  # noqa: BLE001 - each format has its own exceptions
            raise CommandError(f"The archive is damaged or truncated: {error}.", TASK_FAILED) from None

    return read
