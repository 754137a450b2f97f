"""Find the source files of the user's own modules, which are those outside the standard library and site-packages."""

from __future__ import annotations

import importlib.util
import os
import re
import sys
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

from fofoca.functions.upload_changes import UploadChanges
from fofoca.operations import warn_caller

ENTRIES_MAX, BYTES_MAX = 20_000, 32 << 20
"""The limits on the directory entries of one package, and on the source code of all."""
_INSTALLED = re.compile(r"/(site-packages|dist-packages|\.fofoca/packages|\.fofoca/lib)/")
_IMPORT = re.compile(rb"(?m)^[ \t]*(?:from[ \t]+(\w+)[\w.]*[ \t]+import\b|import[ \t]+([\w., \t]+))")


class LocalModules:
    """The own modules that calls have used so far, with those that they import. Each file is read once."""

    def __init__(self) -> None:
        self.sources: dict[str, bytes] = {}
        self._seen = {"", "__main__", "fofoca"}
        self.changes = UploadChanges(())

    def add(self, names: Iterable[str]) -> bool:
        """Add modules, each with its whole top-level package. Return whether `sources` has changed."""
        count, pending = len(self.sources), [name.partition(".")[0] for name in names]
        while pending:
            if (name := pending.pop()) not in self._seen:
                self._seen.add(name)
                sources = _warn_if_replaced(name) if name in sys.stdlib_module_names else self._read(name)
                self.sources |= sources
                pending += (each for source in sources.values() for each in _imports(source))
        return len(self.sources) > count

    def add_client(self) -> None:
        """Add the package `fofoca`. Its blocking client needs no other package than cloudpickle."""
        self.sources |= self._read("fofoca")

    def _read(self, name: str) -> dict[str, bytes]:
        advice = "Pass the files that the tasks need in upload=, or install the package with pip=."
        entries = dict(islice(_entries(name), ENTRIES_MAX + 1))
        paths = {target: path for target, path in entries.items() if target.endswith(".py") and path.is_file()}
        try:
            size_bytes = sum(map(len, self.sources.values())) + sum(path.stat().st_size for path in paths.values())
            if len(entries) <= ENTRIES_MAX and size_bytes <= BYTES_MAX:
                self.changes.add(paths.values())
                return {target: path.read_bytes() for target, path in paths.items()}
            reason = f"it exceeds {ENTRIES_MAX:,} files or {BYTES_MAX >> 20} MiB of code"
        except OSError as error:
            reason = f"{error.filename} cannot be read ({error.strerror})"
        warn_caller(f"The module {name} is not sent to the tasks, because {reason}. {advice}")
        return {}


def _warn_if_replaced(name: str) -> dict[str, bytes]:
    """Warn if an own module has the name of a standard one. It is not sent, because the task would ignore it."""
    path = getattr(sys.modules.get(name), "__file__", None) or ""
    is_standard = os.path.realpath(path).startswith(os.path.dirname(os.path.realpath(os.__file__)))
    if path.endswith(".py") and not is_standard and not _INSTALLED.search(path):
        warn_caller(f"The tasks import the standard library's {name} instead of {path}. Rename your module.")
    return {}


def _entries(name: str) -> Iterator[tuple[str, Path]]:
    """Yield the files of a top-level module that is the user's own, each with its path below a module directory."""
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):  # Such a module has no file.
        return
    if spec is None or (spec.origin is None and name not in sys.modules):  # Any directory is a namespace package.
        return
    for location in map(Path, spec.submodule_search_locations or ([spec.origin] if spec.origin else [])):
        if name != "fofoca" and _INSTALLED.search(location.as_posix()):
            continue
        if location.suffix == ".py":
            yield f"{name}.py", location
        for parent, directories, files in os.walk(location):
            directories[:] = [each for each in directories if each.isidentifier() and each != "__pycache__"]
            for path in (Path(parent, each) for each in files):
                yield f"{name}/{path.relative_to(location).as_posix()}", path


def _imports(source: bytes) -> Iterator[str]:
    """Yield the top-level names in absolute imports. A pattern is faster than the parser, but may find too many."""
    for first, listed in _IMPORT.findall(source):
        for each in [first] if first else listed.split(b","):
            yield from re.findall(r"^\s*(\w+)", each.decode())
