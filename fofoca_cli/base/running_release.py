"""Let a running command import the modules of its own release after the package was upgraded.

Commands import many modules on first use, which can be after days in the queue. Each command therefore holds a shared
lock on the empty directory `in-use/current` of the installation. If an upgrade finds it locked, packaging/lifecycle.sh
fills it with hard links to all modules and renames it to its inode number. The command then imports from there.
"""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
lazy import fcntl

FIRST_PRIVATE_DESCRIPTOR = 3


class _RetainedModules:
    """An import finder that searches `retained` instead of `library`, once `retained` exists."""

    def __init__(self, library: str, retained: str) -> None:
        self._library = library
        self._retained = retained

    def find_spec(self, name: str, path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        if not os.access(self._retained, os.F_OK):
            return None
        directories = [directory.replace(self._library, self._retained, 1) for directory in path or sys.path]
        return PathFinder.find_spec(name, directories)


def retain_modules() -> None:
    """Keep this release's modules, libraries and bundled standard library importable until the process exits."""
    prefix, is_installed, _ = __file__.rpartition("/lib/python")
    if not is_installed:
        return
    try:
        inode = _lock(f"{prefix}/in-use/current")
    except OSError:
        return  # This installation is not from a package, or its upgrade has already begun.
    finder = _RetainedModules(f"{prefix}/lib/", f"{prefix}/in-use/{inode}/lib/")
    sys.meta_path.insert(sys.meta_path.index(PathFinder), finder)


def _lock(directory: str) -> int:
    """Hold a shared lock on a directory until the process exits, and return its inode number. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        # The first descriptor can have the number of a standard stream that the caller has closed.
        fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, FIRST_PRIVATE_DESCRIPTOR)
        return os.fstat(descriptor).st_ino
    finally:
        os.close(descriptor)
