"""Pickle calls. Large objects are stored separately by content, and the pickle only refers to them."""

import dis
import io
import mmap
import operator
import os
import pickle
import random
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path, WindowsPath
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import IO, Any
from weakref import WeakSet

import cloudpickle

from fofoca.command_words import as_argument
from fofoca.functions import deferred_names
from fofoca.functions.dask_shuffles import ShuffleDirectory
from fofoca.functions.objects import Blob
from fofoca.functions.worker.generators import generator_types, global_generators
from fofoca.functions.worker.initializer import assigned_globals
from fofoca.functions.worker.main_names import NAMED_TYPES
from fofoca.local_system import IS_WINDOWS

LARGE_BYTES = 128 << 10
OBJECTS_MAX = 32
"""The number of objects after which further ones stay in the pickle, because a job has at most 64 uploads."""

sent_sources: set[str] = set()
"""The files whose code was sent by value."""
sent_maps: set[str] = set()
"""The files of the writable memory maps that were sent as read-only arrays."""
_sent_classes: WeakSet[type] = WeakSet()


@dataclass(frozen=True, eq=False)
class Stored[Value]:
    """A value that `Executor.put` has stored. A call receives the value instead of this handle."""

    _name: str
    _blobs: tuple[Blob, ...] = field(repr=False)
    _modules: frozenset[str] = field(repr=False)


@dataclass
class References:
    """Collects the objects and modules to which pickles refer. `store` is `Objects.add`."""

    store: Callable[[memoryview, bool], Blob]
    blobs: dict[Blob, None] = field(default_factory=dict)
    modules: set[str] = field(default_factory=set)
    generators: dict[int, object] = field(default_factory=dict)
    """The random generators by identity, which is their key in `worker/generators.py`."""
    process_state: set[str] = field(default_factory=set)
    """Descriptions of the variables and caches that functions modify, and that are sent along with them."""
    shuffles: list[ShuffleDirectory] = field(default_factory=list)
    is_put: bool = False
    objects_max: int = OBJECTS_MAX

    def add(self, content: bytes | memoryview) -> str:
        blob = self.store(memoryview(content), self.is_put)
        self.blobs[blob] = None
        return blob.name


def dumps(
    value: Any, needs: dict[Any, int] | None = None, kind: type | tuple[()] = (), references: References | None = None
) -> bytes:
    """Pickle a value. Each instance of `kind` is added to `needs`, and replaced with its position there."""
    buffer = io.BytesIO()
    if needs is None:
        needs = {}
    _Pickler(buffer, needs, kind, references).dump(value)
    return buffer.getvalue()


def load(file: IO[bytes], buffers: Sequence[bytearray] = ()) -> Any:
    """Unpickle a result. The classes of this process keep their own methods and attributes."""
    return _ResultUnpickler(file, buffers=buffers).load()


class _ResultUnpickler(pickle.Unpickler):
    """cloudpickle would replace a class's contents with the task's copy, whose methods have outdated globals."""

    def find_class(self, module: str, name: str) -> Any:
        if module.startswith("pathlib") and name == "PosixPath":  # Windows cannot create one.
            return Path
        target = super().find_class(module, name)
        if module.startswith("cloudpickle") and name == "_class_setstate":
            return lambda kind, state: kind if kind in _sent_classes else target(kind, state)
        return target


def small(data: bytes, references: References) -> bytes:
    """Return an equivalent pickle that is small, so that the client can retain it."""
    if len(data) < LARGE_BYTES:
        return data
    return dumps(_Indirect(references.add(data)), references=references)


def put[Value](value: Value, references: References) -> Stored[Value]:
    """Store a value, and return its handle."""
    references.is_put = True
    name = references.add(dumps(value, references=references))
    return Stored(name, tuple(references.blobs), frozenset(references.modules))


@dataclass
class Snapshot:
    """A pickled argument whose large parts have been stored. A call receives the argument instead."""

    data: bytes
    blobs: list[Blob]


@dataclass
class _Indirect:
    name: str


