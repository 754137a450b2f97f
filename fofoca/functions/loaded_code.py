"""Find a source that reproduces a module as this process has loaded it, even if its file has changed since.

Python does not retain the text that it has imported. A file that is newer than the process is therefore compared with
the module's functions and literals. If they differ, the source is generated from the bytecode that the import has
cached or, failing that, from the module's pickled contents.
"""

import ast
import dis
import gc
import inspect
import io
import marshal
import os
import struct
import sys
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from importlib.machinery import SourceFileLoader
from importlib.util import MAGIC_NUMBER, cache_from_source
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import cloudpickle

from fofoca.errors import UnsafeCall
from fofoca.functions import pickling
from fofoca.functions.worker.layout import PACKAGE_NAME

STATE_BYTES_MAX = 8 << 20
_SET_BY_IMPORT = {"__builtins__", "__cached__", "__file__", "__loader__", "__path__", "__spec__", "__warningregistry__"}
_WITHOUT_EFFECT = ("EXTENDED_ARG", "NOP", "PUSH_NULL")
_SIMPLE = (bool, int, float, str, bytes, type(None))


class Source(NamedTuple):
    """The text of a module. A generated text does not show its `imports`."""

    text: bytes
    imports: frozenset[str] = frozenset()


def loaded_source(module: ModuleType, path: Path, earlier: Source | None) -> Source:
    """Return the source of a module. `earlier` is the previous result, unless the module has been reloaded since."""
    loader: object = module.__spec__ and module.__spec__.loader
    if type(loader) is not SourceFileLoader:  # Other loaders, such as pytest's, transform the code.
        return earlier or Source(path.read_bytes())
    text = path.read_bytes() if path.exists() else None
    if earlier is None and text is not None and path.stat().st_ctime < _process_start_unix_s():
        return Source(text)
    # autoreload patches modules in place, so neither the earlier text nor the cached bytecode is the better candidate.
    if "IPython.extensions.autoreload" in sys.modules and text is not None and _matches(module, text):
        return Source(text)
    if earlier is not None and (earlier.text == text or _matches(module, earlier.text)):
        return earlier
    cached = _outdated_bytecode(path)
    if cached is not None and cached != _compile(text or b"") and _has_functions(module, cached):
        imports = frozenset(name for code in _nested(cached) for name in pickling.imports_of(code))
        return Source(b"exec(__import__('marshal').loads(%r))\n" % marshal.dumps(cached), imports)
    if text is not None and _matches(module, text):
        return Source(text)
    try:
        return _pickled(module)
    except Exception as error:  # noqa: BLE001 (pickling can raise anything)
        raise UnsafeCall(
            f"{path} differs from the module that this process has loaded, and the loaded one cannot be sent "
            f"({error}). Call importlib.reload({module.__name__}), or restart Python."
        ) from None


def fingerprint(module: ModuleType) -> list[object]:
    """Return a value that changes if a module is patched without a reload, as IPython's autoreload does."""
    constants = [value for value in list(vars(module).values()) if type(value) in _SIMPLE]
    return [constants, *((function.__code__, id(function.__defaults__)) for function in _functions(module))]


@cache
def _process_start_unix_s() -> float:
    if sys.platform != "linux":  # Every file is then compared.
        return 0.0
    try:
        fields_after_name = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        ticks = int(fields_after_name[19])  # `starttime` in proc(5)
    except OSError:
        return 0.0
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


def _outdated_bytecode(path: Path) -> CodeType | None:
    """Return the cached bytecode if the file has changed since an import has written it."""
    try:
        cached = Path(cache_from_source(str(path)))
        data = cached.read_bytes()
        status = path.stat()
        # The header has four 4-byte fields: the magic number, flags, and the source's time and size (PEP 552).
        is_current = data[8:16] == struct.pack("<II", int(status.st_mtime), status.st_size)
        if is_current and cached.stat().st_mtime_ns >= status.st_mtime_ns:
            return None
        # If an import cannot replace the cache, an outdated one is not what it has loaded.
        if sys.dont_write_bytecode or not os.access(cached.parent, os.W_OK) or data[:8] != MAGIC_NUMBER + bytes(4):
            return None
        code: CodeType = marshal.loads(data[16:])  # noqa: S302 (the user's own code)
    except OSError, ValueError, EOFError:  # There is no usable cache.
        return None
    return code


# --- Comparing a source with a module


def _compile(text: bytes) -> CodeType | None:
    try:
        return compile(text, "<module>", "exec", dont_inherit=True)
    except SyntaxError, ValueError:  # The file is being edited.
        return None


def _matches(module: ModuleType, text: bytes) -> bool:
    code = _compile(text)
    return code is not None and _has_functions(module, code) and _has_literals(vars(module), ast.parse(text))


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested(constant)


def _behaviour(code: CodeType) -> object:
    """Return the parts of a function's code that depend neither on its position nor on the rest of its file.

    Python compiles the call `a.b()` differently if the file imports `a`, and autoreload compiles single functions.
    """
    instructions = [step for step in dis.get_instructions(code) if step.opname not in _WITHOUT_EFFECT]
    offsets = [step.offset for step in instructions]
    steps = []
    for step in instructions:
        argument = step.argval
        if step.opcode in dis.hasjrel:
            argument = bisect_left(offsets, argument)
        elif step.opcode in dis.hasconst and step.arg is not None:
            constant = code.co_consts[step.arg]
            if isinstance(constant, CodeType):
                argument = _behaviour(constant)
            else:
                argument = (type(constant), constant)
        steps.append((step.opname.replace("LOAD_METHOD", "LOAD_ATTR"), argument))
    return code.co_varnames, steps


