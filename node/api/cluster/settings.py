"""Endpoints for cluster settings. Any user can read them, and operators can change them on any node.

Only administrators can read or change the settings that configure hosts.
"""

import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Literal

import msgspec

from node.api.cluster import coordinators, host_settings
from node.api.framework.forward import at_leader
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, route
from node.api.schema.documents import SettingNameDocument
from node.api.schema.job_schema import decode
from node.api.schema.setting_fields import KINDS, document, fields_of, patched, setting
from node.base.errors import Conflict, InvalidValue, NotFound, NotPermitted, PeerUnreachable
from node.config.host_settings import KINDS as HOST_KINDS
from node.config.host_settings import SINCE_VERSION, HostSetting
from node.store.host_settings import Entry
from node.store.store import Store
from node.volumes import quota_setting
from scheduler.model import settings
from scheduler.model.formatting import abbreviate_list, did_you_mean
from scheduler.model.job_warning import as_advice, as_cost
from scheduler.model.notice import NoticeKind
from scheduler.model.risk import RiskCode
from scheduler.model.settings import Power, Setting
from scheduler.model.spec.queueing import ALL_NODES

UNENFORCED_LIMIT = "unenforced-limit"
OVERRIDDEN = "overridden-setting"
NAMES_MAX = 10
_decode = msgspec.json.Decoder(dict[str, Any]).decode


def _struct(kind: str, *document_fields: tuple[str, Any], **options: Any) -> type[msgspec.Struct]:
    """Define the API struct for a kind of setting, with constraints as strings."""
    fields = []
    for field in msgspec.structs.fields(KINDS[kind]):
        field_type = tuple[str, ...] if field.name == "constraints" else field.type
        fields.append((field.name, field_type, _default_of(field)))
    name = f"{KINDS[kind].__name__}{'Document' if document_fields else 'Body'}"
    return msgspec.defstruct(
        name, [*document_fields, *fields], kw_only=True, namespace={"__doc__": KINDS[kind].__doc__}, **options
    )


def _default_of(field: msgspec.structs.FieldInfo) -> Any:
    if field.default_factory is not msgspec.NODEFAULT:
        return msgspec.field(default_factory=field.default_factory)
    return msgspec.field(default=field.default)


BODIES = tuple(_struct(kind, forbid_unknown_fields=True) for kind in KINDS)
DOCUMENTS = tuple(_struct(kind, ("kind", Literal[kind]), ("name", str)) for kind in KINDS)
"""The setting types for the OpenAPI description."""


class SettingChangeBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The change of one setting.

    `fields`: the fields to set, of which null resets one. If `fields` itself is null, the setting is removed.
    `replace`: whether omitted fields are reset.
    `expected`: values that the setting must still have, with null for an empty one. If it has `resources_max`,
    the change replaces that whole field, instead of only the given resources.
    """

    kind: str
    name: str
    fields: dict[str, Any] | None
    replace: bool = False
    expected: dict[str, Any] = {}


class SettingChangesBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes of different settings. Each may refer to the settings that earlier ones create."""

    changes: Annotated[list[SettingChangeBody], msgspec.Meta(max_length=settings.CHANGES_MAX)]


@route("GET /v1/settings", responses=(ResponseType([DOCUMENTS]),))
async def show(context: RequestContext) -> list[dict[str, Any]]:
    """List the cluster's settings."""
    return [document(name, value) for name, value in _all(context).items()]


@route("GET /v1/settings/{kind}", responses=(ResponseType([DOCUMENTS]),))
async def show_kind(context: RequestContext) -> list[dict[str, Any]]:
    """List the settings of one kind, such as `partition`."""
    prefix = f"{_checked_kind(context.path('kind'))}/"
    _require_administrator(context, context.path("kind"))
    return [document(name, value) for name, value in _all(context).items() if name.startswith(prefix)]


@route(
    "PUT /v1/settings/{kind}/{name}",
    responses=(ResponseType(DOCUMENTS),),
    body_type=BODIES,
)
async def put(context: RequestContext) -> dict[str, Any]:
    """Create or replace a setting. Changes need the operator role, except for those of an account's coordinator."""
    body = await _permitted_body(context)
    return await _set(context, body, replace=True)


@route(
    "PATCH /v1/settings/{kind}/{name}",
    responses=(ResponseType(DOCUMENTS),),
    body_type=dict[str, Any],
)
async def patch(context: RequestContext, *, store: Store) -> Any:
    """Create a setting, or change some of its fields. A null value resets a field to its default.

    In `resources_max`, only the given resources change, and a null amount removes a limit.
    """
    body = await _permitted_body(context)
    return await _atomically(context, store, partial(_set, context, body, replace=False))


