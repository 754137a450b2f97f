"""Helpers that read small files and replace them atomically and durably.

A durable replacement syncs the new content, renames the file, and then syncs the directory.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def write_durably(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Replace a file atomically and durably. `mode` gives the new file's permissions, before the umask is applied.

    This call blocks for two fsyncs, so run it in a thread. If writing fails, it raises OSError and leaves the old file
    in place.
    """
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Make the entries of a directory durable."""
    with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY)) as directory_fd:
        os.fsync(directory_fd)


def write_all(descriptor: int, content: bytes) -> None:
    """Write all of `content` to a file. Raises OSError on failure.

    On a full disk, the first write can be short without an error. Only the next write fails.
    """
    written = os.write(descriptor, content)
    while written < len(content):
        written += os.write(descriptor, memoryview(content)[written:])


def ensure_content(path: Path, text: str) -> None:
    """Write a file unless it already has this content, because a rewrite could fail on a full disk.

    Raises OSError on failure.
    """
    if not path.exists() or path.read_text() != text:
        path.write_text(text)


@contextmanager
def closing_fd(descriptor: int) -> Iterator[int]:
    """Yield a file descriptor and close it when the block exits."""
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def read_text_or_empty(path: Path, errors: str = "replace") -> str:
    """Return a file's text, or "" if the file is missing or unreadable."""
    try:
        return path.read_text(errors=errors)
    except OSError:
        return ""


def read_attribute(path: Path) -> str:
    """Return a value from /sys or /proc, or "" if the kernel lacks it or the device does not respond."""
    return read_text_or_empty(path).strip()
