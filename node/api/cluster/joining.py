"""Endpoints for adding hosts: managing invitations, and the join request, which authenticates with an invitation
instead of a token.
"""

from typing import Annotated

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from node.api.framework.forward import collect_from_all, forward_to_each
from node.api.framework.request import RequestContext, read_body
from node.api.framework.routes import MISSING, route
from node.api.framework.services import Services
from node.base.errors import NotFound, PeerUnreachable
from node.peers.joining.invitations import Invitations, InvitationStatus

BODY_BYTES_MAX = 128 << 10
VALID_S_MAX = 7 * 86_400.0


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
    id: str


@route("POST /v1/cluster/invitations", status=201, admins="invite hosts into the cluster")
async def invite(
    context: RequestContext, body: InvitationRequest = ONE_HOST, *, invitations: Invitations
) -> InvitationDocument:
    """Invite hosts into the cluster."""
    invitation, until = invitations.create(body.hosts, body.valid_s)
    return InvitationDocument(str(invitation), context.services.address, body.hosts, until, invitation.id.hex())


@route("GET /v1/cluster/invitations", headers=MISSING, admins="list invitations")
async def list_invitations(context: RequestContext, *, invitations: Invitations | None) -> list[InvitationStatus]:
    """List the invitations of all nodes that have not expired."""
    local_statuses = invitations.statuses(context.services.node) if invitations is not None else []
    statuses = local_statuses + await collect_from_all(context, InvitationStatus, from_disk=True)
    return sorted(statuses, key=lambda invitation: invitation.until)


@route("DELETE /v1/cluster/invitations/{invitation}", admins="revoke invitations")
async def revoke_invitation(context: RequestContext, *, invitations: Invitations) -> InvitationStatus:
    """Revoke an invitation of any node. Hosts that have used it stay in the cluster."""
    id_ = context.path("invitation")
    for status in invitations.statuses(context.services.node):
        if status.id == id_:
            invitations.revoke(id_)
            return status
    for status in await collect_from_all(context, InvitationStatus, get="/v1/cluster/invitations"):
        if status.id == id_:
            responses = (await forward_to_each(context, [status.node])).values
            if not responses:
                raise PeerUnreachable(status.node, "it has not confirmed that the invitation is revoked")
            return msgspec.json.decode(responses[status.node].body, type=InvitationStatus)
    if context.missing:
        raise PeerUnreachable(min(context.missing), "no other node has an invitation with this ID")
    raise NotFound("No invitation has this ID. Run `fofoca cluster invitations` to list the IDs.")


async def join(services: Services, request: Request, *, invitations: Invitations) -> Response:
    """Serve POST /v1/cluster/join. The request and response are encrypted with the invitation."""
    body = await read_body(request, BODY_BYTES_MAX, services.bounds.stall_timeout_s)
    return Response(invitations.handle_join(body), media_type="application/octet-stream")