@route("PATCH /v1/settings", responses=(ResponseType([DOCUMENTS]),), body_type=SettingChangesBody)
async def patch_several(context: RequestContext, *, store: Store) -> Any:
    """Make all of the changes or none, and list the settings that were set."""
    if not context.principal.operator:
        coordinators.require_any_account(context.services.jobs.machine.cluster_settings, context.principal.name)
    body = decode(msgspec.json.Decoder(SettingChangesBody).decode, await context.body(), SettingChangesBody)
    return await _atomically(context, store, partial(_apply, context, body.changes))


async def _atomically(context: RequestContext, store: Store, merge: Callable[[], Awaitable[Any]]) -> Any:
    # A leader of release 0.10 would apply the change to its own form of the limits.
    if store.has_quorum_writes or not context.services.jobs.machine.version.allows(11):
        return await merge()
    # Without high availability, a transaction is atomic only on one node.
    with suppress(PeerUnreachable):
        return await at_leader(context, merge)
    return await merge()


@route("DELETE /v1/settings/{kind}/{name}", status=202)
async def remove(context: RequestContext) -> SettingNameDocument:
    """Remove a setting."""
    await _apply(context, [SettingChangeBody(context.path("kind"), context.path("name"), fields=None)])
    return SettingNameDocument(context.path("kind"), context.path("name"))


def _checked_kind(kind: str) -> str:
    if kind not in KINDS:
        raise InvalidValue("kind", kind, f"Use one of {', '.join(KINDS)}.")
    return kind


async def _permitted_body(context: RequestContext) -> dict[str, Any]:
    """Check the caller's permission first, so that the refusal does not depend on the body."""
    _require_permission(context, f"{context.path('kind')}/{context.path('name')}")
    body: dict[str, Any] = decode(_decode, await context.body(), dict[str, Any])  # type: ignore[arg-type]
    return body


def _require_administrator(context: RequestContext, kind: str) -> None:
    if kind in HOST_KINDS and not context.principal.admin:
        raise NotPermitted(f"Only administrators can read or change {kind} settings, because they configure the hosts.")


def _require_permission(context: RequestContext, name: str) -> None:
    _require_administrator(context, name.partition("/")[0])
    if not context.principal.operator:
        coordinators.require_coordinator(context.services.jobs.machine.cluster_settings, context.principal.name, name)


async def _set(context: RequestContext, fields: dict[str, Any], *, replace: bool) -> dict[str, Any]:
    (stored,) = await _apply(context, [SettingChangeBody(context.path("kind"), context.path("name"), fields, replace)])
    return stored


async def _apply(context: RequestContext, changes: list[SettingChangeBody]) -> list[dict[str, Any]]:
    """Make changes in one transaction, and return the documents of the settings that were set."""
    values: dict[str, Setting | None] = {}

    def decide(name: str, change: SettingChangeBody) -> Setting | None:
        stored = _all(context)
        values[name] = _new_value(context, name, change, stored)
        value = values[name]
        if isinstance(value, Power) and value.enabled and not context.services.hosts.records.power.is_available:
            raise Conflict("Cannot let hosts sleep without high availability. Run `fofoca cluster enable-ha`.")
        if isinstance(value, HostSetting):
            context.services.jobs.machine.version.require(SINCE_VERSION, f"the setting {name}")
            host_settings.check(context.services, name, value, values)
        context.check_risks(*host_settings.access_risks(name, stored.get(name), value))
        if not context.principal.operator:
            coordinators.check_change(context.services.jobs.machine.cluster_settings, name, values[name])
        return values[name]

    decisions = {}
    for change in changes:
        name = f"{change.kind}/{change.name}"
        _require_permission(context, name)
        if name in decisions:
            raise InvalidValue("changes", name, "Change each setting only once.")
        decisions[name] = partial(decide, name, change)
    if decisions:
        await _commit(context, decisions)
    for name, value in values.items():
        if isinstance(value, Power):
            _warn_about_unknown_names(context, value)
        elif name == f"partition/{ALL_NODES}" and value is not None:
            _warn_without_default_partition(context)
        elif isinstance(value, HostSetting) and (
            entries := ", ".join(host_settings.overrides(context.services, name, value))
        ):
            warning = f"The configuration file of {context.services.node} overrides {name} there with {entries}."
            context.warnings.append(as_advice(f"{warning} Check the other hosts' files too.", OVERRIDDEN))
    return [document(name, value) for name, value in values.items() if value is not None]


