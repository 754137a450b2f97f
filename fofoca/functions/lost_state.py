"""Warn about state that a forked process pool would keep, but that a task does not get. Results would be wrong."""

from __future__ import annotations

import ast
import random
import sys
from collections.abc import Iterator, Mapping
from functools import lru_cache
from types import CodeType, FunctionType

from fofoca.operations import warn_caller

_SIMPLE = (bool, int, float, str)


def global_generators(function: FunctionType) -> Iterator[str]:
    """Yield the names of the global random generators that a function uses."""
    numpy = sys.modules.get("numpy.random")
    kinds = (random.Random, *((numpy.Generator, numpy.RandomState) if numpy else ()))
    return (name for name in _names(function.__code__) if isinstance(function.__globals__.get(name), kinds))


@lru_cache(maxsize=1024)
def _names(code: CodeType) -> frozenset[str]:
    return frozenset(code.co_names).union(*(_names(each) for each in code.co_consts if isinstance(each, CodeType)))


class LostState:
    """The warnings of one executor. Each is given once."""

    def __init__(self) -> None:
        self._warned: set[str] = set()
        self._parsed: set[str] = set()
        self._constants: list[tuple[str, str, object]] = []

    def check(self, generators: set[str], sources: Mapping[str, bytes]) -> None:
        """Check a call's global random generators, and the constants of the own modules, whose source is by path."""
        for name in sorted(generators - self._warned):
            self._warned.add(name)
            warn_caller(
                f"Each call gets a copy of the random generator {name}, so the calls draw the same numbers. "
                "Pass a seed to each call, or create the generator in the Executor's initializer."
            )
        for path in sources.keys() - self._parsed:
            self._parsed.add(path)
            module = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            self._constants += ((module, *each) for each in _constants(sources[path])) if module in sys.modules else ()
        for module, name, value in self._constants:
            current = getattr(sys.modules.get(module), name, value)
            if (type(current) not in _SIMPLE or current != value) and f"{module}.{name}" not in self._warned:
                self._warned.add(f"{module}.{name}")
                warn_caller(
                    f"{module}.{name} differs from its value in the module's source, which is the one that tasks get. "
                    "Pass it as an argument, or assign it in the Executor's initializer."
                )


def _constants(source: bytes) -> Iterator[tuple[str, object]]:
    """Yield the simple values that a module assigns at its top level and nowhere else."""
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError):  # The task reports this if it imports the module.
        return
    stored = [each.id for each in ast.walk(tree) if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)]
    for statement in tree.body:
        match statement:
            case ast.Assign([ast.Name(name)], ast.Constant(value)) | ast.AnnAssign(
                ast.Name(name), _, ast.Constant(value)
            ):
                if type(value) in _SIMPLE and stored.count(name) == 1:
                    yield name, value
