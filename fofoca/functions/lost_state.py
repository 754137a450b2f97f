"""Warn about state that a forked process pool would keep, but that a task does not get. Results would be wrong."""

from __future__ import annotations

import mmap
import random
import sys
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any

from fofoca.functions.worker.initializer import assigned_globals
from fofoca.operations import warn_caller


def global_generators(function: FunctionType) -> Iterator[str]:
    """Yield the names of the global random generators that a function uses."""
    numpy = sys.modules.get("numpy.random")
    numpy_kinds = (numpy.Generator, numpy.RandomState) if numpy else ()
    kinds = (random.Random, *numpy_kinds)
    return (name for name in names_of(function.__code__) if isinstance(function.__globals__.get(name), kinds))


@lru_cache(maxsize=1024)
def names_of(code: CodeType) -> frozenset[str]:
    return frozenset(code.co_names).union(
        *(names_of(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    )


@lru_cache(maxsize=1024)
def assigned_variables(code: CodeType) -> frozenset[str]:
    return frozenset(f"the global variable {name}" for name in assigned_globals(code))


def warn_if_writable_map(value: Any) -> None:
    """Warn if a value is a NumPy array whose writes would reach a file or shared memory."""
    array_type = getattr(sys.modules.get("numpy"), "ndarray", ())
    if not issubclass(type(value), array_type) or not value.flags.writeable:
        return
    target = "a file or shared memory"
    while isinstance(value, (array_type, memoryview)):
        target = getattr(value, "filename", None) or target
        value = value.obj if isinstance(value, memoryview) else value.base
    if isinstance(value, mmap.mmap) and "ACCESS_COPY" not in repr(value):  # No attribute has the access mode.
        warn_caller(
            f"Each call gets a copy of the writable memory map (memmap) of {target}, "
            "so its writes are lost. Return the values instead. If the calls only read it, open it with mode='r'."
        )


class LostState:
    """The warnings of one executor. Each is given once."""

    def __init__(self) -> None:
        self._warned: set[str] = set()

    def check_reset(self, descriptions: set[str]) -> None:
        """Warn about the main script's state that a warm worker does not retain between calls."""
        for description in sorted(descriptions - self._warned):
            self._warned.add(description)
            warn_caller(
                f"Each call resets {description}, because the main script is sent with every call. "
                "To keep it for a worker's lifetime, set it up in the Executor's initializer, or move it to a module."
            )

    def check_generators(self, generators: set[str]) -> None:
        for name in sorted(generators - self._warned):
            self._warned.add(name)
            warn_caller(
                f"Each call gets a copy of the random generator {name}, so the calls draw the same numbers. "
                "Pass a seed to each call, or create the generator in the Executor's initializer."
            )
