"""Convert the cluster settings of releases up to 0.10.

Those releases had switches for old behaviours, and a second form of the limits of users and accounts, in which 0 meant
no limit. Stored rows, exported files and the requests of scripts can all have these fields.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec

from scheduler.core.records import SETTINGS, Rows
from scheduler.model.settings import RESOURCES_MAX, TASKS, AnySetting, SettingEntry
from scheduler.model.spec.networking import ALWAYS_ISOLATED
from scheduler.model.spec.part import require

Fields = dict[str, Any]

_SWITCHES: dict[str, dict[str, tuple[bool, str]]] = {
    "policy": {
        "isolate_projects": (True, ALWAYS_ISOLATED),
        "slurm_compatible": (True, "The Slurm commands always follow Slurm. Remove this field."),
        "strict_resize": (True, "A resize that exceeds a limit is always refused. Remove this field."),
        "inherit_sandbox": (True, "The jobs that a sandboxed job submits always get the sandbox. Remove this field."),
        "rerun_new_ids": (False, "Remove this field, and add --new-ids to `fofoca job rerun --failed`."),
    },
    "safety": {
        "refuse_risky": (True, "Risky operations always need consent. Remove this field, and pass each risk's option.")
    },
}
"""The deleted switches of each kind, with the value that now always applies and the advice for the other."""
_TOTALS = {"cpu_milli_max": ("cpu", 1000), "memory_bytes_max": ("memory", 1), "tasks_max": (TASKS, 1)}
"""The entry of `resources_max` that replaces each field, and the field's amount for one unit of that entry."""
_JOBS = "jobs_max"
_LIMITS = dict.fromkeys(("user", "account"), (*_TOTALS, _JOBS))
_LIMIT_MAX = 1 << 60


class _Row(msgspec.Struct, array_like=True):
    """A `SettingEntry` whose value can have any fields."""

    name: str
    version: int
    author: int
    value: Fields | None
    forget_unix_s: float = 0.0


_decode_entry = msgspec.msgpack.Decoder(SettingEntry).decode
_decode_row = msgspec.msgpack.Decoder(_Row).decode


def decode_setting(row: bytes) -> SettingEntry:
    """Decode a row of any release. Raises msgspec.DecodeError if it is damaged."""
    try:
        return _decode_entry(row)
    except msgspec.ValidationError:
        kind, fields = _parse(row)
        if not _earlier_names(kind) & fields.keys():
            raise
    try:
        return _decode_entry(_with_fields(row, kind, _upgraded(kind, fields)))
    except TypeError as error:
        raise msgspec.ValidationError(f"A limit has the wrong type: {error}") from None


def read_settings(rows: Rows) -> dict[str, SettingEntry]:
    return {key: decode_setting(row) for key, row in rows.get(SETTINGS, {}).items()}


def upgrade_snapshot_pages(pages: object) -> None:
    """Convert the settings in a snapshot's pages, which are plain JSON data. Malformed parts stay for their decoder."""
    for page in pages if isinstance(pages, list) else ():
        named = page.get("settings") if isinstance(page, dict) else None
        for pair in named if isinstance(named, list) else ():
            match pair:
                case [_, {"type": str(kind)} as fields]:
                    with suppress(TypeError):
                        pair[1] = _upgraded(kind, fields)


def has_earlier_fields(row: bytes) -> bool:
    kind, fields = _parse(row)
    return bool(_earlier_names(kind) & fields.keys())


def stored_fields(row: bytes) -> Fields:
    """Return the unconverted fields of a row, without those that have their defaults."""
    return _parse(row)[1]


def requested_fields(kind: str, fields: Fields) -> Fields:
    """Convert the fields of a request or an exported file. Raises InvalidSpec for a behaviour that no longer exists."""
    for name, (value, advice) in _SWITCHES.get(kind, {}).items():
        require(fields.get(name, value) is value, name, fields.get(name), advice)
    limits = {name: fields[name] for name in _LIMITS.get(kind, ()) if name in fields}
    for name, amount in limits.items():
        require(type(amount) is int and 0 <= amount <= _LIMIT_MAX, name, amount, "Use a positive whole number.")
    try:
        return _upgraded(kind, fields)
    except TypeError:  # The caller's validation names the current field that has the wrong type.
        return {name: value for name, value in fields.items() if name not in limits}


