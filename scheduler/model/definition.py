"""Decide whether two specs define the same work. The column `defines` of the option table selects the fields."""

import re

from msgspec.structs import replace

from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.options import OPTIONS

_DEFINING = {row.field: f"--{row.name}" if row.name else f"`{row.field}`" for row in OPTIONS if row.defines}
_DEFINING |= {"argv": "command", "script.text": "script", "image_digest": "image"}
_DIRECTIVES = re.compile(r"\A(#!.*\n)(?:(?:#.*)?\n)*")
"""Matches the comments at the start of a script. Its directives are among them, and are fields of the spec."""


def changed_option(old: JobSpec, new: JobSpec) -> str:
    """Return the first option by which two definitions differ, or "". Callers compare indices, rows and uploads."""
    if new.own_variables is not None:
        names = {*new.own_variables, *(old.own_variables or ())}
        old = replace(old, env=tuple(variable for variable in old.env if variable[0] in names))
        new = replace(new, env=tuple(variable for variable in new.env if variable[0] in names))
    old, new = _comparable(old), _comparable(new)
    return next((name for field, name in _DEFINING.items() if _value(old, field) != _value(new, field)), "")


def _comparable(spec: JobSpec) -> JobSpec:
    script = spec.script and replace(spec.script, text=_DIRECTIVES.sub(r"\1", spec.script.text))
    return replace(spec, script=script, env=tuple(sorted(spec.env)), array=None if spec.array is None else ArrayRange())


def _value(spec: JobSpec, field: str) -> object:
    """Return a field's value. A missing section has the same value as an empty field."""
    value: object = spec
    for name in field.split("."):
        value = getattr(value, name, None)
    return value or None
