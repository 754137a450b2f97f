"""Unpickle calls, and replace their references to futures and stored objects with the values."""

import io
import os
import pickle
import sys
from itertools import count, takewhile
lazy import mmap
lazy from collections.abc import Iterable, Sequence
lazy from typing import IO, Any

from .generators import generators
from .initializer import initializer
from .layout import CACHE_BYTES, INITIALIZER, NEEDS, OBJECTS, RESULT, path_of
from .module_state import module_state
from .modules import importing
from .results import seek_member

type Need = int | bytes | str | tuple[int | str, str]
"""A future's job ID, its pickled values, or their file after the job ID or the archive that has it.

The archive is "" if it was an upload, so that its files have been extracted.
A text is the reason why no value exists.
"""


class _StoredValues:
    """The loaded values of `put`, which all calls of this process share."""

    def __init__(self) -> None:
        self.values: dict[str, object] = {}
        """The values by name, in the order of their last use."""
        self.in_use: set[str] = set()
        """The names that the current call has used."""
        self._sizes: dict[str, int] = {}

    def get(self, name: str) -> object:
        self.in_use.add(name)
        if name in self.values:
            self.values[name] = self.values.pop(name)  # Reinsertion marks it as the most recently used.
            return self.values[name]
        self._trim()
        with open(path_of(f"{OBJECTS}/{name}"), "rb") as file:
            unpickler = ValueUnpickler(file, [])
            self.values[name] = unpickler.load()
            self._sizes[name] = file.tell() + unpickler.copied_bytes
        return self.values[name]

    def discard(self, names: Iterable[str]) -> None:
        for name in list(names):
            self.values.pop(name, None)
            self._sizes.pop(name, None)

    def _trim(self) -> None:
        """Unload the oldest values while the unused ones exceed the limit. Their files remain."""
        unused = [name for name in self.values if name not in self.in_use]
        excess_bytes = sum(self._sizes[name] for name in unused) - int(os.environ.get(CACHE_BYTES, 0))
        for name in unused:
            if excess_bytes <= 0:
                break
            excess_bytes -= self._sizes[name]
            self.discard([name])


stored = _StoredValues()


class Unpickler(pickle.Unpickler):
    """Replaces futures and stored objects with their values. `needs` has the location of each future's value."""

    def __init__(self, file: IO[bytes], needs: Sequence[Need], buffers: Sequence[memoryview] = ()) -> None:
        super().__init__(file, buffers=buffers)
        self._needs = needs
        self._need_values: dict[int, object] = {}
        self._bytearrays: dict[int, bytearray] = {}
        self._generators: dict[int, object] = {}
        self.definitions: list[Any] = []
        """The functions and classes that were sent with their code."""
        self.new: list[object] = []
        """The classes that this process did not have yet."""
        self.copied_bytes = 0
        """The size of the objects that were read into memory instead of being mapped."""

    def load(self) -> Any:
        saved = initializer.snapshot()
        try:
            value = super().load()
        finally:
            for namespace, name, own in saved:
                initializer.restore(namespace, name, own)
        for definition in self.definitions:  # `multiprocessing` pickles them by name.
            if definition.__module__ == "__main__" and definition.__qualname__.isidentifier():
                setattr(sys.modules["__main__"], definition.__qualname__, definition)
        return value

    def find_class(self, module: str, name: str) -> Any:
        target = super().find_class(module, name)
        if not module.startswith("cloudpickle") or name not in ("_make_function", "_make_skeleton_class"):
            return target

        definitions = self.definitions  # A reference to `self` would form a cycle that retains the arguments.

        def define(first: object, second: Any, *rest: object) -> object:
            if name == "_make_function":  # Its arguments start with the code and the globals.
                second = initializer.namespace_for(second)
            definitions.append(target(first, second, *rest))
            return definitions[-1]

        return define

    def _warning_class(self, module: str, name: str) -> object:
        """Return a warning category, or a substitute. scikit-learn sends all filters, including those of a notebook."""
        try:
            return self.find_class(module, name)
        except ImportError, AttributeError:
            return type(name, (Warning,), {})

    def _generator(self, module: str, key: int, data: bytes) -> object:
        if key not in self._generators:  # pickle does not memoize references.
            self._generators[key] = generators.load(data or module, key)
        return self._generators[key]

    def persistent_load(self, reference: int | bytes | tuple[str, str, Any]) -> object:
        if isinstance(reference, int):
            if reference not in self._need_values:  # pickle does not memoize references.
                self._need_values[reference] = _load_need(self._needs[reference])
            return self._need_values[reference]
        if isinstance(reference, bytes):
            return loads(reference, self._needs)
        kind, name, identity = reference
        if kind == "warning":
            return self._warning_class(*name.split(":"))
        if kind == "shuffle":
            return _check_shuffle(name, *identity)
        if kind == "generator":
            return self._generator(name, *identity)
        if kind == "stored":
            return stored.get(name)
        with open(path_of(f"{OBJECTS}/{name}"), "rb") as file:
            if kind in ("bytes", "bytearray"):
                self.copied_bytes += os.fstat(file.fileno()).st_size
            if kind == "pickle":
                return Unpickler(file, self._needs).load()
            if kind == "bytes":
                return file.read()
            if kind == "bytearray":
                return self._bytearrays.setdefault(identity, bytearray(file.read()))
        view = _mapped(path_of(f"{OBJECTS}/{name}"))
        return view.toreadonly() if kind == "read-only" else view


