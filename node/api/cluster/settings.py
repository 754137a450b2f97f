"""Endpoints for cluster settings. Any user can read them, and operators can change them on any node."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Literal

import msgspec

from node.api.cluster import coordinators
from node.api.framework.forward import at_leader
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, route
from node.api.schema.documents import SettingNameDocument
from node.api.schema.job_schema import decode
from node.api.schema.setting_fields import KINDS, setting
from node.base.errors import InvalidValue, NotFound, PeerUnreachable
from node.volumes import quotas
from node.volumes.quotas import VolumeQuota
from scheduler.model import settings
from scheduler.model.formatting import abbreviate_list, did_you_mean
from scheduler.model.job import format_constraint
from scheduler.model.notice import NoticeKind
from scheduler.model.risk import Risk, RiskCode
from scheduler.model.settings import Partition, Setting

SERVICES_NAMED_MAX = 10
_decode = msgspec.json.Decoder(dict[str, Any]).decode


def _struct(kind: str, *more: tuple[str, Any], **options: Any) -> type[msgspec.Struct]:
    """Define the API struct for a kind of setting, with constraints as strings."""
    fields = [
        (field.name, tuple[str, ...] if field.name == "constraints" else field.type, _default_of(field))
        for field in msgspec.structs.fields(KINDS[kind])
    ]
    name = f"{KINDS[kind].__name__}{'Document' if more else 'Body'}"
    return msgspec.defstruct(
        name, [*more, *fields], kw_only=True, namespace={"__doc__": KINDS[kind].__doc__}, **options
    )


def _default_of(field: msgspec.structs.FieldInfo) -> Any:
    if field.default_factory is not msgspec.NODEFAULT:
        return msgspec.field(default_factory=field.default_factory)
    return msgspec.field(default=field.default)


BODIES = tuple(_struct(kind, forbid_unknown_fields=True) for kind in KINDS)
DOCUMENTS = tuple(_struct(kind, ("kind", Literal[kind]), ("name", str)) for kind in KINDS)
"""The setting types for the OpenAPI description."""


@route("GET /v1/settings", responses=(ResponseType([DOCUMENTS]),))
async def show(context: RequestContext) -> list[dict[str, Any]]:
    """List the cluster's settings."""
    return [document(name, value) for name, value in _all(context).items()]


@route("GET /v1/settings/{kind}", responses=(ResponseType([DOCUMENTS]),))
async def show_kind(context: RequestContext) -> list[dict[str, Any]]:
    """List the settings of one kind, such as `partition`."""
    prefix = f"{_kind(context)}/"
    return [document(name, value) for name, value in _all(context).items() if name.startswith(prefix)]


@route(
    "PUT /v1/settings/{kind}/{name}",
    responses=(ResponseType(DOCUMENTS),),
    body_type=BODIES,
)
async def put(context: RequestContext) -> dict[str, Any]:
    """Create or replace a setting. Changes need the operator role, except for those of an account's coordinator."""
    body = await _permitted_body(context)
    return await _set(context, lambda _: body)


@route(
    "PATCH /v1/settings/{kind}/{name}",
    responses=(ResponseType(DOCUMENTS),),
    body_type=dict[str, Any],
)
async def patch(context: RequestContext) -> Any:
    """Create a setting, or change some of its fields. A null value resets a field to its default."""
    body = await _permitted_body(context)

    def merged(old: dict[str, Any]) -> dict[str, Any]:
        return {field: each for field, each in (old | body).items() if each is not None}

    merge = partial(_set, context, merged)
    if context.services.store is not None and context.services.store.has_quorum_writes:
        return await merge()
    # Without high availability, a transaction is atomic only on one node.
    with suppress(PeerUnreachable):
        return await at_leader(context, merge)
    return await merge()


@route("DELETE /v1/settings/{kind}/{name}", status=202)
async def remove(context: RequestContext) -> SettingNameDocument:
    """Remove a setting."""
    name = f"{context.path('kind')}/{context.path('name')}"
    _require_permission(context)
    known = _all(context)
    if name not in known:
        raise NotFound(f"Setting {name} not found.{did_you_mean(name, known)}")
    await _change(context, lambda: None)
    return SettingNameDocument(context.path("kind"), context.path("name"))


def _kind(context: RequestContext) -> str:
    if (kind := context.path("kind")) not in KINDS:
        raise InvalidValue("kind", kind, f"Use one of {', '.join(KINDS)}.")
    return kind


async def _permitted_body(context: RequestContext) -> dict[str, Any]:
    """Check the caller's permission first, so that the refusal does not depend on the body."""
    _require_permission(context)
    body: dict[str, Any] = decode(_decode, await context.body(), dict[str, Any])  # type: ignore[arg-type]
    return body


def _require_permission(context: RequestContext) -> None:
    if not context.principal.operator:
        name = f"{context.path('kind')}/{context.path('name')}"
        coordinators.require_coordinator(context.services.job_policy.settings, context.principal.name, name)


async def _set(context: RequestContext, fields: Callable[[dict[str, Any]], dict[str, Any]]) -> dict[str, Any]:
    """Store a setting, and return its document. `fields` derives the new fields from the stored ones."""
    kind, name = _kind(context), f"{context.path('kind')}/{context.path('name')}"
    values: list[Setting] = []

    def decide() -> Setting:
        old = _fields(stored) if (stored := _all(context).get(name)) is not None else {}
        values.append(setting(kind, fields(old)))
        return values[-1]

    await _change(context, decide)
    return document(name, values[-1])


async def _change(context: RequestContext, decide: Callable[[], Any]) -> None:
    """Change a setting, and warn about the services whose instances can no longer be replaced because of that.

    `decide` returns the new value, or None to remove the setting. It runs within the store's transaction.
    """
    jobs, name = context.services.jobs, f"{context.path('kind')}/{context.path('name')}"
    if context.path("kind") == quotas.KIND:
        await context.services.volumes.quotas.set_quota(context.path("name"), decide)
        if name in _all(context):
            context.record_event(NoticeKind.SETTING_CHANGED, f"{name} is set")
        else:
            context.record_event(NoticeKind.SETTING_REMOVED, f"{name} is removed")
        return

    def decide_as_caller() -> Any:
        value = decide()
        if not context.principal.operator:
            coordinators.check_change(context.services.job_policy.settings, name, value)
        return value

    refused = partial(jobs.machine.refused_services, time.time())
    before = refused()
    await jobs.change_setting(name, decide_as_caller, context.principal.name)
    if reasons := {key: reason for key, reason in refused().items() if key not in before}:
        names, reason = abbreviate_list(list(reasons), SERVICES_NAMED_MAX), next(iter(reasons.values()))
        danger = f"These services can no longer start or replace instances: {names}. {reason.rstrip('.')}."
        context.risks.append(Risk(RiskCode.IN_USE, danger))


def _all(context: RequestContext) -> dict[str, Setting]:
    return {**dict(context.services.jobs.machine.settings()), **context.services.volumes.quotas.settings()}


def document(name: str, value: Setting) -> dict[str, Any]:
    """Convert a setting to its API document, with constraints formatted as strings."""
    kind, _, short_name = name.partition("/")
    return {"kind": kind, "name": short_name, **_fields(value)}


def _fields(value: Setting) -> dict[str, Any]:
    is_set = settings.later_fields(value)  # Responses omit these fields at their defaults.
    fields = {field: getattr(value, field) for field in value.__struct_fields__ if is_set.get(field, True)}
    if isinstance(value, Partition | VolumeQuota):
        fields["constraints"] = [format_constraint(each) for each in value.constraints]
    return fields
