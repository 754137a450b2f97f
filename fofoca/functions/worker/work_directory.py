"""Give each call of a warm worker the work directory that a new job would have, if the client requests that.

The files that a call has added are deleted. No copy of the uploads exists, so a worker whose call has changed one must
be replaced.
"""

from __future__ import annotations

import os
import stat
import sys

from .layout import DIRECTORY, FRESH_DIRECTORY, ROOT, path_of

Entries = dict[str, tuple[int, ...]]
"""The mode of each path, followed by the attributes that reveal a change. A directory precedes its contents."""


class _WorkDirectory:
    def __init__(self) -> None:
        self._is_enabled = FRESH_DIRECTORY in os.environ
        self._initial: Entries | None = None

    def record(self, *, may_have_changed: bool) -> None:
        """Record the state before a call. It includes the files of imports and the initializer, which run only once."""
        if self._is_enabled and (may_have_changed or self._initial is None):
            self._initial = _scan()

    def restore(self) -> bool:
        """Delete the files that a call has added. Return whether the directory has its recorded state again."""
        if self._initial is None:
            return True
        try:
            entries = _scan()
            for path in reversed(list(entries)):
                if path not in self._initial:
                    mode, *_ = entries.pop(path)
                    remove = os.rmdir if stat.S_ISDIR(mode) else os.unlink
                    remove(path)
        except OSError as error:
            print(f"This worker exits, because it cannot clean its work directory: {error}", file=sys.__stderr__)
            return False
        return entries == self._initial


def _scan() -> Entries:
    """List the work directory without mounted volumes, the targets of links, bytecode and the worker's own files."""
    excluded = {path_of(DIRECTORY), *_mount_points()}
    entries: Entries = {}
    directories = [ROOT]
    while directories:
        for entry in list(os.scandir(directories.pop())):
            if entry.path in excluded or entry.name == "__pycache__":
                continue
            status = entry.stat(follow_symlinks=False)
            if stat.S_ISDIR(status.st_mode):
                entries[entry.path] = (status.st_mode,)
                directories.append(entry.path)
            else:
                entries[entry.path] = (status.st_mode, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return entries


def _mount_points() -> list[str]:
    """Return all mount points. `os.path.ismount` would miss a volume on the work directory's own file system."""
    with open("/proc/self/mounts", "rb") as mounts:
        escaped = [line.split(b" ")[1] for line in mounts]
    # The kernel writes a space as \040. The round trip through Latin-1 leaves unescaped bytes unchanged.
    return [os.fsdecode(path.decode("unicode_escape").encode("latin-1")) for path in escaped]


work_directory = _WorkDirectory()