@dataclass
class _CacheDecorator:
    maxsize: int | None
    typed: bool

    def __reduce__(self) -> Any:
        return lru_cache, (self.maxsize, self.typed)


def reduce_cached(function: Any) -> Any:
    """Reduce a function with `functools.cache` to its undecorated form and the decorator."""
    return operator.call, (_CacheDecorator(**function.cache_parameters()), function.__wrapped__)


def _reduce_for_linux(value: Any) -> Any:
    """Return a reduction for a path, or for a part of `os` that pickle would name after its Windows module."""
    if type(value) is WindowsPath:
        return Path, (as_argument(str(value)) if value.drive else value.as_posix(),)
    if value is os.path:
        return getattr, (os, "path")
    if isinstance(value, FunctionType | BuiltinMethodType) and value.__module__ in ("nt", "ntpath"):
        modules = (module for module in (os, os.path) if getattr(module, value.__name__, None) is value)
        return next(((getattr, (module, value.__name__)) for module in modules), None)
    return None


CACHED: Any = type(lru_cache(int))
"""The type of the functions that `functools.cache` and `lru_cache` return, which has no public name."""
_BUFFERS = {bytes: "bytes", bytearray: "bytearray", pickle.PickleBuffer: "buffer"}
_SPECIAL = frozenset({*_BUFFERS, Stored, Snapshot, _Indirect, ShuffleDirectory, type})


@lru_cache(maxsize=1)
def _special_types(_module_count: int) -> frozenset[type]:
    return _SPECIAL.union(generator_types())


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(
        self, file: io.BytesIO, needs: dict[Any, int], kind: type | tuple[()], references: References | None
    ) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._needs = needs
        self._kind = kind
        self._references = references
        self._special = _special_types(len(sys.modules))
        self._large: dict[int, tuple[object, tuple[str, str, int]]] = {}
        """The stored buffers by identity. pickle does not memoize them, and this prevents the reuse of an identity."""

    def persistent_id(self, value: Any) -> object:
        if isinstance(value, self._kind):
            return self._needs.setdefault(value, len(self._needs))
        if type(value) not in self._special:
            return None
        references = self._references
        if references is None:
            return None
        if isinstance(value, type):
            if not _is_importable_warning(value):
                return None
            references.modules.add(value.__module__)
            return "warning", f"{value.__module__}:{value.__name__}", 0
        if isinstance(value, ShuffleDirectory):
            references.shuffles.append(value)
            return value.reference()
        if isinstance(value, _Indirect):
            return "pickle", value.name, 0
        if isinstance(value, Snapshot):
            references.blobs |= dict.fromkeys(value.blobs)
            return value.data
        if isinstance(value, Stored):
            references.blobs |= dict.fromkeys(value._blobs)
            references.modules |= value._modules
            return "stored", value._name, 0
        if type(value) in _BUFFERS:
            return self._buffer_id(value, references)
        return _generator_id(value, references)

    def _buffer_id(self, value: Any, references: References) -> object:
        if id(value) not in self._large:
            view = memoryview(value)
            if view.nbytes < LARGE_BYTES or not view.contiguous or len(references.blobs) >= references.objects_max:
                return None
            if view.readonly and not isinstance(value, bytes):
                kind = "read-only"
            else:
                kind = _BUFFERS[type(value)]
            name = references.add(pickle.PickleBuffer(value).raw())
            self._large[id(value)] = value, (kind, name, len(self._large))
        _, reference = self._large[id(value)]
        return reference

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, MethodType | BuiltinMethodType) and value.__self__ is random.random.__self__:  # type: ignore[attr-defined]
            return getattr, (random, value.__name__)  # A copy of the generator would repeat its numbers in each task.
        if isinstance(value, CACHED) and not _is_importable(value):  # pickle would refer to it by name.
            if self._references is not None and value.__module__ == "__main__":
                self._references.process_state.add(f"the cache of {value.__name__}")
            return reduce_cached(value)
        if isinstance(value, CodeType):
            return self._reduce_code(value)
        if IS_WINDOWS and (for_linux := _reduce_for_linux(value)):
            return for_linux
        if type(value).__module__ == "partd.file" and self._references is not None:
            return type(value), (ShuffleDirectory(value.path),)
        reduced = deferred_names.reduce(value, super().reducer_override)
        if isinstance(value, type) and reduced is not NotImplemented:
            _sent_classes.add(value)
        if self._references is not None and isinstance(value, FunctionType) and reduced is not NotImplemented:
            self._references.process_state.update(_assigned_variables(value.__code__))
        if self._references is not None and reduced is NotImplemented:
            self._references.modules.update(defining_module(value))
            if _is_writable_map(value):
                return _reduce_read_only(value)
        return reduced

    def _reduce_code(self, code: CodeType) -> Any:
        """Record the imports of a function, and restore the file name that cloudpickle removes."""
        if self._references is not None:
            self._references.modules.update(imports_of(code))
        sent_sources.add(code.co_filename)
        function, arguments = self.dispatch_table[CodeType](code)
        restored = []
        for argument in arguments:
            is_placeholder = isinstance(argument, str) and argument == "<dynamic-code>"
            restored.append(code.co_filename if is_placeholder else argument)
        return function, tuple(restored)


