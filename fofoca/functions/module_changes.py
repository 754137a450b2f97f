"""Describe the variables of the user's modules. `worker/module_state.py` compares them with its own import.

A value is sent only if the program has changed it or can have done so. Others may be credentials that no call needs.
"""

import ast
import gc
import io
import operator
import os
import pickle
import sys
import time
from collections import deque
from collections.abc import Container, Iterable
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from types import ModuleType
from typing import Any

from fofoca.functions.local_modules import Code
from fofoca.functions.upload_changes import CHECK_TIME_FRACTION_MAX
from fofoca.functions.worker import layout
from fofoca.functions.worker.digests import ITEMS_MAX, digest_of, digests_of, is_compared, variables_of
from fofoca.functions.worker.module_state import ClientVariables

VALUE_BYTES_MAX = 128 << 10
SECRET_CHARS_MIN = 16
QUICK_SCAN_S = 0.002
"""A scan that needs more processor time than this is always throttled."""
_CONTAINERS = (dict, list, set, deque)
_DATA_MODULES = ("builtins", "collections", "datetime", "decimal", "fractions", "numpy", "pathlib", "re")


class _Module:
    """The variables of one import of a module."""

    def __init__(self, module: ModuleType, source: bytes) -> None:
        self.module = module
        self.version = module.__spec__, source
        self.variables: ClientVariables = {}
        self._containers: list[object] = []
        self._members: list[object] = []

    def has_other_members(self) -> bool:
        """Return whether a variable or a member of one was replaced. This is far quicker than a scan."""
        members = gc.get_referents(*self._containers)
        return len(members) != len(self._members) or not all(map(operator.is_, members, self._members))

    def scan(self, packages: Container[str], *, sends_values: bool) -> None:
        objects: list[Any] = []
        digests = digests_of(self.module, packages, objects)
        changed = [name for name, digest in digests.items() if digest != self.variables.get(name, (None,))[0]]
        if changed:
            is_first = not self._containers
            values = dict(variables_of(self.module))
            sent = _possibly_changed(self.version[1], values, digests, packages) if is_first else changed
            for name in changed:
                data = _pickled(values.get(name), packages) if sends_values and name in sent else None
                self.variables[name] = digests[name], not is_first, data
        self._containers = [vars(self.module)]
        for value in {id(each): each for each in objects}.values():
            kind = type(value)
            if issubclass(kind, type) and value.__module__ == self.module.__name__:
                self._containers += gc.get_referents(vars(value))  # The dictionary behind the read-only view
            elif issubclass(kind, _CONTAINERS):
                self._containers += [value] if len(value) <= ITEMS_MAX else []
            elif is_compared(kind, packages):
                self._containers += [value, getattr(value, "__dict__", None)]
        self._members = gc.get_referents(*self._containers)


