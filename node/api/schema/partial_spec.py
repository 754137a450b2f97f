"""Apply a partial update to a job spec. Fields that the request omits keep their values.

A top-level field is replaced as a whole. Environment variables and the fields of a section (such as `life` or `files`)
are replaced individually.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from node.api.schema.job_schema import decode_plain
from scheduler.migrations.specs import marked_as_current
from scheduler.model.gpus import without_internal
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
    changes: dict[str, Any] = {}
    for field in msgspec.structs.fields(JobSpec):
        old_value = getattr(old, field.name)
        new_value = getattr(new, field.name)
        if field.name == "env":
            changes["env"] = tuple(sorted({**dict(old_value), **dict(new_value)}.items()))
        elif field.name == "limit":
            changes["limit"] = _amounts(old_value, new_value, named.get("limit", {}))
        elif field.name not in named:
            if field.name in EXCLUSIVE_FIELDS and named.get(EXCLUSIVE_FIELDS[field.name]):
                changes[field.name] = ()
        elif isinstance(old_value, Part) and isinstance(new_value, Part):
            changes[field.name] = replace(old_value, **{name: getattr(new_value, name) for name in named[field.name]})
        else:
            changes[field.name] = new_value
    if new.life.health is not None:
        changes["life"] = replace(changes["life"], image_health=None)
    if "image" in named:
        changes["image_digest"] = ""
    request = _amounts(without_internal(old.request) if "gpu" in named else old.request, new.request, named)
    changes["limit"] = _with_tied_limits(old, changes["limit"], request, named.get("limit", {}))
    if "files" in named:
        changes["files"] = _with_inherited_access(old.files, changes["files"], named["files"])
        changes["files"] = _with_container_root(old.files, changes["files"])
    changed = replace(old, **changes, request=with_exclusive_cores(request, changes.get("limits", old.limits)))
    return marked_as_current(changed, is_service=old.kind is JobKind.SERVICE)


def _with_tied_limits(old: JobSpec, limit: Resources, request: Resources, named: Mapping[str, Any]) -> Resources:
    """Let each limit that equalled the old request grow with the new request, unless `named` sets that limit."""
    for name in ("cpu_milli", "memory_bytes"):
        old_limit = getattr(old.limit, name)
        is_tied = old_limit > 0 and old_limit == getattr(old.request, name)
        if is_tied and name not in named and getattr(request, name) > old_limit:
            limit = replace(limit, **{name: getattr(request, name)})
    return limit


def _with_inherited_access(old: Files, new: Files, named: Mapping[str, Any]) -> Files:
    """Return the files in which a replaced secret keeps its mode, and a volume that is still mounted stays external."""
    old_secrets = {secret.name: secret for secret in old.secrets}
    secrets = list(new.secrets)
    for position, given_fields in enumerate(named.get("secrets", ())):
        old_secret = old_secrets.get(given_fields["name"])
        if old_secret is None:
            continue
        secret = secrets[position]
        if "group_id" not in given_fields and secret.group_id is None:
            secret = replace(secret, group_id=old_secret.group_id)
        if "world_readable" not in given_fields and old_secret.world_readable:
            secret = replace(secret, world_readable=True)
        secrets[position] = secret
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
