"""Endpoints to register, list and revoke tokens."""

import time

import msgspec

from node.api.cluster.users import WorkloadsDocument, workloads
from node.api.framework.forward import collect_from_all
from node.api.framework.request import RequestContext
from node.api.framework.routes import MISSING, route
from node.api.schema.documents import TokenDocument
from node.api.schema.render import to_document
from node.base.errors import InvalidValue, NotFound, PeerUnreachable
from node.gateway.sites.directory import SiteDirectory
from node.peers.key_rotation import KeyRotation
from node.security.tokens import ID, LIFETIME_S_MAX, Role, check_user_name
from node.store.token_registry import IssuedToken, TokenRegistry
from scheduler.model.notice import NoticeKind

PATH = "/v1/tokens"


class RevokedTokenDocument(TokenDocument, frozen=True, kw_only=True):
    """A revoked token. `workloads`: those of its user, which keep running. It is absent if the user is unknown."""

    workloads: WorkloadsDocument | msgspec.UnsetType = msgspec.UNSET


@route("GET /v1/tokens", headers=MISSING)
async def list_tokens(context: RequestContext, *, tokens: TokenRegistry, keys: KeyRotation) -> list[TokenDocument]:
    """List the valid tokens. Users see only their own."""
    return await _list_cluster_tokens(context, tokens, keys)


@route("POST /v1/tokens", status=201, admins="register tokens")
async def register(
    context: RequestContext, body: IssuedToken, *, tokens: TokenRegistry, keys: KeyRotation
) -> TokenDocument:
    """Register a new token, so that it is listed before its first use. The request does not contain the token."""
    check_user_name(body.name)
    if ID.fullmatch(body.id) is None:
        raise InvalidValue("id", "(not shown)", "Use the token's ID of 12 hex digits.")
    if not 0 < body.issued_unix_s < body.expires_unix_s < time.time() + 2 * LIFETIME_S_MAX:
        raise InvalidValue("expires_unix_s", body.expires_unix_s, "Use the times that the token contains.")
    if body.key_id not in keys.key_ids():
        raise InvalidValue("key_id", body.key_id, "This cluster does not have the key that signed the token.")
    await tokens.record_issue(body)
    return to_document(TokenDocument, body)


@route("DELETE /v1/tokens/{token}", status=202, headers=MISSING)
async def revoke(
    context: RequestContext, *, tokens: TokenRegistry, sites: SiteDirectory, keys: KeyRotation
) -> RevokedTokenDocument:
    """Revoke a token on all nodes. Users can revoke their own tokens, and administrators can revoke any token.

    An unknown ID may belong to a token that was never registered, so administrators can revoke any ID.
    """
    id_ = context.path("token")
    if ID.fullmatch(id_) is None:
        raise InvalidValue("token", "(not shown)", "Use the ID of 12 hex digits that `fofoca token ls` shows.")
    listed = await _list_cluster_tokens(context, tokens, keys)
    token = next((token for token in listed if token.id == id_), None)
    if token is None and not context.principal.admin:
        if context.missing:
            raise PeerUnreachable(min(context.missing), f"that node may have the only record of token {id_}")
        raise NotFound(f"You have no token with ID {id_}. Ask an administrator to revoke it.")
    token = token or _unused_token(id_)
    unresponsive = await tokens.revoke(id_, token.expires_unix_s)
    user_workloads = await workloads(context, sites, token.name) if token.name else msgspec.UNSET
    context.missing = [*unresponsive, *context.services.homes.others().unreachable]
    owner_text = f" of {token.name}" if token.name else ""
    context.record_event(NoticeKind.TOKEN_REVOKED, f"token {id_}{owner_text} is revoked")
    return RevokedTokenDocument(**msgspec.structs.asdict(token), workloads=user_workloads)


def _unused_token(id_: str) -> TokenDocument:
    """Return a placeholder document for a token that was never registered or used.

    Its expiry is the maximum lifetime of ten years.
    """
    expires_unix_s = int(time.time()) + LIFETIME_S_MAX
    return TokenDocument(id=id_, name="", role=Role.USER, issued_unix_s=0, expires_unix_s=expires_unix_s)


async def _list_cluster_tokens(
    context: RequestContext, tokens: TokenRegistry, keys: KeyRotation
) -> list[TokenDocument]:
    principal = context.principal
    by_id = {
        claims.id: to_document(TokenDocument, claims)
        for claims in tokens.seen(time.time(), keys.key_ids())
        if principal.admin or claims.name == principal.name
    }
    remote_tokens = await collect_from_all(context, TokenDocument, get=PATH)
    by_id |= {token.id: token for token in remote_tokens if not tokens.is_revoked(token.id)}
    return sorted(by_id.values(), key=lambda token: (token.name, token.issued_unix_s))
