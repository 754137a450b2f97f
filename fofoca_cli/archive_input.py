"""Read the tar archive on standard input, and decompress it if necessary."""

import io
import os
import sys
from collections.abc import Callable
from functools import cache
from typing import IO, cast

from fofoca_cli.commands.cp import BLOCK_BYTES
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.images.archive.decompress import HEAD_BYTES, decompressed


class _Input(io.RawIOBase):
    """A file descriptor whose first block is read in advance, because a pipe cannot seek."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.head = b""
        while len(self.head) < HEAD_BYTES:
            chunk = os.read(fd, HEAD_BYTES - len(self.head))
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
        return decompressed(cast(IO[bytes], source), source.head).read

    def read(size: int) -> bytes:
        read_input = reader()
        try:
            return read_input(size)
        except Exception as error:  # noqa: BLE001 - each format has its own exceptions
            raise CommandError(f"The archive is damaged or truncated: {error}.", TASK_FAILED) from None

    return read
