"""The registries that images may be pulled from. Operators change them on any node; passwords are never shown."""

from __future__ import annotations

import msgspec

from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.schema.documents import HostDocument, RegistryDocument
from node.api.schema.render import to_document
from scheduler.model.notice import NoticeKind


class RegistryOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The changes of a registry's entry; fields that are left out stay as they are."""

    beside: tuple[str, ...] | None = None
    mirrors: tuple[str, ...] | None = None
    plain_http: bool | None = None
    authorities: str | None = None
    user: str | None = None
    password: str | None = None


@route("GET /v1/registries")
async def show(context: RequestContext) -> list[RegistryDocument]:
    """List the registries that images may be pulled from."""
    return [to_document(RegistryDocument, each) for each in context.services.registries.entries()]


@route("PUT /v1/registries/{host}", operators="allow registries")
async def put(context: RequestContext, body: RegistryOrder) -> RegistryDocument:
    """Allow a registry, or change how it is called. A password is tried before it is kept."""
    registries = context.services.registries
    changes = {
        field: value
        for field in body.__struct_fields__
        if field != "password" and (value := getattr(body, field)) is not None
    }
    entry = msgspec.structs.replace(registries.find(context.path("host")), **changes)
    allowed = await registries.allow(entry, body.password)
    context.record_event(NoticeKind.REGISTRY_CHANGED, f"allowed registry {allowed.host}")
    return to_document(RegistryDocument, allowed)


@route("DELETE /v1/registries/{host}", operators="remove registries")
async def remove(context: RequestContext) -> HostDocument:
    """Have nothing pulled from a registry any more."""
    await context.services.registries.forbid(context.path("host"))
    context.record_event(NoticeKind.REGISTRY_REMOVED, f"removed registry {context.path('host')}")
    return HostDocument(context.path("host"))
