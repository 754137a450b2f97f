"""Reuses the directories of ended containers for new ones.

A file system remembers for minutes which inodes were freed. ext4 checks each of them when a file is made, so that none
is used again too soon. With hundreds of short containers a second, making and removing half a dozen small files for
each took more CPU time than everything else together. So the files that every container has are kept and overwritten.

A spare is hidden from the moment its container is gone until the next one's spec is in it. What a supervisor says by
the presence of a file lies in a spare under that file's name with a dot, where the next one looks (`supervise.c`).
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path

SPARES_MAX = 64
PREFIX = ".spare."
REWRITTEN = frozenset({"spec", "orders", "command", "config", "ready"})
LXC_LOG = "lxc.log"
"""Kept while it is empty; it has content only after errors."""
LAYER = "fs"
ETC_FILES = frozenset({"hostname", "hosts", "mtab", "resolv.conf"})
"""Files in the container's /etc."""
SECOND_NS = 1_000_000_000
_numbers = count()
"""Shared by all pools of this process: when one runtime replaces another, both use the same directory."""
MARKER_FILES = frozenset({"supervisor", "running", "exit"})
REUSED_FILES = REWRITTEN | {f".{name}" for name in MARKER_FILES}


class DirectoryPool:
    """The spare directories below one runtime's directory; thread-safe."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._free: list[Path] = []

    def take(self) -> Path | None:
        """Return a spare directory, which the caller renames; None if there is none."""
        try:
            return self._free.pop()
        except IndexError:
            return None

    def recycle(self, path: Path) -> bool:
        """Turn an ended container's directory into a spare one, if it exists; False if there are enough already."""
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
    """Don't reuse a running container's layer: it seems to have been changed since the set-up."""
    with suppress(FileNotFoundError):  # it has just ended, so no process can enter it any more
        os.utime(directory / "config", ns=(0, 0))


def _clear(spare: Path) -> None:
    """Empty a directory. Files that a container may have written are removed by shutil, which is careful and slow."""
    with os.scandir(spare) as entries:
        contents = {entry.name: entry.is_dir(follow_symlinks=False) for entry in entries}
    for name, is_directory in contents.items():
        if is_directory:
            if name != LAYER or not is_untouched(spare):
                shutil.rmtree(f"{spare}/{name}")
        elif name in MARKER_FILES:
            os.rename(f"{spare}/{name}", f"{spare}/.{name}")
        elif name not in REUSED_FILES and not (name == LXC_LOG and not os.path.getsize(f"{spare}/{name}")):
            os.unlink(f"{spare}/{name}")


def is_untouched(spare: Path) -> bool:
    """Whether nothing in a container's layer has changed since its set-up: no content, name or attribute.

    It is told by the kernel's own times, which processes inside can't set. If nothing changed, the next container's
    files are written over these (lxc/network.py). A start takes longer than a tick of these times, unless the file
    system has only whole seconds. A time long before the end of the set-up means a change after the host's clock was
    set back.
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
        return ETC_FILES.issuperset(names) and is_unchanged and set_up_ns % SECOND_NS != 0
    except OSError:
        return False
