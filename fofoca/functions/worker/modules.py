"""Import the user's modules from the copies that the client has sent, whatever the task's file system contains.

Only the code is sent. If the task can see the module in an upload, at its original path or among the installed
packages, `__file__` points there, so that the module finds its data files and extension modules.
"""

import importlib
import io
import os
import pickle
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
lazy import linecache
lazy import shutil
lazy from typing import Any

from .generators import generators
from .layout import DIRECTORY, MODULES, ORIGINS, PACKAGE_NAME, ROOT, path_of
from .module_state import module_state

_STUBS = DIRECTORY + "/stubs"
_STUB = f"import {PACKAGE_NAME}.modules\n{PACKAGE_NAME}.modules.replace_stub(__name__)\n".encode()
"""A child process inherits `sys.path`, but not the finder. There, this stands in for each top-level module."""


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, sent_path: str) -> None:
        super().__init__(name, path)
        self.sent_path = sent_path
        self.source = _read(sent_path)

    def exec_module(self, module: Any) -> None:
        with importing:
            seeds = generators.global_seeds()
            super().exec_module(module)
            objects = module_state.record_import(module, self.source, _finder.origins)
            generators.record_import(self.name, self.source, objects, seeds)

    def get_code(self, fullname: str) -> Any:
        # Tracebacks and `inspect` read the file that the code names.
        is_same = os.access(self.path, os.R_OK) and _read(self.path) == self.source
        filename = self.path if is_same else self.sent_path
        return compile(self.source, filename, "exec", dont_inherit=True)


class _Finder:
    def __init__(self) -> None:
        self.origins: dict[str, str] = {}

    def find_spec(self, name: str, path: Any, target: object = None) -> ModuleSpec | None:
        top, *submodules = name.split(".")
        if top not in self.origins:
            return None
        sent_path = os.path.join(path_of(MODULES), top, *submodules)
        visible_path = os.path.join(_locate(top, self.origins[top]), *submodules)
        suffix = next((suffix for suffix in ("/__init__.py", ".py") if os.path.isfile(sent_path + suffix)), "")
        if suffix:
            origin = visible_path + suffix
            spec = ModuleSpec(name, _Loader(name, origin, sent_path + suffix), origin=origin)
            spec.has_location = True
            if suffix != ".py":
                spec.submodule_search_locations = list(dict.fromkeys([visible_path, sent_path]))
            return spec
        if not os.path.isdir(sent_path):
            return None
        portions = [os.path.join(parent, name.rpartition(".")[2]) for parent in path or sys.path]
        spec = ModuleSpec(name, None, is_package=True)
        spec.submodule_search_locations = list(
            filter(os.path.isdir, dict.fromkeys([visible_path, *portions, sent_path]))
        )
        return spec


_finder = _Finder()


def _locate(name: str, origin: str) -> str:
    """Return the path of a top-level module beside its data files, without `.py`."""
    parts = origin.split("/")
    for start in range(1, len(parts)):  # An upload keeps its relative path, such as src/package.
        uploaded = os.path.join(ROOT, *parts[start:])
        if os.path.exists(uploaded):
            return uploaded.removesuffix(".py")
    if os.access(origin, os.R_OK):
        return origin.removesuffix(".py")
    # The agent's packages, such as `node`, are unrelated to a user's packages of the same names.
    paths = [path for path in sys.path if path.endswith("packages") and not os.path.exists(f"{path}/_fofoca_main.py")]
    installed = PathFinder.find_spec(name, paths)
    if installed is not None and installed.submodule_search_locations and not origin.endswith(".py"):
        return next(iter(installed.submodule_search_locations))
    return path_of(f"{MODULES}/{name}")


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def _write(name: str, content: bytes) -> None:
    os.makedirs(os.path.dirname(path_of(name)), exist_ok=True)
    with open(path_of(name), "wb") as file:
        file.write(content)


def _install_finder() -> None:
    _finder.origins = pickle.loads(_read(path_of(ORIGINS)))  # noqa: S301 (the user's own data)
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


def activate() -> None:
    """Give precedence to the sent modules, if there are any."""
    if not os.path.exists(path_of(ORIGINS)):
        return
    _install_finder()
    module_state.read_client_state()
    for name in _finder.origins:
        _write(f"{_STUBS}/{name}.py", _STUB)
    if path_of(_STUBS) not in sys.path:
        sys.path.insert(0, path_of(_STUBS))


class _Importing:
    """A context for imports. The client's variables are applied after all of them, because they affect each other."""

    def __init__(self) -> None:
        self._depth = 0

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            if self._depth == 1 and kind is None:
                _complete_registries()
                module_state.apply()
        finally:
            self._depth -= 1


importing = _Importing()


def _complete_registries() -> None:
    """Import the client's other modules if a collection here lacks their effects, as a registry of plug-ins would."""
    for name in module_state.missing_imports():
        try:
            importlib.import_module(name)
        except (Exception, SystemExit) as error:  # noqa: BLE001 (the call may not need it)
            print(f"Cannot import {name}, which the client has imported: {error!r}", file=sys.__stderr__)


def replace_stub(name: str) -> None:
    _install_finder()
    del sys.modules[name]
    importlib.import_module(name)


def update(files: dict[str, bytes]) -> tuple[list[str], list[str]]:
    """Replace the sent modules of a warm worker. Return the imported modules that have changed, and all unloaded ones.

    After any change, all of the user's modules are unloaded, because they can refer to each other's objects.
    """
    origins = pickle.loads(files[ORIGINS])  # noqa: S301
    for name in origins:
        if os.path.isdir(path_of(f"{MODULES}/{name}")):
            shutil.rmtree(path_of(f"{MODULES}/{name}"))
    for name, content in files.items():
        _write(name, content)
    _write(ORIGINS, pickle.dumps(_finder.origins | origins))
    activate()
    importlib.invalidate_caches()
    linecache.clearcache()
    imported = [name for name in list(sys.modules) if name.partition(".")[0] in _finder.origins]
    changed = [name for name in imported if _is_outdated(name)]
    if not changed:
        return [], []
    for name in imported:
        del sys.modules[name]
    return changed, imported


def _is_outdated(name: str) -> bool:
    spec = _finder.find_spec(name, None)
    if spec is None or not isinstance(spec.loader, _Loader):
        return False
    loader = getattr(sys.modules[name], "__loader__", None)
    return loader is not None and getattr(loader, "source", None) != spec.loader.source


def restore(namespace: dict[str, Any], data: bytes) -> None:
    """Fill a module whose source no longer exists with its pickled contents. See `loaded_code.py`."""

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, reference: object) -> object:
            return namespace

    namespace.update(Unpickler(io.BytesIO(data)).load())
