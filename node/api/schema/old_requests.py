"""Translate the requests of clients that were written for earlier releases.

Those clients send a project, aliases, secret modes and similar options as labels and variables. The translation is the
migration that stored specs get, so an old request and its modern equivalent produce equal specs.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.migrations import upgrade_spec
from scheduler.model.request_variables import with_sizing


def translated(spec: JobSpec, is_service: bool) -> JobSpec:
    """Return a requested spec in the current form."""
    spec = upgrade_spec(spec if spec.sizing is None else with_sizing(spec), is_service)
    return with_literal_flag(spec, is_service) if spec.literal_labels else spec


def with_literal_flag(spec: JobSpec, is_service: bool) -> JobSpec:
    """Return a current spec with `literal_labels` set only if it is needed, so that equal specs compare equal."""
    unmarked = replace(spec, literal_labels=False)
    as_old = upgrade_spec(unmarked, is_service)
    is_needed = (as_old.placement, as_old.env) != (spec.placement, spec.env)
    return replace(spec, literal_labels=True) if is_needed else unmarked


def with_translated_fields(named: Mapping[str, Any], spec: JobSpec) -> dict[str, Any]:
    """Return the fields of a partial update, including those that `translated` has set in its spec."""
    fields = dict(named)
    if spec.project:
        fields["project"] = spec.project
    if deploy := msgspec.to_builtins(spec.deploy):
        fields["deploy"] = {**named.get("deploy", {}), **deploy}
    if spec.files.external_volumes:
        fields["files"] = {**named.get("files", {}), "external_volumes": spec.files.external_volumes}
    return fields
