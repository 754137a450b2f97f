"""Warn about the differences between a loaded module and the result of importing its source, which tasks get.

The differences are not sent. Another module may have made them during its import, and would repeat them in the task.
"""

from __future__ import annotations

import ast
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from importlib.util import resolve_name
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from fofoca.functions.loaded_code import assigned_names
from fofoca.functions.upload_changes import CHECK_TIME_FRACTION_MAX
from fofoca.operations import warn_caller

_LITERALS = (bool, int, float, str, bytes, type(None), tuple, list, dict, set)
_ASSIGN = "Pass it as an argument, or assign it in the Executor's initializer."


class _Expectation(NamedTuple):
    """A condition that the source guarantees for an attribute of a module or class."""

    owner: Any
    name: str
    holds: Callable[[Any], bool]
    advice: str = _ASSIGN


class ModuleChanges:
    """The checks of one executor. A difference is reported again if it reappears or the attribute is replaced."""

    def __init__(self) -> None:
        self.initializer = b""
        """The pickled initializer. It probably assigns the attributes whose names it contains."""
        self._expectations: dict[str, tuple[bytes, object, list[_Expectation]]] = {}
        self._reported: set[tuple[str, int]] = set()
        self._next_check = 0.0

    def check(self, sources: Mapping[str, bytes], *, throttle: bool) -> None:
        """Compare the loaded modules with their sources, which are given by path."""
        if throttle and time.monotonic() < self._next_check:
            return
        expectations = [expectation for path in sources for expectation in self._of(path, sources)]
        started = time.monotonic()
        differences = {}
        for owner, name, holds, advice in expectations:
            namespace = vars(owner)
            if name in namespace and not holds(namespace[name]) and not self._is_initialized(name):
                differences[f"{owner.__name__}.{name}", id(namespace[name])] = advice
        self._next_check = started + (time.monotonic() - started) / CHECK_TIME_FRACTION_MAX
        new = sorted(differences.keys() - self._reported)
        self._reported = set(differences)
        for key in new:
            warn_caller(
                f"{key[0]} differs from its value in the module's source, which is the one that tasks get. "
                + differences[key]
            )

    def _is_initialized(self, name: str) -> bool:
        encoded = name.encode()[:255]
        return bytes([len(encoded)]) + encoded in self.initializer  # A pickled string follows its length.

    def _of(self, path: str, sources: Mapping[str, bytes]) -> list[_Expectation]:
        module = sys.modules.get(path.removesuffix(".py").removesuffix("/__init__").replace("/", "."))
        if not isinstance(module, ModuleType) or path.startswith("fofoca/"):
            return []
        known = self._expectations.get(path)
        if known is None or known[0] != sources[path] or known[1] is not module.__spec__:
            try:
                expectations = list(_expect(module, ast.parse(sources[path]), sources))
            except (SyntaxError, ValueError):  # The task reports this if it imports the module.
                expectations = []
            known = self._expectations[path] = sources[path], module.__spec__, expectations
        return known[2]


def _expect(owner: Any, scope: ast.Module | ast.ClassDef, sources: Mapping[str, bytes]) -> Iterator[_Expectation]:
    """Yield the expectations for the names that a scope binds exactly once."""
    bound = Counter(assigned_names(scope))
    specific = {}
    for statement in scope.body:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value) if value is not None:
                try:
                    literal = ast.literal_eval(value)
                except (ValueError, TypeError):  # The value is computed.
                    continue
                if literal not in ([], {}, set()):  # An empty container is meant to be filled.
                    specific[name] = _Expectation(owner, name, partial(_is_literal, literal, isinstance(owner, type)))
            case ast.FunctionDef(name, _, _, []) if type(owner) in (type, ModuleType):
                specific[name] = _Expectation(owner, name, partial(_is_function, name))
            case ast.ClassDef(name) if bound[name] == 1 and isinstance(vars(owner).get(name), type):
                yield from _expect(vars(owner)[name], statement, sources)
            case ast.ImportFrom() if isinstance(owner, ModuleType):
                specific |= {expectation.name: expectation for expectation in _imported(owner, statement, sources)}
    for name, count in bound.items():
        if count == 1:
            yield specific.get(name) or _Expectation(owner, name, _is_not_a_patch)


def _imported(module: ModuleType, statement: ast.ImportFrom, sources: Mapping[str, bytes]) -> Iterator[_Expectation]:
    origin = resolve_name("." * statement.level + (statement.module or ""), module.__package__)
    path = origin.replace(".", "/")
    if f"{path}.py" in sources or f"{path}/__init__.py" in sources:
        advice = f"If you have reloaded or patched {origin}, also call importlib.reload({module.__name__})."
        for alias in statement.names:
            yield _Expectation(module, alias.asname or alias.name, partial(_is_current, origin, alias.name), advice)


def _is_not_a_patch(value: Any) -> bool:
    """Return False for mocks, and for the functions, classes and instances of the main script."""
    if type(value) in (staticmethod, classmethod):
        value = value.__func__
    definition = value if issubclass(type(value), FunctionType | type) else type(value)
    return definition.__module__ not in ("__main__", "unittest.mock")


def _is_function(name: str, value: Any) -> bool:
    return getattr(value, "__name__", "") == name and _is_not_a_patch(value)


def _is_literal(literal: object, is_in_class: bool, value: object) -> bool:
    if type(value) not in _LITERALS:
        return is_in_class and _is_not_a_patch(value)  # Enumerations and slots replace a class's literals.
    try:
        return bool(value == literal)
    except (ValueError, TypeError, RuntimeError):  # It contains an array, whose comparison has no truth value.
        return False


def _is_current(origin: str, name: str, value: Any) -> bool:
    """Return whether a value is what `from origin import name` would provide now."""
    current = getattr(sys.modules.get(origin), "__dict__", {}).get(name, value)
    if current is value:
        return True
    if type(current) is type(value) is FunctionType:
        return bool(current.__code__ == value.__code__) and _is_literal(current.__defaults__, False, value.__defaults__)
    if issubclass(type(value), type):
        return "IPython.extensions.autoreload" in sys.modules  # It updates the old class.
    return _is_literal(current, False, value)
