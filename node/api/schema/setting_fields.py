"""Convert between cluster settings and the fields of their API documents."""

from collections.abc import Iterable
from typing import Any, cast

import msgspec

from node.api.schema.syntax import parse_constraints
from node.base.errors import InvalidValue
from node.config import host_settings
from node.config.host_settings import Gateway, HostSetting, HostVolume
from node.volumes import quota_setting
from node.volumes.quota_setting import VolumeQuota
from scheduler.migrations.settings import requested_fields, without_replaced_limits
from scheduler.model import settings
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import format_constraint
from scheduler.model.settings import AnySetting, Partition, Setting

KINDS: dict[str, type[Setting]] = {**settings.KINDS, quota_setting.KIND: VolumeQuota, **host_settings.KINDS}
NODE_LIST_LENGTH_MAX = 65_536
"""The length limit for a partition's constraint, which for a Slurm partition lists all its nodes."""


def setting(kind: str, body: dict[str, Any]) -> AnySetting | VolumeQuota | HostSetting:
    """Parse a setting from its fields. Raises InvalidValue for an invalid field."""
    known = KINDS[kind].__struct_fields__
    try:
        body = requested_fields(kind, body)
    except InvalidSpec as error:
        raise InvalidValue(error.field, error.value, error.expected) from None
    for field, given in body.items():
        if field not in known:
            raise InvalidValue(field, given, f"There is no such field. Valid fields: {', '.join(known)}.")
    if isinstance(body.get("constraints"), Iterable):  # The conversion below refuses other types.
        parsed = (parse_constraints(str(expression), NODE_LIST_LENGTH_MAX) for expression in body["constraints"])
        body = body | {"constraints": [constraint for constraints in parsed for constraint in constraints]}
    try:
        value: Any = msgspec.convert(body | {"type": kind}, KINDS[kind])
    except msgspec.ValidationError as error:
        text, _, path = str(error).partition(" - at `$.")
        field = path.rstrip("`") or text.partition("field `")[2].rstrip("`") or kind
        raise InvalidValue(field, body.get(field), text.rstrip(".") + ".") from None
    return cast("AnySetting | VolumeQuota | HostSetting", value)


def patched(kind: str, old: dict[str, Any], changes: dict[str, Any], *, by_resource: bool = True) -> dict[str, Any]:
    """Return a setting's fields after a change, in which None resets a field.

    With `by_resource`, a change of `resources_max` keeps the limits on the resources that it does not name.
    """
    old = without_replaced_limits(kind, old, changes)
    fields = old | changes
    if isinstance(amounts := changes.get("resources_max"), dict):
        fields["resources_max"] = _without_nulls(old.get("resources_max", {}) | amounts if by_resource else amounts)
    return _without_nulls(fields)


def _without_nulls(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


def document(name: str, value: Setting) -> dict[str, Any]:
    """Convert a setting to its API document, with constraints formatted as strings."""
    kind, _, short_name = name.partition("/")
    fields = fields_of(value)
    if isinstance(value, settings.Policy):
        fields["nesting"] = value.nesting or settings.Allowed.OPERATORS  # The API documents a string.
    # `slurm import` of the previous release refuses a setting with a field that it does not know.
    newer = {field for owner, field in settings.FIELD_VERSIONS if owner is type(value)}
    for field in newer - settings.gated_fields(value).keys():
        del fields[field]
    return {"kind": kind, "name": short_name, **fields}


def fields_of(value: Setting) -> dict[str, Any]:
    fields = msgspec.structs.asdict(value)
    if isinstance(value, Partition | VolumeQuota | HostVolume | Gateway):
        fields["constraints"] = [format_constraint(constraint) for constraint in value.constraints]
    return fields
