"""Endpoints that log a local account in to the web console."""

from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from node.api.framework.auth import FROM_CONTAINER
from node.api.framework.providers import Providers
from node.api.framework.request import EncryptedEndpoint, RequestContext, read_body
from node.api.framework.routes import pages, route
from node.api.framework.services import Services
from node.api.schema.job_schema import decode
from node.base.errors import NotPermitted
from node.features.console import serving, what_if  # noqa: F401 (what_if registers its route)
from node.features.console.login_codes import CODE_LIFETIME_S, LoginCodes
from node.store.token_registry import TokenRegistry

SESSION_PATH = "/console/session"
BODY_BYTES_MAX = 256


class ConsoleLinkDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A link that logs `user` in once within `valid_s`, for `session_s`."""

    url: str
    user: str
    valid_s: float
    session_s: float


class _SessionBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    code: str


_decode = msgspec.json.Decoder(_SessionBody).decode


@route("POST /v1/console-link", status=201)
async def create_link(context: RequestContext, *, codes: LoginCodes) -> ConsoleLinkDocument:
    """Create a single-use link that logs the caller's local account in to this node's console."""
    url = f"{codes.scheme}://{context.services.address}/console/"
    caller = context.principal
    if not codes.session_s:
        raise NotPermitted(f"Login links are turned off (api.console_session_s). Open {url} and enter a token.")
    # A session would outlast the job or the token from which it was created.
    connection = context.request.scope.get("state") or {}
    if caller.is_task or connection.get(FROM_CONTAINER):
        raise NotPermitted("Cannot create a login link in a job or container. Run `fofoca console` in a login shell.")
    if caller.account is None or caller.token or context.forwarded:
        raise NotPermitted(
            f"Cannot create a login link with a token. Open {url} and enter your token, "
            "or run `fofoca console` without a token on a node where you have an account."
        )
    link = f"{url}#code={codes.issue(caller)}"
    return ConsoleLinkDocument(url=link, user=caller.name, valid_s=CODE_LIFETIME_S, session_s=codes.session_s)


async def open_session(services: Services, request: Request, *, codes: LoginCodes, tokens: TokenRegistry) -> Response:
    """Exchange the code of a login link for a token."""
    content = await read_body(request, BODY_BYTES_MAX, services.bounds.stall_timeout_s)
    principal = codes.redeem(decode(_decode, content, _SessionBody).code)
    services.authenticator.check_not_suspended(principal)
    token, record = codes.open_session(principal)
    await tokens.record_issue(record)
    document = msgspec.json.encode({"token": token, "user": principal.name})
    return Response(document, headers={"cache-control": "no-store"}, media_type="application/json")


@pages
def console_pages(services: Services, providers: Providers) -> list[Route]:
    return [Route(SESSION_PATH, EncryptedEndpoint(partial(providers.bind(open_session), services))), *serving.routes()]