def _mapped(path: str) -> memoryview:
    """Map a file. The tasks of a node share its pages until they write to them."""
    with open(path, "rb") as file:
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))


class ValueUnpickler(Unpickler):
    """Loads a result or a value of `put`, whose older copy of a class must not replace the one of the current call."""

    def find_class(self, module: str, name: str) -> Any:
        target = super().find_class(module, name)
        new_classes = self.new
        if module.startswith("cloudpickle") and name == "_class_setstate":

            def set_state_if_new(kind: object, state: object) -> object:
                if any(kind is definition for definition in new_classes):
                    return target(kind, state)
                return kind

            return set_state_if_new
        if module.startswith("cloudpickle") and name in ("_make_skeleton_class", "_make_skeleton_enum"):
            existing_classes = list(sys.modules[module]._DYNAMIC_CLASS_TRACKER_BY_CLASS)

            def define(*arguments: object) -> object:
                kind = target(*arguments)
                if all(kind is not definition for definition in existing_classes):
                    new_classes.append(kind)
                return kind

            return define
        return target


def _check_shuffle(path: str, own_marker: str, *markers: str) -> str:
    """Return the directory of a Dask shuffle, if the earlier calls have used the same one. See `dask_shuffles.py`."""
    directory = os.path.join(path, ".fofoca")
    try:
        os.makedirs(os.path.join(directory, own_marker), exist_ok=True)
        is_shared = set(os.listdir(directory)).issuperset(markers)
    except OSError:  # The directory belongs to another task's file system.
        is_shared = False
    if not is_shared:
        raise RuntimeError(
            f"Dask's disk shuffle would lose rows, because the tasks do not share the directory {path}. "
            'Call dask.config.set({"dataframe.shuffle.method": "tasks"}) before you build the computation.'
        )
    return path


def forget_classes() -> None:
    """Make cloudpickle define the client's classes again. It would reuse them with the bases of unloaded modules."""
    module = sys.modules.get("cloudpickle.cloudpickle")
    if module is not None:
        module._DYNAMIC_CLASS_TRACKER_BY_ID.clear()


def loads(data: bytes, needs: Sequence[Need]) -> Any:
    return Unpickler(io.BytesIO(data), needs).load()


def _load_need(need: Need) -> object:
    if isinstance(need, str):
        raise LookupError(need)  # noqa: TRY004
    if isinstance(need, tuple):
        origin, name = need
        if origin == "":
            paths = takewhile(os.path.exists, (path_of(f"{name}.{number}") for number in count()))
            with open(path_of(name), "rb") as file:
                return ValueUnpickler(file, [], list(map(_mapped, paths))).load()[0]
        is_job = isinstance(origin, int)
        with open(path_of(f"{NEEDS}/{origin}/{name}" if is_job else f"{OBJECTS}/{origin}"), "rb") as file:
            buffers = [] if is_job else seek_member(file, name)
            return ValueUnpickler(file, [], buffers).load()[0]
    values: Any = need
    if isinstance(need, int):
        with open(path_of(f"{NEEDS}/{need}/{RESULT}"), "rb") as file:
            values = pickle.load(file)[0]  # noqa: S301 (the user's own data)
        if isinstance(values, str):
            with open(path_of(f"{NEEDS}/{need}/{values}"), "rb") as file:
                return ValueUnpickler(file, []).load()[0]
    return ValueUnpickler(io.BytesIO(values), []).load()[0]


def run_initializer() -> None:
    """Load and call the initializer, unless there is none or it has already succeeded."""
    if not initializer.is_loaded and os.path.exists(path_of(INITIALIZER)):
        generators.begin(None)
        module_state.is_setup = True
        with open(path_of(INITIALIZER), "rb") as file, importing:
            unpickler = Unpickler(file, [])
            function, args, variables = unpickler.load()
        initializer.adopt(function, args, variables, unpickler.definitions)
    initializer.refresh()
