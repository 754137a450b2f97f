"""Recreate the sentinels, type aliases and annotations of the client's script in another process.

pickle refers to the first two only by name. The functions that a reduction calls must be sent by value.
"""

import builtins
import sys
import typing
from typing import Any

_SENTINEL = getattr(builtins, "sentinel", None)
_TYPE_ALIAS = getattr(typing, "TypeAliasType", None)
NAMED_TYPES = (_SENTINEL, _TYPE_ALIAS)


def reduce_named(value: Any) -> Any:
    """Return a reduction for a sentinel or an alias of the main script, or None for other values."""
    if type(value) not in NAMED_TYPES or value.__module__ != "__main__":
        return None
    name = value.__name__
    is_global = getattr(sys.modules["__main__"], name, None) is value
    if type(value) is _SENTINEL:  # Without a global name, each pickle would create another one.
        return (_define, (name, f"{name} = sentinel({name!r})", {}, True)) if is_global else None
    if value.__type_params__:
        scope = {"__new__": _TYPE_ALIAS, "__value__": _value_of(value), "__parameters__": value.__type_params__}
        return _define, (name, f"{name} = __new__({name!r}, __value__, type_params=__parameters__)", scope, is_global)
    scope = {}
    arguments = (name, f"type {name} = __value__", scope, is_global)
    return _define, arguments, (scope, _value_of(value)), None, None, _set_value


def _value_of(alias: Any) -> Any:
    import annotationlib

    return annotationlib.call_evaluate_function(alias.evaluate_value, annotationlib.Format.FORWARDREF)


def _define(name: str, source: str, scope: dict[str, Any], is_global: bool) -> Any:
    """Create an object. Only the first pickle creates a global one, so that all pickles share it."""
    namespace = vars(sys.modules["__main__"]) if is_global else {}
    if name not in namespace:
        scope["__name__"] = "__main__"
        exec(source, scope)  # noqa: S102 (`reduce_named` has written the source)
        namespace[name] = scope[name]
    return namespace[name]


def _set_value(_alias: object, state: tuple[dict[str, Any], object]) -> None:
    """Set the value of an alias after its creation, because the value can refer to the alias."""
    scope, value = state
    scope["__value__"] = value


def annotate(values: dict[str, Any], texts: dict[str, str], kind: int) -> dict[str, Any]:
    """Stand in for a class's `__annotate__`, whose argument 4 is `annotationlib.Format.STRING`."""
    return dict(texts if kind == 4 else values)
