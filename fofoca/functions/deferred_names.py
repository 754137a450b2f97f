"""Add the names that cloudpickle misses: those of annotations, lazy imports and class bodies.

A task could not look them up later, because it lacks the rest of the main script.
"""

import dis
import sys
import types
from annotationlib import Format, annotations_to_string, get_annotations
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import Any, ForwardRef

import cloudpickle
from cloudpickle.cloudpickle import _extract_code_globals, _should_pickle_by_reference

from fofoca.functions.worker import main_names
from fofoca.functions.worker.digests import is_lazy_import

cloudpickle.register_pickle_by_value(main_names)


def reduce(value: Any, reduce_plainly: Callable[[Any], Any]) -> Any:
    """Return the result of cloudpickle's `reduce_plainly`, with the missing names. Raises ImportError."""
    if type(value) is ForwardRef:  # It refers to all globals of its module.
        return ForwardRef, (value.evaluate(format=Format.STRING),)
    if not isinstance(value, types.FunctionType | type) or _should_pickle_by_reference(value):
        return main_names.reduce_named(value) or reduce_plainly(value)
    if isinstance(value, type):
        return _reduce_class(value, reduce_plainly)
    _resolve_imports(value)
    with _evaluated_annotations(value):
        reduced = reduce_plainly(value)
    _, slots = reduced[2]
    for name in sorted(_class_body_globals(value.__code__) & value.__globals__.keys()):
        slots["__globals__"][name] = value.__globals__[name]
    return reduced


def _reduce_class(kind: type, reduce_plainly: Callable[[Any], Any]) -> Any:
    with _evaluated_annotations(kind):
        reduced = reduce_plainly(kind)
    if getattr(kind, "__annotate__", None):  # A TypedDict's subclasses call it.
        attributes, slots = reduced[2]
        values = attributes.get("__annotations_cache__", {})
        annotate = partial(main_names.annotate, values, annotations_to_string(values))
        return *reduced[:2], ({"__annotate__": annotate, **attributes}, slots), *reduced[3:]
    return reduced


@contextmanager
def _evaluated_annotations(definition: Any) -> Iterator[None]:
    """Evaluate the annotations, with temporary forward references for the names that only type checkers know."""
    annotate = getattr(definition, "__annotate__", None)
    if annotate is None or _has_annotations(definition):
        yield
        return
    definition.__annotations__ = get_annotations(definition, format=Format.FORWARDREF)
    try:
        yield
    finally:
        definition.__annotate__ = annotate  # This also discards the forward references.


def _has_annotations(definition: Any) -> bool:
    try:
        return definition.__annotations__ is not None
    except Exception:  # noqa: BLE001 (annotations are arbitrary code, which a local call would not run)
        return False


@lru_cache(maxsize=1024)
def _class_body_globals(code: types.CodeType) -> frozenset[str]:
    """Return the names that the bodies and annotations of a function's classes may take from its globals."""
    names: set[str] = set()
    assigned = {"__name__"}
    for instruction in dis.get_instructions(code):
        if instruction.opname == "STORE_NAME":
            assigned.add(instruction.argval)
        elif instruction.opname in ("LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS") and instruction.argval not in assigned:
            names.add(instruction.argval)
    nested = (_class_body_globals(constant) for constant in code.co_consts if isinstance(constant, types.CodeType))
    return frozenset(names).union(*nested)


def _resolve_imports(function: types.FunctionType) -> None:
    namespace = function.__globals__
    global_names = _class_body_globals(function.__code__).union(_extract_code_globals(function.__code__))
    for name in global_names:
        if is_lazy_import(namespace.get(name)):
            namespace[name] = namespace[name].resolve()
    # cloudpickle makes a task import only those submodules that are loaded here.
    for path in list(getattr(sys, "lazy_modules", ())):
        package, *parts = path.split(".")
        if package in global_names and names_of(function.__code__).issuperset(parts):
            target = sys.modules.get(package)
            for part in parts:
                target = getattr(target, part, None)


@lru_cache(maxsize=1024)
def names_of(code: types.CodeType) -> frozenset[str]:
    return frozenset(code.co_names).union(
        *(names_of(constant) for constant in code.co_consts if isinstance(constant, types.CodeType))
    )
