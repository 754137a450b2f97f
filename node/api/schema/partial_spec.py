"""Apply a partial update to a job spec. Fields that the request omits keep their values.

A top-level field is replaced as a whole. Environment variables and the fields of a section (such as `life` or `files`)
are replaced individually.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from node.api.schema.job_schema import decode_plain
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.part import Part
from scheduler.placement.requirements import with_exclusive_cores

AMOUNTS = ("cpu_milli", "memory_bytes", "extra")
EXCLUSIVE_FIELDS = {"argv": "arguments", "arguments": "argv"}
"""Mutually exclusive fields. Setting one clears the other."""


def fields_of(body: bytes) -> Mapping[str, Any]:
    """Return the raw fields of a body that has already been validated as a job."""
    fields = decode_plain(body)
    assert isinstance(fields, dict)
    return fields


def changed_spec(old: JobSpec, new: JobSpec, named: Mapping[str, Any]) -> JobSpec:
    """Return `old` with the fields listed in `named` taken from `new`."""
    changes: dict[str, Any] = {}
    for field in msgspec.structs.fields(JobSpec):
        before, after = getattr(old, field.name), getattr(new, field.name)
        if field.name == "env":
            changes["env"] = tuple(sorted({**dict(before), **dict(after)}.items()))
        elif field.name == "limit":
            changes["limit"] = _amounts(before, after, named.get("limit", {}))
        elif field.name not in named:
            if named.get(EXCLUSIVE_FIELDS.get(field.name, "")):
                changes[field.name] = ()
        elif isinstance(before, Part) and isinstance(after, Part):
            changes[field.name] = replace(before, **{name: getattr(after, name) for name in named[field.name]})
        else:
            changes[field.name] = after
    if new.life.health is not None:
        changes["life"] = replace(changes["life"], image_health=None)
    if "image" in named:
        changes["image_digest"] = ""
    request = _amounts(old.request, new.request, named)
    return replace(old, **changes, request=with_exclusive_cores(request, changes.get("limits", old.limits)))


def _amounts(old: Resources, new: Resources, named: Mapping[str, Any]) -> Resources:
    return replace(old, **{name: getattr(new, name) for name in AMOUNTS if name in named})
