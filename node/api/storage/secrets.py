"""Endpoints for users' stored secrets. Any node serves them, and no response contains a secret's content."""

import msgspec

from node.api.framework.parameters import OF_USER, OWNER, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.store.stored_secrets import StoredSecret, StoredSecrets


class SecretRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a secret, in base64."""

    content: bytes


class SecretDocument(msgspec.Struct, frozen=True):
    """A stored secret, without its content."""

    name: str
    owner: str
    changed_unix_s: int


@route("GET /v1/secrets", OWNER)
async def list_secrets(context: RequestContext, *, secrets: StoredSecrets) -> list[SecretDocument]:
    """List stored secrets. Users see their own, and operators see all."""
    owner = context.owner_filter()
    if owner is None:
        return []
    return [_document(secret) for secret in secrets.of(owner)]


@route("PUT /v1/secrets/{name}", OF_USER, Parameter("replace", ("no", "yes"), "replace an existing secret"))
async def put(context: RequestContext, body: SecretRequest, *, secrets: StoredSecrets) -> SecretDocument:
    """Store a secret. A job refers to it with the field `stored` of a secret or config."""
    owner = context.owner_named()
    name = context.path("name")
    return _document(await secrets.put(owner, name, body.content, replace=context.flag("replace")))


@route("DELETE /v1/secrets/{name}", OF_USER)
async def remove(context: RequestContext, *, secrets: StoredSecrets) -> SecretDocument:
    """Delete a stored secret. Existing jobs, services and schedules retain their copies."""
    return _document(await secrets.remove(context.owner_named(), context.path("name")))


def _document(secret: StoredSecret) -> SecretDocument:
    return SecretDocument(secret.name, secret.owner, secret.version // 1000)
