"""Load the code that commands use into the server, and detect when it changes on disk.

Each worker reports the modules and regular expressions that it had to load. The server thus needs no list of lazy
imports, and stays as small as the user's commands allow, which makes forks cheaper.
"""

import gc
import marshal
import os
import re
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from importlib import import_module

PATTERNS_MAX = 256
"""Python evicts patterns from its cache when it has 512."""
_STANDARD_LIBRARY = os.path.dirname(os.__file__)
_PATTERN_CACHE: dict[tuple[type, str, int], re.Pattern[str]] = getattr(re, "_cache", {})


class LoadedCode:
    def __init__(self) -> None:
        self._started_unix_ns = time.time_ns()
        self._versions = {sys.executable: _version(sys.executable)}
        self._has_changed = False
        self._module_count = 0
        self._pattern_count = 0

    def load(self, modules: Iterable[str], patterns: Iterable[tuple[str, int]] = ()) -> None:
        for name in modules:
            with suppress(ImportError):  # Some entries of sys.modules are aliases. Workers report real failures.
                import_module(name)
        for pattern, flags in patterns:
            re.compile(pattern, flags)
        if len(sys.modules) != self._module_count:
            self._record_versions()
        self._module_count = len(sys.modules)
        self._pattern_count = len(_PATTERN_CACHE)
        gc.freeze()  # A collection in a worker would copy every page.

    def report_additions(self) -> bytes:
        """In a worker, return the argument for `load_additions`, or b"" if the server has everything."""
        has_patterns = self._pattern_count < len(_PATTERN_CACHE) <= PATTERNS_MAX
        if len(sys.modules) == self._module_count and not has_patterns:
            return b""
        modules = list(sys.modules)[self._module_count :]
        cache_keys = list(_PATTERN_CACHE)[self._pattern_count : PATTERNS_MAX]
        return marshal.dumps((modules, [(pattern, int(flags)) for _, pattern, flags in cache_keys]))

    def load_additions(self, report: bytes) -> None:
        self.load(*marshal.loads(report))  # noqa: S302 (it comes from this process's own child)

    def is_current(self) -> bool:
        """Return whether a new interpreter would load the same code."""
        return not self._has_changed and all(_version(path) == version for path, version in self._versions.items())

    def _record_versions(self) -> None:
        for module in list(sys.modules.values()):
            path = getattr(module, "__dict__", {}).get("__file__")
            if not path:
                continue
            if "/site-packages/" in path:
                path = os.path.dirname(path)  # Installers replace files, which changes their directory.
            elif path.startswith(_STANDARD_LIBRARY):
                path = _STANDARD_LIBRARY
            _, modified_unix_ns = self._versions.setdefault(path, _version(path))
            # The module may have been imported before this change.
            self._has_changed |= self._started_unix_ns <= modified_unix_ns <= time.time_ns()


def _version(path: str) -> tuple[int, int]:
    try:
        status = os.stat(path)
    except OSError:
        return 0, 0  # The file was removed.
    return status.st_ino, status.st_mtime_ns
