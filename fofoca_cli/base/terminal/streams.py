"""Escapes control characters in all text that a command prints to stdout and stderr.

Names, commands, reasons and health-check output come from other users. Filtering the streams protects every `print`,
including future ones. A stream cannot distinguish a newline in a value from the end of a line, so a value within a line
also needs `printable`, which tables and error messages apply.

Bytes are not filtered: a task's own output is written to `buffer` or to the file descriptor.
"""

import errno
import io
import os
import sys
from collections.abc import Iterable
from typing import Any, TextIO, cast

from node.base.plain_text import without_controls

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)
"""Errors raised by a write to a full disk or to a file that has reached its size limit."""
_MARK = f"\0{os.urandom(8).hex()}\0"
"""Encloses text that is written unchanged. It is random, so that text from other users cannot contain it."""


class _EscapingStream:
    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        pieces = text.split(_MARK)
        pieces[::2] = map(without_controls, pieces[::2])  # The odd pieces are between two marks.
        self.stream.write("".join(pieces))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


class EscapedOutput:
    """A context manager that filters `sys.stdout` and `sys.stderr`."""

    def __enter__(self) -> None:
        self._streams = sys.stdout, sys.stderr
        sys.stdout, sys.stderr = (cast("TextIO", _EscapingStream(stream)) for stream in self._streams)

    def __exit__(self, *_: object) -> None:
        sys.stdout, sys.stderr = self._streams


def open_closed_streams() -> None:
    """Open /dev/null for standard streams that the caller closed (`>&-`).

    Otherwise a socket would reuse the file descriptor and receive the command's output.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            os.dup2(os.open(os.devnull, os.O_RDWR), number)
            setattr(sys, name, open(number, "w" if number else "r", encoding="utf-8"))  # noqa: SIM115  stays open


def configure_stdout_encoding() -> None:
    """Print question marks for the characters that an encoding other than UTF-8 lacks."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.lower() != "utf-8":
        sys.stdout.reconfigure(errors="replace")


def is_failed_write(error: OSError) -> bool:
    """Return whether an error comes from an open file that cannot take more output."""
    return error.filename is None and error.errno in DISK_FULL_ERRNOS


def discard_output(descriptor: int) -> None:
    """Redirect a stream that cannot be written to /dev/null, so that later flushes do not fail again."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, descriptor)
    os.close(null)


def verbatim(text: str, stream: TextIO | None = None) -> str:
    """Mark text, such as Fofoca's own colour codes, to pass the filter of `stream` (default: stdout) unchanged."""
    if not isinstance(stream or sys.stdout, _EscapingStream):
        return text
    return f"{_MARK}{text}{_MARK}"


def unfiltered(stream: TextIO) -> TextIO:
    """Return the stream behind the filter, for code that draws on the terminal."""
    return stream.stream if isinstance(stream, _EscapingStream) else stream


def print_file(text: str) -> None:
    """Print a stored file, such as a batch script. It is exact in a pipe or file, and escaped on a terminal."""
    sys.stdout.write(text if sys.stdout.isatty() else verbatim(text))
