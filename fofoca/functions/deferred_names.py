"""Prepare for pickling what Python evaluates on first use: type aliases, annotations and lazy imports.

cloudpickle fails on them. A task could not evaluate them later, because it lacks the rest of the main script.
"""

from __future__ import annotations

import builtins
import sys
import types
import typing
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ForwardRef

import cloudpickle
from cloudpickle.cloudpickle import _extract_code_globals, _should_pickle_by_reference

from fofoca.functions import main_names
from fofoca.functions.lost_state import names_of

if sys.version_info >= (3, 14):
    import annotationlib

_LAZY_IMPORT = getattr(types, "LazyImportType", None)
_SENTINEL = getattr(builtins, "sentinel", None)
_TYPE_ALIAS = getattr(typing, "TypeAliasType", None)
NAMED_TYPES = (_SENTINEL, _TYPE_ALIAS)
"""pickle refers to their instances by module and name."""

cloudpickle.register_pickle_by_value(main_names)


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
    if sys.version_info >= (3, 14):
        value.__annotations__ = annotationlib.get_annotations(value, format=annotationlib.Format.FORWARDREF)
    try:
        yield
    finally:
        value.__annotate__ = annotate  # This also discards the substitutes.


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


def reduce_named(value: Any) -> Any:
    """Return a reduction for a value that would otherwise need the main script, or None."""
    if type(value) is ForwardRef and sys.version_info >= (3, 14):  # It refers to all globals of its module.
        return ForwardRef, (value.evaluate(format=annotationlib.Format.STRING),)
    if type(value) not in NAMED_TYPES or value.__module__ != "__main__":
        return None
    name = value.__name__
    is_global = getattr(sys.modules["__main__"], name, None) is value
    if not is_global:
        return None
    if type(value) is _SENTINEL:
        return main_names.define, (name, f"{name} = sentinel({name!r})", {})
    if value.__type_params__:
        scope = {"__new__": _TYPE_ALIAS, "__value__": _value_of(value), "__parameters__": value.__type_params__}
        return main_names.define, (name, f"{name} = __new__({name!r}, __value__, type_params=__parameters__)", scope)
    scope = {}
    arguments = (name, f"type {name} = __value__", scope)
    return main_names.define, arguments, (scope, _value_of(value)), None, None, main_names.set_value


def _value_of(alias: Any) -> Any:
    if sys.version_info >= (3, 14):
        return annotationlib.call_evaluate_function(alias.evaluate_value, annotationlib.Format.FORWARDREF)
    return alias.__value__
