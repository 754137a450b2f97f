"""Convert the job specs and constraints inside any record or definition.

The places to convert are derived from the structs' annotations, so a new struct that contains a spec needs no code.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, get_args

import msgspec
from msgspec.structs import replace

from scheduler.model.job import Constraint, JobSpec
from scheduler.model.service import ServiceVersion


class SpecConverter:
    """Applies one function to every spec in a value, and another to every constraint outside a spec.

    The first function's second argument is whether the spec belongs to a service or to one of its instances.
    """

    def __init__(
        self, convert_spec: Callable[[JobSpec, bool], JobSpec], convert_constraint: Callable[[Constraint], Constraint]
    ) -> None:
        self._convert_spec = convert_spec
        self._convert_constraint = convert_constraint

    def __call__[T](self, value: T) -> T:
        """Return the converted struct, tuple or list. An unchanged value is returned itself."""
        converted: T = self._convert(value)
        return converted

    def _convert(self, value: Any) -> Any:
        kind: Any = type(value)
        if kind is JobSpec:
            return self._convert_spec(value, value.service is not None)
        if kind is Constraint:
            return self._convert_constraint(value)
        if kind is tuple or kind is list:
            items = [self._convert(element) for element in value]
            if all(new is old for new, old in zip(items, value, strict=True)):
                return value
            return kind(items)
        for name in _fields_to_convert(kind):
            old = getattr(value, name)
            new = self._convert_spec(old, True) if kind is ServiceVersion else self._convert(old)
            if new is not old:
                value = replace(value, **{name: new})
        return value


def _contains_specs(annotation: Any) -> bool:
    """Return whether a value of this type can contain a spec or a constraint."""
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
        return annotation in (JobSpec, Constraint) or bool(_fields_to_convert(annotation))
    return any(map(_contains_specs, get_args(annotation)))


@cache
def _fields_to_convert(kind: type) -> tuple[str, ...]:
    if not issubclass(kind, msgspec.Struct):
        return ()
    return tuple(field.name for field in msgspec.structs.fields(kind) if _contains_specs(field.type))