def _has_functions(module: ModuleType, code: CodeType) -> bool:
    """Return whether the compiled source defines all of the module's functions as they are now."""
    defined: dict[str, list[CodeType]] = {}
    for nested in _nested(code):
        defined.setdefault(nested.co_name, []).append(nested)
    for function in _functions(module):
        loaded_code = function.__code__
        is_generated = loaded_code.co_qualname.startswith("__create_fn__")  # a method of a dataclass
        candidates = defined.get(loaded_code.co_name, [])
        if not (is_generated or loaded_code in candidates or _behaviour(loaded_code) in map(_behaviour, candidates)):
            return False
    return True


def _functions(module: ModuleType) -> Iterator[FunctionType]:
    """Yield a module's own functions, including methods and those behind decorators."""
    pending: list[Any] = list(vars(module).values())
    seen: set[int] = set()
    while pending:
        value = pending.pop()
        kind = type(value)  # `isinstance` would evaluate lazy proxies.
        if id(value) in seen:
            continue
        seen.add(id(value))
        if kind is FunctionType:
            if value.__globals__ is vars(module):
                yield value
            pending += gc.get_referents(*value.__closure__ or ())
        elif issubclass(kind, type):
            if value.__module__ == module.__name__:
                pending += vars(value).values()
        elif kind in (staticmethod, classmethod, property):
            pending += gc.get_referents(value)
        elif callable(value):
            pending.append(inspect.getattr_static(value, "__wrapped__", None))


def _has_literals(namespace: Mapping[str, Any], scope: ast.Module | ast.ClassDef) -> bool:
    """Return whether the literal variables and default arguments of a source have their values in a namespace."""
    assignment_counts = Counter(_assigned_names(scope))
    for statement in scope.body:
        is_same = True
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value) if (
                assignment_counts[name] == 1
            ):
                is_same = name not in namespace or _may_equal(value, namespace[name])
            case ast.ClassDef(name) if isinstance(namespace.get(name), type):
                is_same = _has_literals(vars(namespace[name]), statement)
            case ast.FunctionDef(name, arguments, _, []) if isinstance(namespace.get(name), FunctionType):
                function = namespace[name]
                if function.__module__ != namespace.get("__module__", namespace.get("__name__")):
                    continue  # A metaclass or an import has replaced it.
                written = [*arguments.defaults, *filter(None, arguments.kw_defaults)]
                actual = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
                is_same = len(written) == len(actual) and all(map(_may_equal, written, actual))
        if not is_same:
            return False
    return True


def _assigned_names(scope: ast.AST, *, is_local: bool = False) -> Iterator[str]:
    """Yield a variable of the scope for each statement that assigns or modifies it."""
    for node in ast.iter_child_nodes(scope):
        match node:
            case ast.Name(name, ast.Store()) if not is_local:
                yield name
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) if not is_local:
                yield name
            case ast.alias(name, other_name) if not is_local:
                yield other_name or name
            case ast.Subscript(ast.Name(name), _, ast.Store()):
                yield name
            case ast.Attribute(
                ast.Name(name), "add" | "append" | "extend" | "insert" | "pop" | "setdefault" | "update"
            ):
                yield name
            case ast.Global(names):
                yield from names
        is_scope = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        yield from _assigned_names(node, is_local=is_local or is_scope)


def _may_equal(expression: ast.expr | None, actual: object) -> bool:
    if expression is None or type(actual) not in (*_SIMPLE, tuple, list, dict, set):
        return True
    try:
        written = ast.literal_eval(expression)
        return written in ([], {}, set()) or bool(written == actual)  # An empty container is meant to be filled.
    except ValueError, TypeError:  # The value is computed.
        return True


# --- Sending a module without its source


class _ModulePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles a module's own functions and classes with their code, and with the task's module as their globals."""

    def __init__(self, file: io.BytesIO, module: ModuleType) -> None:
        super().__init__(file)
        self._name = module.__name__
        self._globals = self.globals_ref[id(vars(module))] = {"__name__": self._name}
        self.imports: set[str] = set()

    def persistent_id(self, value: object) -> str | None:
        return "globals" if value is self._globals else None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, CodeType):
            self.imports.update(pickling.imports_of(value))
        modules = pickling.defining_module(value)
        self.imports.update(modules)
        if modules == [self._name]:
            if isinstance(value, FunctionType):
                return self._dynamic_function_reduce(value)
            if isinstance(value, type):
                return cloudpickle.cloudpickle._dynamic_class_reduce(value)
            if isinstance(value, pickling.CACHED):
                return pickling.reduce_cached(value)
        return super().reducer_override(value)


def _pickled(module: ModuleType) -> Source:
    file = io.BytesIO()
    pickler = _ModulePickler(file, module)
    pickler.dump({name: value for name, value in vars(module).items() if name not in _SET_BY_IMPORT})
    if file.tell() > STATE_BYTES_MAX:
        raise ValueError(f"its variables exceed {STATE_BYTES_MAX >> 20} MiB")
    text = f"__import__('{PACKAGE_NAME}.modules').modules.restore(globals(), {file.getvalue()!r})\n"
    return Source(text.encode(), frozenset(pickler.imports))