def _warn_without_default_partition(context: RequestContext) -> None:
    """Jobs without a partition are listed in `all`, which suggests that a partition of that name governs them."""
    partitions = context.services.jobs.machine.cluster_settings.of_kind(settings.Partition)
    if not any(partition.default for _, partition in partitions):
        warning = f"partition/{ALL_NODES} applies only to jobs that name it. For all other jobs, add default=true."
        context.warnings.append(as_advice(warning, UNENFORCED_LIMIT))


def _warn_about_unknown_names(context: RequestContext, power: Power) -> None:
    """Warn about hosts and resources that the cluster lacks. They are accepted, because a host can join later."""
    sizes = [node.report.largest for node in context.services.jobs.machine.nodes() if node.report is not None]
    hosts = sorted(set(power.excluded_nodes).difference(context.services.hosts.records.names()))
    resources = [name for name in power.spare if name != settings.NODES and not any(size.get(name) for size in sizes)]
    for field, noun, names in (("excluded_nodes", "name", hosts), ("spare", "resource", resources)):
        if names:
            listed = abbreviate_list(names, NAMES_MAX)
            warning = f"{field} has no effect for {listed}, because no host has such a {noun}. Check the spelling."
            context.warnings.append(as_cost(warning, UNENFORCED_LIMIT))


def _new_value(
    context: RequestContext, name: str, change: SettingChangeBody, current_settings: Mapping[str, Setting]
) -> Setting | None:
    old_fields = fields_of(current_settings[name]) if name in current_settings else {}
    old_document = document(name, current_settings[name]) if name in current_settings else {}
    machine = context.services.jobs.machine
    # Before version 11, only agents of release 0.10 forward changes, which refer to the stored form of the limits.
    has_stored_form = context.forwarded and change.kind in ("user", "account") and not machine.version.allows(11)
    if has_stored_form:
        old_fields = old_document = machine.unconverted_setting(name)
    for field, expected in change.expected.items():
        # The round trip gives the stored value the JSON types that `expected` has.
        stored = msgspec.json.decode(msgspec.json.encode(old_document.get(field)))
        if (stored or None) != (expected or None):
            raise Conflict(f"Nothing was changed, because another command has just changed {name}. Try again.")
    if change.fields is None:
        if name not in current_settings:
            raise NotFound(f"Setting {name} not found.{did_you_mean(name, current_settings)}")
        return None
    fields = change.fields
    if not change.replace:
        knows_resources = has_stored_form or "resources_max" in change.expected
        fields = patched(change.kind, old_fields, fields, by_resource=not knows_resources)
    return setting(_checked_kind(change.kind), fields)


async def _commit(context: RequestContext, decisions: Mapping[str, Callable[[], Any]]) -> None:
    """Change settings, and warn about the services whose instances can no longer be replaced because of that."""
    jobs = context.services.jobs
    scheduler_decisions = {}
    other_changes = {}
    for name, decide in decisions.items():
        kind, _, short_name = name.partition("/")
        if kind == quota_setting.KIND:
            other_changes[name] = context.services.volumes.quotas.quota_change(short_name, decide)
        elif kind in HOST_KINDS:
            other_changes[name] = context.services.host_config.settings.change(
                name, partial(_entry, decide), reads_kind=True
            )
        else:
            scheduler_decisions[name] = decide
    refused_services = partial(jobs.machine.refused_services, time.time())
    already_refused = refused_services()
    await jobs.change_settings(scheduler_decisions, context.principal.name, list(other_changes.values()))
    for name in other_changes:
        if name in _all(context):
            context.record_event(NoticeKind.SETTING_CHANGED, f"{name} is set")
        else:
            context.record_event(NoticeKind.SETTING_REMOVED, f"{name} is removed")
    reasons = {key: reason for key, reason in refused_services().items() if key not in already_refused}
    if reasons:
        names = abbreviate_list(list(reasons), NAMES_MAX)
        reason = next(iter(reasons.values()))
        warning = f"These services can no longer start or replace instances: {names}. {reason.rstrip('.')}."
        context.warnings.append(as_cost(warning, RiskCode.IN_USE))


def _entry(decide: Callable[[], HostSetting | None], _current: Entry | None) -> Entry | None:
    value = decide()
    return None if value is None else Entry(value)


def _all(context: RequestContext) -> dict[str, Setting]:
    """Return the settings that the caller may read."""
    services = context.services
    for_hosts = services.host_config.settings.settings() if context.principal.admin else {}
    return {**dict(services.jobs.machine.settings()), **services.volumes.quotas.settings(), **for_hosts}
