"""Endpoints for adding hosts: creating invitations, and the join request, which authenticates with an invitation
instead of a token.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from node.api.framework.request import EncryptedEndpoint, RequestContext, read_body
from node.api.framework.routes import route
from node.api.framework.services import Services
from node.base.errors import NotFound
from node.peers.joining.invitations import Invitations

BODY_BYTES_MAX = 128 << 10
VALID_S_MAX = 7 * 86_400.0
NO_KEY = "Hosts cannot join through this node, because it has no cluster key (cluster.key_file)."


class InvitationRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The number of hosts that can use an invitation, and how long it is valid."""

    hosts: Annotated[int, msgspec.Meta(ge=1, le=1_000)] = 1
    valid_s: Annotated[float, msgspec.Meta(gt=0, le=VALID_S_MAX)] = 3_600.0


ONE_HOST = InvitationRequest()


class InvitationDocument(msgspec.Struct):
    """An invitation. A new host presents `token` at `address` before the Unix time `until`."""

    token: str
    address: str
    hosts: int
    until: float


@route("POST /v1/cluster/invitations", status=201, admins="invite hosts into the cluster")
async def invite(context: RequestContext, body: InvitationRequest = ONE_HOST) -> InvitationDocument:
    """Invite hosts into the cluster."""
    invitation, until = _invitations(context.services).create(body.hosts, body.valid_s)
    return InvitationDocument(str(invitation), context.services.address, body.hosts, until)


class JoinEndpoint(EncryptedEndpoint):
    """The ASGI application for POST /v1/cluster/join. The request and response are encrypted with the invitation."""

    async def _handle(self, request: Request) -> Response:
        body = await read_body(request, BODY_BYTES_MAX, self._services.bounds.stall_timeout_s)
        return Response(_invitations(self._services).handle_join(body), media_type="application/octet-stream")


def _invitations(services: Services) -> Invitations:
    if services.invitations is None:
        raise NotFound(NO_KEY)
    return services.invitations