def without_dropped_behaviours(document: Mapping[str, Any]) -> Fields:
    """Convert a setting that release 0.10 has printed. It lists switches that nobody chose, which a request may not."""
    dropped = {name for name, (value, _) in _SWITCHES.get(document["kind"], {}).items() if document.get(name) != value}
    return {name: value for name, value in document.items() if name not in dropped}


def without_replaced_limits(kind: str, fields: Fields, changes: Mapping[str, object]) -> Fields:
    """Return a setting's fields without the limits that a change sets or resets under their earlier names."""
    names = changes.keys() & _LIMITS.get(kind, ())
    if not names:
        return fields
    replaced = {_TOTALS[name][0] for name in names - {_JOBS}}
    amounts = {name: amount for name, amount in fields.get("resources_max", {}).items() if name not in replaced}
    return fields | {"resources_max": amounts} | ({"submitted_jobs_max": None} if _JOBS in names else {})


def previous_row(row: bytes, replaced_row: bytes) -> bytes:
    """Return a new row in the form for release 0.10. `replaced_row` is the setting's last row, or empty."""
    kind, fields = _parse(row)
    if not _earlier_names(kind):
        return row
    # The agents of that release keep their behaviour, except that they close the same loopholes as this one.
    switches = {name: value for name, value in stored_fields(replaced_row).items() if name in _SWITCHES.get(kind, ())}
    if kind == "policy":
        switches |= {"strict_resize": True, "inherit_sandbox": True}
    return _with_fields(row, kind, _with_separate_totals(kind, fields) | switches)


def has_previous_form(value: AnySetting) -> bool:
    """Return whether release 0.10 would accept the `previous_row` of a setting's limits, instead of ignoring it."""
    fields = {"resources_max": getattr(value, "resources_max", {})}
    amounts = _with_separate_totals(str(value.__struct_config__.tag), fields).get("resources_max", {})
    return TASKS not in amounts and len(amounts) <= RESOURCES_MAX


def _upgraded(kind: str, fields: Fields) -> Fields:
    """Drop the switches and merge the limits. If both forms of a limit are set, the lower one has always applied."""
    current = {name: value for name, value in fields.items() if name not in _earlier_names(kind)}
    if kind not in _LIMITS:
        return current
    for name, (resource, scale) in _TOTALS.items():
        if fields.get(name):
            amounts = {**current.get("resources_max", {})}
            current["resources_max"] = amounts | {resource: _lower(fields[name] / scale, amounts.get(resource))}
    if fields.get(_JOBS):
        current["submitted_jobs_max"] = _lower(fields[_JOBS], fields.get("submitted_jobs_max"))
    return current


def _lower(limit: float, other: float | None) -> float:
    return limit if other is None else min(limit, other)


def _with_separate_totals(kind: str, fields: Fields) -> Fields:
    """Move limits to the fields that the commands of release 0.10 change. These fields cannot express a limit of 0."""
    if kind not in _LIMITS:
        return fields
    previous = dict(fields)
    amounts = dict(previous.pop("resources_max", {}))
    for name, (resource, scale) in _TOTALS.items():
        if 0 < round(amounts.get(resource, 0) * scale) <= _LIMIT_MAX:
            previous[name] = round(amounts.pop(resource) * scale)
    return previous | {"resources_max": amounts} if amounts else previous


def _earlier_names(kind: str) -> set[str]:
    return {*_SWITCHES.get(kind, ()), *_LIMITS.get(kind, ())}


def _parse(row: bytes) -> tuple[str, Fields]:
    """Return the kind and the other fields of a row. Both are empty for a tombstone, and for no row."""
    fields = (_decode_row(row).value if row else None) or {}
    return str(fields.pop("type", "")), fields


def _with_fields(row: bytes, kind: str, fields: Fields) -> bytes:
    return msgspec.msgpack.encode(msgspec.structs.replace(_decode_row(row), value={"type": kind, **fields}))