class ModuleChanges:
    """The state of the user's modules, as one executor has seen it.

    The code contains the state at the time of its creation. Each call contains the later changes, so that they cause
    no uploads, and do not keep calls from sharing a job.
    """

    def __init__(self, *, sends_values: bool = True) -> None:
        self._sends_values = sends_values
        self.changes: dict[str, ClientVariables] = {}
        self._modules: dict[str, _Module] = {}
        self._packages: set[str] = set()
        self._code: Code | None = None
        self._code_with_state = Code({})
        self._module_count = 0
        self._is_slow = False
        self._next_scan = 0.0

    def add_state(self, code: Code, sources: dict[str, bytes], *, throttle: bool) -> Code:
        """Update `changes`, and return the code with the state of the modules in `sources`."""
        if not code.files:
            return code
        is_new = code is not self._code or len(sys.modules) != self._module_count
        if not (is_new or self._sends_values):
            return self._code_with_state
        if is_new or not (throttle or self._is_slow) or time.monotonic() >= self._next_scan:
            self._scan_all(code, sources)
        elif stale := [each for each in self._modules.values() if each.has_other_members()]:
            self._scan(stale)
        return self._code_with_state

    def _scan_all(self, code: Code, sources: dict[str, bytes]) -> None:
        started = time.thread_time()
        self._module_count = len(sys.modules)
        earlier, self._modules = self._modules, dict(self._loaded(sources))
        self._packages = {name.partition("/")[0].removesuffix(".py") for name in sources} - {"fofoca"}
        self._scan(self._modules.values())
        is_new = code is not self._code or self._modules != earlier
        if is_new:
            state = {name: each.variables for name, each in self._modules.items()}
            self._code = code
            self._code_with_state = Code({**code.files, layout.MODULE_STATE: pickle.dumps(state)})
            self.changes = {}
        duration_s = time.thread_time() - started
        self._is_slow = not is_new and duration_s > QUICK_SCAN_S  # The first scan fills caches.
        self._next_scan = time.monotonic() + duration_s / CHECK_TIME_FRACTION_MAX

    def _scan(self, modules: Iterable[_Module]) -> None:
        for each in modules:
            earlier = dict(each.variables)
            each.scan(self._packages, sends_values=self._sends_values)
            if each.variables != earlier:
                name = each.module.__name__
                changed = self.changes.get(name, {}) | dict(each.variables.items() - earlier.items())
                self.changes = self.changes | {name: changed}  # Another thread may be pickling the former one.

    def _loaded(self, sources: dict[str, bytes]) -> Iterable[tuple[str, _Module]]:
        by_name = {
            path.removesuffix(".py").removesuffix("/__init__").replace("/", "."): source
            for path, source in sources.items()
            if not path.startswith("fofoca/")
        }
        for name in filter(by_name.__contains__, list(sys.modules)):  # A task may repeat the imports in this order.
            module = sys.modules.get(name)
            # Other loaders, such as pytest's, transform the code.
            if module is None or not isinstance(getattr(module, "__loader__", None), SourceFileLoader):
                continue
            if getattr(module.__spec__, "_initializing", False):  # Its import has made this call.
                continue
            known = self._modules.get(name)
            is_same = known is not None and known.version[0] is module.__spec__ and known.version[1] == by_name[name]
            yield name, known if known and is_same else _Module(module, by_name[name])


def _possibly_changed(
    source: bytes, values: dict[str, object], digests: dict[str, int], packages: Container[str]
) -> set[str]:
    """Return the variables that differ from their literal in the source, or are mutable objects that it creates."""
    names = set()
    for name, expression in _sole_assignments(ast.parse(source).body, ""):
        kind = type(values.get(name))
        try:
            is_changed = digest_of(ast.literal_eval(expression), packages) != digests.get(name)
        except ValueError, TypeError:
            is_own_object = is_compared(kind, packages) or kind.__module__ == "collections"
            is_changed = is_own_object and isinstance(expression, ast.Call)
        if is_changed:
            names.add(name)
    return names


def _sole_assignments(statements: list[ast.stmt], prefix: str) -> Iterable[tuple[str, ast.expr]]:
    """Yield the variables of a scope and its classes, unless a branch or a loop also assigns them."""
    assignments: dict[str, ast.expr] = {}
    for statement in statements:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                assignments[name] = value
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(items)):
                pairs = zip(targets, items, strict=False)
                assignments |= {target.id: item for target, item in pairs if isinstance(target, ast.Name)}
            case ast.ClassDef(name):
                yield from _sole_assignments(statement.body, f"{prefix}{name}.")
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                pass
            case _:
                for node in ast.walk(statement):
                    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                        assignments.pop(node.id, None)
    yield from ((prefix + name, value) for name, value in assignments.items())


class _SmallFile(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > VALUE_BYTES_MAX:
            raise OverflowError
        return super().write(data)


def _pickled(value: object, packages: Container[str]) -> bytes | None:
    """Return the pickle of small data. Connections, other objects of libraries and credentials are not sent."""

    class Pickler(pickle.Pickler):
        def reducer_override(self, member: Any) -> Any:
            kind = type(member)
            package = kind.__module__.partition(".")[0]
            if not (callable(member) or is_compared(kind, packages) or package in _DATA_MODULES):
                raise TypeError
            return NotImplemented

    file = _SmallFile()
    with suppress(Exception):  # Pickling can raise anything. A call that needs the value fails.
        if not callable(value):
            Pickler(file, pickle.HIGHEST_PROTOCOL).dump(value)
            data = file.getvalue()
            secrets = (
                text for text in os.environ.values() if len(text) >= SECRET_CHARS_MIN and not os.path.isabs(text)
            )
            return None if any(os.fsencode(text) in data for text in secrets) else data
    return None
