"""The lock that allows one operation on a lab at a time."""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

from fofoca_cli.lab import layout
from fofoca_cli.lab.errors import LabBusy, LabFailure


@contextlib.contextmanager
def locked() -> Iterator[None]:
    """Hold the lab's lock. If the lab no longer exists afterwards, the lock file is removed."""
    path = layout.lock_path()
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        advice = "Set XDG_CACHE_HOME to a directory that you can write to."
        raise LabFailure(f"Cannot create {path.parent} for the lab: {error.strerror}. {advice}") from None
    descriptor = _take_lock(path)
    try:
        yield
        if not layout.state_directory().exists():
            path.unlink(missing_ok=True)
    finally:
        os.close(descriptor)


def _take_lock(path: Path) -> int:
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # The previous holder may have unlinked the file, in which case this lock excludes no other process.
            if path.stat().st_ino == os.fstat(descriptor).st_ino:
                return descriptor
        except BlockingIOError:
            os.close(descriptor)
            raise LabBusy("Another lab command is running. Try again when it has finished.") from None
        except FileNotFoundError:
            pass
        os.close(descriptor)
