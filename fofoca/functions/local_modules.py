"""Track the loaded code of the user's own modules, which are those outside the standard library and site-packages."""

import importlib.util
import inspect
import os
import pickle
import re
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from importlib.machinery import SourceFileLoader
from itertools import islice
from pathlib import Path

from fofoca.errors import UnsafeCall
from fofoca.functions.loaded_code import Source, fingerprint, loaded_source
from fofoca.functions.upload_changes import CHECK_TIME_FRACTION_MAX
from fofoca.functions.worker import layout
from fofoca.functions.worker.risks import UNSENT_MODULES, with_option
from fofoca.local_system import linux_path

ENTRIES_MAX = 20_000
BYTES_MAX = 32 << 20
"""The limits on the directory entries and the source code of one package."""
_INSTALLED = re.compile(r"[/\\](site-packages|dist-packages|\.fofoca/packages|\.fofoca/lib)[/\\]")
_IMPORT = re.compile(
    rb"(?m)(?:^|[:;])[ \t]*(?:lazy[ \t]+)?(?:from[ \t]+(\w+)[\w.]*[ \t]+import\b|import[ \t]+([\w., \t]+))"
)


@dataclass(eq=False)
class Code:
    """One version of the user's modules. Each call runs the version that was current at its submission."""

    files: dict[str, bytes]
    """The contents by path in the task."""
    digest: str = ""
    """The upload of the files, once a durable call has needed it."""


class _SourceFile:
    """One module's file. Its source is the loaded one, or the file's content while the module is not imported."""

    def __init__(self, target: str, path: Path) -> None:
        self.path = path
        self.source = Source(b"")
        self._name = target.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        self._spec: object = None
        """The module's spec at the last check. Each import and reload creates a new one."""
        self._loaded_version: object = None
        self._seen: object = None

    @property
    def is_loaded(self) -> bool:
        return self._current_spec() is not None

    @property
    def is_reloaded(self) -> bool:
        return self._current_spec() is not self._spec

    def _current_spec(self) -> object:
        return getattr(sys.modules.get(self._name), "__spec__", None)

    def refresh(self) -> bool:
        """Update the source, and return whether it has changed. Raises OSError."""
        version = _version(self.path)
        module = sys.modules[self._name] if self.is_loaded else None
        is_reloaded = self.is_reloaded
        is_edited = is_reloaded or version != self._loaded_version
        module_fingerprint = fingerprint(module) if module is not None and is_edited else None
        seen = (version, module_fingerprint)
        if self._seen is not None and not is_reloaded and (not is_edited or seen == self._seen):
            return False
        earlier = self.source
        if module is None:
            self.source = Source(self.path.read_bytes())
        else:
            self.source = loaded_source(module, self.path, None if is_reloaded else earlier)
        is_as_on_disk = version is not None and self.source.text == self.path.read_bytes()
        self._loaded_version = version if is_as_on_disk else ()  # No version equals (), not even None.
        self._spec = self._current_spec()
        self._seen = seen
        return self.source != earlier


