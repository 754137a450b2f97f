"""Apply the rules of the option table to a spec: the cluster version that it needs, and its fast paths."""

from collections.abc import Iterator
from functools import cache
from typing import Any

import msgspec

from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.job import JobSpec
from scheduler.model.option_row import API_ONLY, RANGE, TEMPLATE, FastPath, Option
from scheduler.model.options import OPTIONS, SERVICE_OPTIONS

_SET_BY_THE_AGENT = (
    Option("", "request", API_ONLY, "The requested resources.", fast=TEMPLATE),
    Option("", "image_digest", API_ONLY, "The resolved image.", fast=TEMPLATE),
    Option("", "workflow", API_ONLY, "The job's workflow.", fast=TEMPLATE),
    Option("", "origin", API_ONLY, "The job that a rerun continues.", fast=TEMPLATE),
    Option("", "own_variables", API_ONLY, "The variables that are not inherited.", fast=TEMPLATE),
    Option("", "nodes_needed", API_ONLY, "The estimated size of a flexible gang.", fast=TEMPLATE),
    Option("", "user", API_ONLY, "The host account.", fast=RANGE),
    Option("", "row_sizes", API_ONLY, "The resources of each row.", since=11, fast=TEMPLATE),
    Option("", "attached", API_ONLY, "A client that reads the output."),
    Option("", "service", API_ONLY, "The service of an instance."),
    Option("", "site", API_ONLY, "The expected memory of a site."),
)
"""The rows for the fields of a spec that requests do not have."""
# The order is reversed so that the first of several rows for a field wins.
_ROWS = {row.field: row for row in reversed((*OPTIONS, *SERVICE_OPTIONS, *_SET_BY_THE_AGENT))}
_ROWS |= {f"request.{name}": _ROWS[name] for name in ("cpu_milli", "memory_bytes", "extra")}
_SECTIONS = frozenset(field.rpartition(".")[0] for field in _ROWS)


def used_options(spec: JobSpec) -> Iterator[Option]:
    """Yield the row of each field of a spec that is not at its default."""
    return _used(spec, prefix="")


def _used(value: msgspec.Struct, prefix: str) -> Iterator[Option]:
    for name, default in _defaults(type(value)):
        field_value = getattr(value, name)
        if field_value != default:
            row = _ROWS.get(prefix + name) or Option("", prefix + name, API_ONLY, "A field without a row of its own.")
            yield row
            if row.field in _SECTIONS and field_value is not None:
                yield from _used(field_value, f"{row.field}.")


@cache
def _defaults(kind: type[msgspec.Struct]) -> list[tuple[str, Any]]:
    return [(field.name, field.default) for field in msgspec.structs.fields(kind)]


def option_preventing(path: FastPath, spec: JobSpec) -> str:
    """Return the first option of a spec that excludes its tasks from a fast path, or "" if there is none."""
    for row in used_options(spec):
        if row.fast < path:
            return _as_typed(row)
    return ""


def require_version(spec: JobSpec, version: ActiveVersion) -> None:
    """Raise VersionTooLow if the spec uses a feature that is newer than the cluster's active version."""
    if version.is_current:
        return
    for row in used_options(spec):
        version.require(row.since, _as_typed(row))
    if spec.life.stdin_open and spec.user is not None:
        version.require(11, "--stdin-open for a local account")


def _as_typed(row: Option) -> str:
    return f"--{row.name}" if row.name else f"`{row.field}`"