def _generator_id(generator: object, references: References) -> object:
    for module, own in global_generators().items():
        if generator is own:  # Each task has its own, with other numbers.
            return "generator", module, (id(generator), b"")
    if references.is_put:
        return None
    references.generators[id(generator)] = generator
    return "generator", "", (id(generator), pickle.dumps(generator, pickle.HIGHEST_PROTOCOL))


@lru_cache(maxsize=1024)
def _assigned_variables(code: CodeType) -> frozenset[str]:
    return frozenset(f"the global variable {name}" for name in assigned_globals(code))


def _is_writable_map(value: Any) -> bool:
    """Return whether a value is a NumPy array whose writes would reach a file or shared memory."""
    array_type = getattr(sys.modules.get("numpy"), "ndarray", ())
    if not issubclass(type(value), array_type) or not value.flags.writeable:
        return False
    while isinstance(value, (array_type, memoryview)):
        value = value.obj if isinstance(value, memoryview) else value.base
    return isinstance(value, mmap.mmap) and "ACCESS_COPY" not in repr(value)  # No attribute has the access mode.


def _reduce_read_only(array: Any) -> Any:
    """Reduce an array to a read-only one, so that a write fails instead of changing only the task's copy."""
    sent_maps.add(str(getattr(array, "filename", None) or "shared memory"))
    numpy = sys.modules["numpy"]
    data = numpy.asarray(array, order="C")
    content = data.reshape(-1).view("uint8")
    content.flags.writeable = False
    return numpy.ndarray, (data.shape, data.dtype, pickle.PickleBuffer(content))


def _is_importable(function: Any) -> bool:
    """Return whether a function's name leads to it in a task. After a reload, the name belongs to its successor."""
    target = sys.modules.get(function.__module__)
    for name in getattr(function, "__qualname__", "").split("."):
        target = getattr(target, name, None)
    return target is function and function.__module__ != "__main__"


def _is_importable_warning(kind: type) -> bool:
    by_value = ("builtins", "__main__", *cloudpickle.list_registry_pickle_by_value())
    is_named = issubclass(kind, Warning) and kind.__module__.partition(".")[0] not in by_value
    return is_named and getattr(sys.modules.get(kind.__module__), kind.__name__, None) is kind


def defining_module(value: object) -> list[str]:
    """Return the module that the task must import to unpickle a value that is sent by name, if there is one."""
    if isinstance(value, ModuleType):
        return [value.__name__]
    # Other callables, such as those of `functools.cache`, are also pickled by name.
    if isinstance(value, FunctionType | type) or callable(value) or type(value) in NAMED_TYPES:
        name = getattr(value, "__module__", None)
    else:
        name = None
    return [name] if isinstance(name, str) and name in sys.modules else []


@lru_cache(maxsize=1024)
def imports_of(code: CodeType) -> tuple[str, ...]:
    return tuple(
        instruction.argval for instruction in dis.get_instructions(code) if instruction.opname == "IMPORT_NAME"
    )
