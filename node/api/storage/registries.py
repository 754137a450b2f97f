"""Endpoints for the allowed image registries. Operators can change them on any node. Passwords are never returned."""

import msgspec

from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.schema.image_documents import HostDocument, RegistryDocument
from node.api.schema.render import to_document
from node.images.registry.shared import SharedRegistries
from scheduler.model.notice import NoticeKind


class RegistryOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to a registry's entry. Omitted fields keep their values."""

    beside: tuple[str, ...] | None = None
    mirrors: tuple[str, ...] | None = None
    plain_http: bool | None = None
    authorities: str | None = None
    user: str | None = None
    password: str | None = None


@route("GET /v1/registries")
async def show(context: RequestContext, *, registries: SharedRegistries) -> list[RegistryDocument]:
    """List the registries that nodes may pull images from."""
    return [to_document(RegistryDocument, registry) for registry in registries.entries()]


@route("PUT /v1/registries/{host}", operators="allow registries")
async def put(context: RequestContext, body: RegistryOrder, *, registries: SharedRegistries) -> RegistryDocument:
    """Allow a registry or change its connection settings. A password is verified before it is stored."""
    fields = msgspec.structs.asdict(body)
    changes = {field: value for field, value in fields.items() if field != "password" and value is not None}
    entry = msgspec.structs.replace(registries.find(context.path("host")), **changes)
    allowed = await registries.allow(entry, body.password)
    context.record_event(NoticeKind.REGISTRY_CHANGED, f"allowed registry {allowed.host}")
    return to_document(RegistryDocument, allowed)


@route("DELETE /v1/registries/{host}", operators="remove registries")
async def remove(context: RequestContext, *, registries: SharedRegistries) -> HostDocument:
    """Remove a registry from the allowed list."""
    await registries.forbid(context.path("host"))
    context.record_event(NoticeKind.REGISTRY_REMOVED, f"removed registry {context.path('host')}")
    return HostDocument(context.path("host"))
