"""Detect that local files have changed since an executor uploaded them."""

import logging
import os
import stat
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress

QUICK_FILES = 20
"""So few files are checked for every call."""
CHECK_TIME_FRACTION_MAX = 0.1
"""Limits the time that a loop of `submit` calls spends on scanning a large directory."""


class UploadChanges:
    """Compares the sizes and modification times of files with their earlier values.

    Removed files are ignored, because a caller may upload a temporary directory. Python's bytecode caches are
    ignored, because an import in the client creates them. So are this process's output and logs.
    """

    def __init__(self, paths: Iterable[str | os.PathLike[str]]) -> None:
        self._roots = [os.path.realpath(path) for path in paths]
        self._versions = dict(_file_versions(self._roots))
        self._next_check = 0.0

    def changes(self, *, throttle: bool) -> list[str]:
        """Return the paths of the files that were modified or created since the previous check.

        With `throttle`, the files are not checked if the previous check was recent.
        """
        started = time.monotonic()
        if throttle and len(self._versions) > QUICK_FILES and started < self._next_check:
            return []
        changed = {
            path: version for path, version in _file_versions(self._roots) if self._versions.get(path) != version
        }
        self._versions |= changed
        self._next_check = started + (time.monotonic() - started) / CHECK_TIME_FRACTION_MAX
        return [path for path in changed if not _is_own_output(path)]


def _is_own_output(path: str) -> bool:
    streams = (getattr(handler(), "stream", None) for handler in list(logging._handlerList))  # type: ignore[attr-defined]
    for stream in (sys.__stdout__, sys.__stderr__, *streams):
        with suppress(AttributeError, OSError, ValueError):  # The stream has no open file.
            if os.path.samestat(os.fstat(stream.fileno()), os.stat(path)):  # type: ignore[union-attr]
                return True
    return False


def _file_versions(roots: Iterable[str]) -> Iterator[tuple[str, tuple[int, int]]]:
    pending = list(roots)
    while pending:
        path = pending.pop()
        with suppress(OSError):  # The upload reports unreadable files, and later calls do not need them.
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                pending += [os.path.join(path, name) for name in os.listdir(path) if name != "__pycache__"]
            else:
                yield path, (status.st_size, status.st_mtime_ns)