class _Package:
    """A top-level module or package of the user."""

    def __init__(self, name: str, locations: list[Path]) -> None:
        self.name = name
        self.locations = locations
        self.files: dict[str, _SourceFile] = {}
        self._directories: dict[Path, object] = dict.fromkeys(locations, ())

    def refresh(self) -> bool:
        """Update the files, and return whether any has changed. Raises OSError, or OverflowError beyond the limits."""
        targets = set(self.files)
        if any(_version(path) != version for path, version in self._directories.items()):
            self._scan()
        changed = [file for file in self.files.values() if file.refresh()]  # `any` would skip the later files.
        return bool(changed) or targets != self.files.keys()

    def _scan(self) -> None:
        self._directories = {location: _version(location) for location in self.locations}
        entries = list(islice(self._entries(), ENTRIES_MAX + 1))
        paths = {target: path for target, path in entries if target.endswith(".py") and path.is_file()}
        if len(entries) > ENTRIES_MAX or sum(path.stat().st_size for path in paths.values()) > BYTES_MAX:
            raise OverflowError(f"it exceeds {ENTRIES_MAX:,} files or {BYTES_MAX >> 20} MiB of code")
        paths = dict(self._loaded()) | paths
        self.files = {target: file for target, file in self.files.items() if target in paths}
        for target in paths.keys() - self.files.keys():
            self.files[target] = _SourceFile(target, paths[target])

    def _loaded(self) -> Iterator[tuple[str, Path]]:
        """Yield the imported modules whose files have been deleted or renamed."""
        for name, module in list(sys.modules.items()):
            spec = getattr(module, "__spec__", None) if name.partition(".")[0] == self.name else None
            if spec is not None and spec.name == name and str(spec.origin).endswith(".py"):
                suffix = ".py" if spec.submodule_search_locations is None else "/__init__.py"
                if not os.path.exists(spec.origin):
                    yield name.replace(".", "/") + suffix, Path(spec.origin)

    def _entries(self) -> Iterator[tuple[str, Path]]:
        """Yield each file with its path below a module directory."""
        for location in self.locations:
            if location.suffix == ".py":
                yield f"{self.name}.py", location
            for parent, directories, files in os.walk(location):
                self._directories[Path(parent)] = _version(Path(parent))
                directories[:] = [name for name in directories if name.isidentifier() and name != "__pycache__"]
                for path in (Path(parent, name) for name in files):
                    yield f"{self.name}/{path.relative_to(location).as_posix()}", path


class LocalModules:
    """The own modules that calls have used so far, with those that they import.

    `with_client` adds the package `fofoca`, whose blocking client needs no other package than cloudpickle. With
    `may_omit`, a module that cannot be sent is left to the task's own file system.
    """

    def __init__(self, *, with_client: bool = False, may_omit: bool = False) -> None:
        self._may_omit = may_omit
        self._unchecked: list[str] = []
        """The modules that a refused call has left unchecked. The next call must not skip them."""
        self.sources: dict[str, bytes] = {}
        """The current texts by path below a module directory."""
        self._packages: dict[str, _Package] = {}
        self._foreign = {"", "__main__", layout.PACKAGE_NAME}
        self._missing: set[str] = set()
        self._code: Code | None = None
        self._next_check = 0.0
        self._searched = (0, 0)
        if with_client:
            self._add("fofoca")
        self._foreign.add("fofoca")

    def current(self, names: Iterable[str], *, throttle: bool = False) -> Code:
        """Add modules, each with its whole top-level package, and return the code for a call that is submitted now.

        With `throttle`, a loop of calls spends only a part of its time on checking files. A reload is always noticed.
        """
        started = time.monotonic()
        pending = [name.partition(".")[0] for name in names]
        pending = [name for name in pending if name not in self._packages]
        pending += self._unchecked
        is_due = not throttle or started >= self._next_check or any(file.is_reloaded for file in self._files())
        if is_due:
            pending += [*self._packages, *(name for name in self._missing if name in sys.modules)]
        checked = set()
        while pending or (pending := self._new_importers()):
            name = pending.pop()
            try:
                if name not in checked and (name in self._packages or self._add(name)):
                    pending += self._refresh(self._packages[name])
            except UnsafeCall:
                self._unchecked = [*pending, name]
                self._code = None
                raise
            checked.add(name)
        self._unchecked = []
        if self._code is None:
            self._code = self._build()
        elif is_due:
            self._next_check = started + (time.monotonic() - started) / CHECK_TIME_FRACTION_MAX
        return self._code

    def _new_importers(self) -> list[str]:
        """Return the other own modules that this process has loaded, and that import a sent one. They may modify it."""
        sent = self._packages.keys() - {"fofoca"}
        if not sent or self._searched == (len(sys.modules), len(sent)):
            return []
        self._searched = len(sys.modules), len(sent)
        importers = set()
        for name, module in list(sys.modules.items()):
            top = name.partition(".")[0]
            if top in self._packages or top in self._foreign or top in sys.stdlib_module_names:
                continue
            loader = getattr(inspect.getattr_static(module, "__spec__", None), "loader", None)
            if type(loader) is SourceFileLoader and not _INSTALLED.search(loader.path):
                with suppress(OSError):  # A deleted file cannot be sent.
                    if not sent.isdisjoint(_imports(Path(loader.path).read_bytes())):
                        importers.add(top)
        return sorted(importers)

    def is_sent(self, real_path: str) -> bool:
        return any(os.path.realpath(file.path) == real_path for file in self._files())

    def _files(self) -> Iterator[_SourceFile]:
        return (file for package in self._packages.values() for file in package.files.values())

    def _add(self, name: str) -> bool:
        if name in self._foreign:
            return False
        self._missing.discard(name)
        if name in sys.stdlib_module_names:
            if path := _replacement_of(name):
                self._omit(
                    f"The tasks would import the standard library's {name} instead of {path}. Rename your module."
                )
        elif locations := _own_locations(name):
            self._packages[name] = _Package(name, locations)
            return True
        elif name not in sys.modules:  # The user may still create it.
            self._missing.add(name)
            return False
        self._foreign.add(name)
        return False

    def _refresh(self, package: _Package) -> set[str]:
        """Update a package. If it has changed, return the top-level modules that it imports."""
        try:
            if not package.refresh():
                return set()
        except (OSError, OverflowError) as error:
            if isinstance(error, OSError):
                reason = f"{error.filename} cannot be read ({error.strerror})"
            else:
                reason = str(error)
            self._code = None
            del self._packages[package.name]
            self._omit(
                f"The module {package.name} cannot be sent to the tasks, because {reason}. They would import the "
                "version from their file system, upload= or pip=, which can differ from the loaded one."
            )
            self._foreign.add(package.name)
            return set()
        self._code = None
        if package.name == "fofoca":
            return set()
        sources = [file.source for file in package.files.values()]
        return {name.partition(".")[0] for source in sources for name in (*source.imports, *_imports(source.text))}

    def _omit(self, text: str) -> None:
        if not self._may_omit:
            raise UnsafeCall(with_option(UNSENT_MODULES, text))

    def _build(self) -> Code:
        packages = [package for _, package in sorted(self._packages.items()) if package.files]
        self.sources = {target: file.source.text for package in packages for target, file in package.files.items()}
        files = {f"{layout.MODULES}/{target}": text for target, text in self.sources.items()}
        own_packages = (package for package in packages if package.name != "fofoca")
        origins = {package.name: linux_path(str(package.locations[0])) for package in own_packages}
        if files:
            files[layout.ORIGINS] = pickle.dumps(origins)
        return Code(files)


