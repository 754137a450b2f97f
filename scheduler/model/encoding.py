"""Encode rows, messages and calls in the form of the active cluster version.

During an upgrade, the previous release reads what this one stores and sends. It rejects unknown fields in specs and
settings, even at their defaults. Every encoding for a ledger or for another node must therefore use an `Encoder`.
"""

from functools import cache
from typing import Any, get_args

import msgspec
from msgspec.structs import replace

from scheduler.model.cluster_version import ActiveVersion

_encode = msgspec.msgpack.Encoder().encode


class Encoder:
    """Encodes values for one node, and follows that node's cluster version as it rises."""

    def __init__(self, version: ActiveVersion) -> None:
        self._version = version

    def encode(self, value: object) -> bytes:
        return _encode(self.convert(value))

    def convert[T](self, value: T) -> T:
        """Return a value in the form that every agent of the cluster can read. Converting twice changes nothing."""
        if self._version.is_current:
            return value
        converted: T = _in_previous_form(value)
        return converted


UNCONVERTED = Encoder(ActiveVersion())
"""The encoder for values that only this process or a simulation reads, or that still have their sender's form."""


def _in_previous_form(value: Any) -> Any:
    kind: Any = type(value)
    if kind is tuple or kind is list:
        return kind(map(_in_previous_form, value))
    if kind is dict:
        return {key: _in_previous_form(element) for key, element in value.items()}
    if not isinstance(value, msgspec.Struct):
        return value
    changes = {name: _in_previous_form(getattr(value, name)) for name in _fields_with_strict_structs(kind)}
    # msgspec omits a field only if its value is the default object itself, and not if it is an equal copy.
    changes |= {name: default for name, default in _omitted_defaults(kind) if getattr(value, name) == default}
    return replace(value, **changes) if changes else value


@cache
def _omitted_defaults(kind: type[msgspec.Struct]) -> tuple[tuple[str, object], ...]:
    if not kind.__struct_config__.omit_defaults:
        return ()
    fields = msgspec.structs.fields(kind)
    return tuple((field.name, field.default) for field in fields if field.default is not msgspec.NODEFAULT)


@cache
def _fields_with_strict_structs(kind: type[msgspec.Struct]) -> tuple[str, ...]:
    return tuple(field.name for field in msgspec.structs.fields(kind) if _has_strict_struct(field.type, {kind}))


def _has_strict_struct(annotation: Any, enclosing: set[type]) -> bool:
    """Return whether a value of this type can contain a struct whose readers reject unknown fields."""
    if not (isinstance(annotation, type) and issubclass(annotation, msgspec.Struct)):
        return any(_has_strict_struct(argument, enclosing) for argument in get_args(annotation))
    if annotation.__struct_config__.forbid_unknown_fields or annotation in enclosing:
        return True
    fields = msgspec.structs.fields(annotation)
    return any(_has_strict_struct(field.type, enclosing | {annotation}) for field in fields)
