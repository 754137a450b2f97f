"""Send the tar archive on standard input to a task, and decompress it if necessary."""

from __future__ import annotations

import bz2
import gzip
import importlib
import io
import lzma
import os
import re
import sys
import tarfile
from collections.abc import Callable
from typing import IO, cast

from node.base.errors import ClientError
from node.cli.commands.cp import BLOCK_BYTES, finish
from node.cli.volume_helper import MOUNT_POINT
from node.command_support.exec_session import ExecSession
from node.command_support.exit_codes import TASK_FAILED, CommandError

_ZSTD = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
_TAR_MAGIC_OFFSET = 257
_BAD_ARCHIVE = re.compile(r"(empty|truncated|invalid) header|bad checksum|empty file|unexpected end of data")
"""The messages with which `tarfile` rejects its input."""


class _Input(io.RawIOBase):
    """A file descriptor whose first block is read in advance, because a pipe cannot seek."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.head = b""
        while len(self.head) < tarfile.BLOCKSIZE and (chunk := os.read(fd, tarfile.BLOCKSIZE - len(self.head))):
            self.head += chunk

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1, /) -> bytes:
        size = BLOCK_BYTES if size < 0 else size
        chunk, self.head = self.head[:size], self.head[size:]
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
    try:
        zstd = importlib.import_module("compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd")
    except ImportError:  # The copy of the command line that an agent provides to its users omits this package.
        raise CommandError("This installation cannot decompress zstd. Pipe the archive through `zstd -dc`.") from None
    read: Callable[[int], bytes] = zstd.open(source).read
    return read


def _finish_import(session: ExecSession, volume: str) -> None:
    """Wait until the archive is extracted. Raises CommandError that names the volume instead of its mount point."""
    try:
        finish(session, lambda _data: None)
    except CommandError as error:
        reason = str(error).removeprefix(f"{MOUNT_POINT}: ").rstrip(".")
        if _BAD_ARCHIVE.fullmatch(reason):
            reason = "the input is not a tar archive, or is truncated. Check the archive with `tar -t`"
        elif reason.endswith(": Is a directory"):
            name = reason.removesuffix(": Is a directory")
            reason = (
                f"{name} is a file in the archive, but a directory in the volume. Remove the directory, or import "
                "into a new volume"
            )
        raise CommandError(f"Cannot import into the volume {volume}: {reason}.", error.code) from None


def put_archive(session: ExecSession, volume: str) -> None:
    """Send standard input to a session that extracts a tar stream. Raises CommandError if it is empty or damaged."""
    source = _Input(sys.stdin.fileno())
    if not source.head:
        raise CommandError(
            f"Cannot import into the volume {volume}: standard input is empty. Provide a tar archive, as in "
            f"`fofoca volume import {volume} < {volume}.tar`.",
            TASK_FAILED,
        )
    decompress = _decompressing_reader(source)
    if decompress is None:
        session.feed(source.read)
        _finish_import(session, volume)
        return
    errors: list[Exception] = []

    def read(size: int) -> bytes:
        try:
            return decompress(size)
        except Exception as error:  # noqa: BLE001 - each format has its own exceptions, and they are reported below
            errors.append(error)
            return b""

    feeder = session.feed(read)
    try:
        _finish_import(session, volume)
        feeder.join()
        while not errors and read(BLOCK_BYTES):  # the checksum follows the end of the tar stream
            pass
    except (CommandError, ClientError):
        if not errors:
            raise
    if errors:
        raise CommandError(f"The compressed archive is damaged or truncated: {errors[0]}.", TASK_FAILED)
