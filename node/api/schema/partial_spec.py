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
from node.api.schema.old_requests import with_literal_flag, with_translated_fields
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.files import ROOT_TARGET, Files
from scheduler.model.spec.part import Part
from scheduler.model.system_container import container_of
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
    named = with_translated_fields(named, new)
    changes: dict[str, Any] = {}
    for field in msgspec.structs.fields(JobSpec):
        before = getattr(old, field.name)
        after = getattr(new, field.name)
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
    for name in ("cpu_milli", "memory_bytes"):  # A limit that equals the request grows with it.
        is_tied = getattr(old.limit, name) == getattr(old.request, name) > 0 and name not in named.get("limit", {})
        if is_tied and getattr(request, name) > getattr(old.limit, name):
            changes["limit"] = replace(changes["limit"], **{name: getattr(request, name)})
    if "files" in named:
        changes["files"] = _with_inherited_access(old.files, changes["files"], named["files"])
        changes["files"] = _with_container_root(old.files, changes["files"])
    changed = replace(old, **changes, request=with_exclusive_cores(request, changes.get("limits", old.limits)))
    return (
        with_literal_flag(changed, old.kind is JobKind.SERVICE) if old.literal_labels or new.literal_labels else changed
    )


def _with_inherited_access(old: Files, new: Files, named: Mapping[str, Any]) -> Files:
    """Return the files in which a replaced secret keeps its mode, and a volume that is still mounted stays external."""
    previous = {secret.name: secret for secret in old.secrets}
    secrets = list(new.secrets)
    for position, given in enumerate(named.get("secrets", ())):
        if before := previous.get(given["name"]):
            secret = secrets[position]
            secrets[position] = replace(
                secret,
                group_id=secret.group_id if "group_id" in given or secret.group_id is not None else before.group_id,
                world_readable=secret.world_readable or ("world_readable" not in given and before.world_readable),
            )
    is_given = "external_volumes" in named
    external = tuple(volume for volume in new.external_volumes if is_given or volume in new.personal_volumes)
    return replace(new, secrets=tuple(secrets), external_volumes=external)


def _with_container_root(old: Files, new: Files) -> Files:
    """Return the files with a system container's root volume, which its user never lists among its volumes."""
    if not container_of(old.root_volume) or any(mount.target == ROOT_TARGET for mount in new.volumes):
        return new
    roots = [mount for mount in old.volumes if mount.target == ROOT_TARGET]
    return replace(new, volumes=(*new.volumes, *roots))


def _amounts(old: Resources, new: Resources, named: Mapping[str, Any]) -> Resources:
    return replace(old, **{name: getattr(new, name) for name in AMOUNTS if name in named})
