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
from scheduler.model import settings
from scheduler.model.job import format_constraint
from scheduler.model.settings import AnySetting, Partition, Setting
from scheduler.model.spec.networking import ALWAYS_ISOLATED

KINDS: dict[str, type[Setting]] = {**settings.KINDS, quota_setting.KIND: VolumeQuota, **host_settings.KINDS}
ALWAYS_TRUE = {
    ("policy", "isolate_projects"): ALWAYS_ISOLATED,
    ("policy", "slurm_compatible"): "The Slurm commands always follow Slurm. Remove this field.",
    ("safety", "refuse_risky"): "Risky operations always need consent. Remove this field, and pass each risk's option.",
}
"""The deleted switches, with the reason why they cannot be false. Scripts for release 0.10 may still set them."""
NODE_LIST_LENGTH_MAX = 65_536
"""The length limit for a partition's constraint, which for a Slurm partition lists all its nodes."""


def setting(kind: str, body: dict[str, Any]) -> AnySetting | VolumeQuota | HostSetting:
    """Parse a setting from its fields. Raises InvalidValue for an invalid field."""
    known = KINDS[kind].__struct_fields__
    for field, given in body.items():
        if reason := ALWAYS_TRUE.get((kind, field)):
            if given is not True:
                raise InvalidValue(field, given, reason)
        elif field not in known:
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


def document(name: str, value: Setting) -> dict[str, Any]:
    """Convert a setting to its API document, with constraints formatted as strings."""
    kind, _, short_name = name.partition("/")
    fields = fields_of(value)
    if isinstance(value, settings.Policy):
        fields["nesting"] = value.nesting or settings.Allowed.OPERATORS  # The API documents a string.
    return {"kind": kind, "name": short_name, **fields}


def fields_of(value: Setting) -> dict[str, Any]:
    is_set = settings.later_fields(value)  # Responses omit these fields at their defaults.
    fields = {field: getattr(value, field) for field in value.__struct_fields__ if is_set.get(field, True)}
    if isinstance(value, Partition | VolumeQuota | HostVolume | Gateway):
        fields["constraints"] = [format_constraint(constraint) for constraint in value.constraints]
    return fields
