"""Restore the lines of a remote part's output, which arrives in arbitrary chunks, and extract the part's events."""

import re
from collections.abc import Iterator
from select import PIPE_BUF

EVENT = re.compile(rb"srun: \x1eevent ([a-z0-9 -]+)\n")
"""An event of report_event() in srun_streams.c. It is sent through stderr, because a session has no third stream."""
MESSAGE = re.compile(rb"srun: \x1emessage (.*)\n")
"""A message of a part whose stderr may go to a file. It belongs on srun's own stderr."""
FIRST_EXIT = "first-exit"
"""The event that the first task of a part with --wait has exited."""
USAGE = "usage "
"""The start of the event with the usage of a part's tasks."""
OOM_RULED_OUT = "oom-ruled-out"
"""The event that tasks were killed, but not for lack of memory."""


class LineJoiner:
    """Holds the incomplete last line of a chunk until the next chunk, which may be empty."""

    def __init__(self) -> None:
        self.held = b""

    def add(self, chunk: bytes) -> bytes:
        """Return the output that is ready to be written."""
        data = self.held + chunk
        end = data.rfind(b"\n") + 1
        if self.held and not end:  # It is a prompt, a progress bar or binary data.
            end = len(data)
        self.held = data[end:]
        return data[:end]


def atomic_pieces(data: bytes) -> Iterator[bytes]:
    """Split data at line ends into pieces that a pipe does not mix with other writes, unless a line is too long."""
    start = 0
    while start < len(data):
        newline = data.rfind(b"\n", start, start + PIPE_BUF)
        if newline < 0:
            newline = data.find(b"\n", start)
        end = len(data) if newline < 0 else newline + 1
        yield data[start:end]
        start = end
