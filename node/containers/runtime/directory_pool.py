"""Reuse the directories of exited containers for new containers.

ext4 remembers freed inodes for minutes, and checks each of them when it creates a file so that none is reused too soon.
At hundreds of short containers per second, creating and removing half a dozen small files for each costs more CPU than
everything else together. The files that every container has are therefore kept and overwritten.

A spare directory has a hidden name from the removal of its container until it holds the next container's spec. Files
whose existence is a signal get a leading dot in a spare, which is where the next supervisor writes them (see
`supervise.c`).
"""

import os
import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path

SPARES_MAX = 64
PREFIX = ".spare."
REWRITTEN = frozenset({"spec", "orders", "command", "config", "ready"})
LXC_LOG = "lxc.log"
"""LXC's log is kept only if it is empty. It has content only after errors."""
LAYER = "fs"
ETC_FILES = frozenset({"hostname", "hosts", "mtab", "resolv.conf"})
"""The files that the agent writes to the container's /etc."""
SECOND_NS = 1_000_000_000
_numbers = count()
"""Numbers the spares of all pools in this process, because a runtime that replaces another uses the same directory."""
MARKER_FILES = frozenset({"supervisor", "running", "exit"})
REUSED_FILES = REWRITTEN | {f".{name}" for name in MARKER_FILES}


class DirectoryPool:
    """A thread-safe pool of spare directories below one runtime's directory."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._free: list[Path] = []

    def take(self) -> Path | None:
        """Return a spare directory for the caller to rename, or None if the pool is empty."""
        try:
            return self._free.pop()
        except IndexError:
            return None

    def recycle(self, path: Path) -> bool:
        """Turn an exited container's directory into a spare, if it exists. Return False if the pool is full."""
        if len(self._free) >= SPARES_MAX:
            return False
        spare = self._root / f"{PREFIX}{next(_numbers)}"
        with suppress(FileNotFoundError):
            os.rename(path, spare)
            _clear(spare)
            self._free.append(spare)
        return True

    def put_back(self, spare: Path) -> None:
        self._free.append(spare)

    def remove_all(self) -> None:
        self._free.clear()
        for path in self._root.glob(f"{PREFIX}*"):
            shutil.rmtree(path, ignore_errors=True)


def prevent_layer_reuse(directory: Path) -> None:
    """Prevent the reuse of a running container's layer, by making it appear modified since the setup."""
    with suppress(FileNotFoundError):  # it has just exited and cannot be entered
        os.utime(directory / "config", ns=(0, 0))


def _clear(spare: Path) -> None:
    """Clear a directory for reuse.

    Subdirectories may hold untrusted files, so they go through the safe but slow `shutil.rmtree`.
    """
    with os.scandir(spare) as entries:
        contents = {entry.name: entry.is_dir(follow_symlinks=False) for entry in entries}
    for name, is_directory in contents.items():
        if is_directory:
            if name != LAYER or not is_untouched(spare):
                shutil.rmtree(f"{spare}/{name}")
        elif name in MARKER_FILES:
            os.rename(f"{spare}/{name}", f"{spare}/.{name}")
        elif name == LXC_LOG:
            if os.path.getsize(f"{spare}/{name}"):
                os.unlink(f"{spare}/{name}")
        elif name not in REUSED_FILES:
            os.unlink(f"{spare}/{name}")


def is_untouched(spare: Path) -> bool:
    """Return whether no content, name or attribute in a container's layer has changed since its setup.

    An unchanged layer is reused, and the next container's files overwrite these (see lxc/network.py).

    The check uses ctimes, which processes in the container cannot set. A start takes longer than one tick of that
    clock, unless the file system stores only whole seconds. A ctime long before the end of the setup indicates a change
    after the host's clock was set back.
    """
    delta = f"{spare}/{LAYER}/delta"
    try:
        set_up_ns = os.stat(f"{spare}/config").st_mtime_ns
        if os.listdir(delta) != ["etc"] or os.path.islink(f"{delta}/etc"):
            return False
        names = os.listdir(f"{delta}/etc")
        paths = (delta, f"{delta}/etc", *(f"{delta}/etc/{name}" for name in names))
        ctimes_ns = [os.lstat(path).st_ctime_ns for path in paths]
        is_unchanged = set_up_ns - SECOND_NS < min(ctimes_ns) and max(ctimes_ns) <= set_up_ns
        has_subsecond_times = set_up_ns % SECOND_NS != 0
        return ETC_FILES.issuperset(names) and is_unchanged and has_subsecond_times
    except OSError:
        return False
