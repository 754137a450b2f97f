"""Copy srun's stdin to the parts of a step."""

import errno
import io
import os
import queue
import signal
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import IO

PIECE_BYTES = 64 << 10
PIECES_AHEAD = 4
RETRY_S = 0.1


class PartInput:
    """The input of one part: its launch specification, followed by pieces of stdin."""

    def __init__(self, launch_spec: bytes) -> None:
        self._launch_spec = io.BytesIO(launch_spec)
        self.pieces: queue.Queue[bytes] = queue.Queue(PIECES_AHEAD)
        self.is_closed = False

    def read(self, size_bytes: int) -> bytes:
        """Return the next input. A launch specification with a large environment needs several requests."""
        return self._launch_spec.read(size_bytes) or self.pieces.get()

    def feed(self, pipe: IO[bytes]) -> None:
        """Start a thread that writes this input to a pipe and then closes both."""
        threading.Thread(target=self._feed, args=(pipe,), daemon=True).start()

    def _feed(self, pipe: IO[bytes]) -> None:
        with suppress(OSError), pipe:  # The reader may exit before the end of its input.
            while piece := self.read(PIECE_BYTES):
                pipe.write(piece)
                pipe.flush()
        self.close()

    def close(self) -> None:
        """Accept no further input, so that a part that has exited does not hold up the others."""
        self.is_closed = True
        with suppress(queue.Empty):  # At most one piece is waiting for space.
            self.pieces.get_nowait()


def reads_stdin(option: str, ranks: Sequence[int]) -> bool:
    """Return whether one of the ranks receives srun's stdin with this value of --input."""
    return int(option) in ranks if option.isdecimal() else option == "all"


def copy_input(descriptor: int, inputs: Sequence[PartInput]) -> None:
    """Start a thread that copies a file to the inputs."""
    threading.Thread(target=_copy, args=(descriptor, inputs), daemon=True).start()


def _copy(descriptor: int, inputs: Sequence[PartInput]) -> None:
    # Reading a terminal in the background then fails, instead of stopping srun.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTIN})
    while not all(part_input.is_closed for part_input in inputs):
        piece = _read(descriptor)
        for part_input in inputs:
            if not part_input.is_closed:
                part_input.pieces.put(piece)
        if not piece:
            return


def _read(descriptor: int) -> bytes:
    """Return the next piece, or b"" if the file has ended or is unreadable."""
    while True:
        try:
            return os.read(descriptor, PIECE_BYTES)
        except OSError as error:
            is_in_background = error.errno == errno.EIO and os.isatty(descriptor)
            if not is_in_background and error.errno != errno.EAGAIN:
                return b""
        time.sleep(RETRY_S)
