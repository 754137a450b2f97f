"""Reads small files, and replaces them atomically and durably: first the content is synced, then the name, then the
folder.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def write_durably(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Replace a file in one step. Blocks for two syncs: call it in a thread. Raises OSError and leaves the old one.

    `mode`: the new file's permissions, less the process's umask.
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
    """Make the names in a folder durable."""
    with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY)) as directory_fd:
        os.fsync(directory_fd)


def write_all(descriptor: int, content: bytes) -> None:
    """Write to a file. On a full disk the kernel takes a part, as if all were well, and refuses the rest. OSError."""
    written = os.write(descriptor, content)
    while written < len(content):
        written += os.write(descriptor, memoryview(content)[written:])


def ensure_content(path: Path, text: str) -> None:
    """Write a file, unless it has this content already: on a full disk a rewrite could fail. OSError."""
    if not path.exists() or path.read_text() != text:
        path.write_text(text)


@contextmanager
def closing_fd(descriptor: int) -> Iterator[int]:
    """Close a descriptor in the end."""
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def read_text_or_empty(path: Path, errors: str = "replace") -> str:
    """Return a file's text; "" where there is none to read."""
    try:
        return path.read_text(errors=errors)
    except OSError:
        return ""