def _version(path: Path) -> tuple[int, int, int] | None:
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return None
    return status.st_ctime_ns, status.st_mtime_ns, status.st_size


def _replacement_of(name: str) -> str:
    """Return the path of an own module that has the name of a standard one, or "". A task would ignore it."""
    path = getattr(sys.modules.get(name), "__file__", None) or ""
    is_standard = os.path.realpath(path).startswith(os.path.dirname(os.path.realpath(os.__file__)))
    return path if path.endswith(".py") and not is_standard and not _INSTALLED.search(path) else ""


def _own_locations(name: str) -> list[Path]:
    """Return the file or the directories of a top-level module, unless it is installed."""
    try:
        spec = importlib.util.find_spec(name)
    except ImportError, ValueError:  # Such a module has no file.
        return []
    if spec is None or (spec.origin is None and name not in sys.modules):  # Any directory is a namespace package.
        return []
    file = getattr(spec.loader, "sent_path", spec.origin or "")  # An executor in a task passes on its own code.
    paths = [Path(path).absolute() for path in spec.submodule_search_locations or [file] if path]
    return [path for path in paths if name == "fofoca" or not _INSTALLED.search(path.as_posix())]


def _imports(source: bytes) -> Iterator[str]:
    """Yield the top-level names in absolute imports. A pattern is faster than the parser, but may find too many."""
    for from_module, import_list in _IMPORT.findall(source):
        clauses = [from_module] if from_module else import_list.split(b",")
        for clause in clauses:
            yield from re.findall(r"^\s*(\w+)", clause.decode())
