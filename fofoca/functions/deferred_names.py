"""Prepare for pickling what Python evaluates on first use: annotations since 3.14, and lazy imports since 3.15.

cloudpickle fails on both. A task could not evaluate them later, because it lacks the rest of the main script.
"""

from __future__ import annotations

import builtins
import sys
import types
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any, ForwardRef

from cloudpickle.cloudpickle import _extract_code_globals, _should_pickle_by_reference

from fofoca.functions.lost_state import names_of

_LAZY_IMPORT = getattr(types, "LazyImportType", None)
_SENTINEL = getattr(builtins, "sentinel", None)


@contextmanager
def evaluated(value: Any) -> Iterator[None]:
    """Evaluate the imports and annotations of a function or class that is sent by value. Raises ImportError."""
    is_sent = isinstance(value, types.FunctionType | type) and not _should_pickle_by_reference(value)
    if is_sent and isinstance(value, types.FunctionType):
        _resolve_imports(value)
    annotate = getattr(value, "__annotate__", None) if is_sent else None
    if annotate is None or _has_evaluated_annotations(value):
        yield
        return
    annotationlib = import_module("annotationlib")
    value.__annotations__ = annotationlib.get_annotations(value, format=annotationlib.Format.STRING)
    try:
        yield
    finally:
        value.__annotate__ = annotate  # This also discards the strings.


def _has_evaluated_annotations(definition: Any) -> bool:
    try:
        return definition.__annotations__ is not None
    except Exception:  # noqa: BLE001 (annotations are arbitrary code, which a local call would not run)
        return False


def _resolve_imports(function: types.FunctionType) -> None:
    namespace = function.__globals__
    global_names = _extract_code_globals(function.__code__)
    for name in global_names:
        if type(namespace.get(name)) is _LAZY_IMPORT:
            namespace[name] = namespace[name].resolve()
    # cloudpickle makes a task import only those submodules that are loaded here.
    for path in list(getattr(sys, "lazy_modules", ())):
        package, *parts = path.split(".")
        if package in global_names and names_of(function.__code__).issuperset(parts):
            target = sys.modules.get(package)
            for part in parts:
                target = getattr(target, part, None)


class _MainNamespace:
    def __reduce__(self) -> Any:
        return vars, (sys.modules["__main__"],)


def reduce_named(value: Any) -> Any:
    """Return a reduction for a value that would otherwise need the main script, or None."""
    if type(value) is ForwardRef and sys.version_info >= (3, 14):  # It refers to all globals of its module.
        return ForwardRef, (value.__forward_arg__,)
    if type(value) is _SENTINEL and value.__module__ == "__main__":  # All pickles must yield the same object.
        return eval, (f"globals().setdefault({value.__name__!r}, sentinel({value.__name__!r}))", _MainNamespace())
    return None
