"""Declare API endpoints with decorators on their handlers.

`@route("GET /v1/queue", ...)` declares the method, path and query parameters. The handler's signature defines the
request and response types, and its docstring appears in the OpenAPI description (`openapi.py`). `@call` similarly
declares a handler for calls that other nodes make on a user's behalf. Both kinds of handler receive components
through keyword-only parameters (`providers.py`).
"""

import json
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Concatenate, NamedTuple, get_type_hints

import msgspec
import trio
from starlette import routing
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from fofoca.transport.agents import RISKS_HEADER, WARNINGS_HEADER
from node.api.framework import http_caching, parameters, problems
from node.api.framework.parameters import Parameter
from node.api.framework.providers import Providers
from node.api.framework.request import DELEGATED, FORWARDED, RequestContext
from node.api.framework.services import Services
from node.api.schema.job_schema import decode
from node.base.errors import BadToken, NodeError, NotPermitted
from node.peers.changes import track_unconfirmed
from node.peers.method import Method
from node.security.tokens import Role
from scheduler.model.errors import SchedulerError
from scheduler.model.job_warning import WarningText, warning_code

READS = ("GET", "HEAD")
BYTES = "application/octet-stream"
MISSING_HEADER = "x-fofoca-missing"
ASLEEP_HEADER = "x-fofoca-asleep"
MISSING = ("X-Fofoca-Missing", "X-Fofoca-Asleep")
HISTORY = (*MISSING, "X-Fofoca-History", "X-Fofoca-Truncated")
PAGED = (*MISSING, "X-Next-After")

LocalHandler = Callable[[], Awaitable[Any]]
Dispatcher = Callable[[RequestContext, LocalHandler], Awaitable[Any]]


class ResponseType(NamedTuple):
    """One possible response of a route. `kind` is a type, a tuple of alternative types, or a media type."""

    kind: Any
    status: int = 200


@dataclass(frozen=True, kw_only=True)
class Route:
    """One API endpoint."""

    handler: Callable[..., Awaitable[Any]]
    parameters: tuple[Parameter, ...]
    at: Dispatcher | None
    """Runs the handler on the responsible node, forwarding the request if necessary. If None, any node handles it."""
    status: int
    answers: tuple[ResponseType, ...]
    """The response types, for a handler that encodes its own response."""
    body_type: Any
    """The body type, for a handler that reads its own body. A string is the media type of raw bytes."""
    body_scale: int
    """The multiple of `api.body_bytes_max` that the body may have, because it combines several requests."""
    headers: tuple[str, ...]
    """The names of the response headers."""
    operators: str
    """If set, only operators may use the route. The text names the action in the error message."""
    admins: str
    """Like `operators`, but for administrators."""
    allows_proxies: bool
    """Whether tokens with the role `gateway` may use the route."""

    @cached_property
    def types(self) -> Mapping[str, Any]:
        return get_type_hints(self.handler)

    @cached_property
    def _decode(self) -> Callable[[bytes], Any]:
        return msgspec.json.Decoder(self.types["body"]).decode

    @property
    def optional(self) -> bool:
        """Whether the body may be omitted, because the handler has a default for it."""
        return bool(self.handler.__defaults__)

    async def handle(self, context: RequestContext, bound_handler: Callable[..., Awaitable[Any]]) -> Response:
        """Handle a request, locally or on the responsible node."""
        handle_locally = partial(bound_handler, context)
        if context.request.method not in READS and not context.forwarded:
            context.services.hosts.records.power.used_s = trio.current_time()
        # Read the body now if the request may have to be forwarded.
        may_forward = self.at is not None and context.request.method not in READS
        takes_body = "body" in self.types
        content = await context.body(self.body_scale) if takes_body or may_forward else b""
        if takes_body and (content or not self.optional):
            body = decode(self._decode, content, self.types["body"])
            handle_locally = partial(handle_locally, body)
        if self.at is None:
            response = await handle_locally()
        else:
            response = await self.at(context, handle_locally)
        if not isinstance(response, Response):
            if context.warnings and isinstance(response, list):
                context.headers[WARNINGS_HEADER] = json.dumps(context.warnings)
            elif context.warnings:
                response = _with_warnings(response, context.warnings)
                context.headers[RISKS_HEADER] = ",".join(map(warning_code, context.warnings))
            response = Response(msgspec.json.encode(response), status_code=self.status, media_type="application/json")
        response.headers.update(context.headers)
        for header, nodes in ((MISSING_HEADER, context.missing), (ASLEEP_HEADER, context.sleeping)):
            if nodes:
                response.headers[header] = ",".join(sorted(set(nodes)))
        return response


async def report_unconfirmed(handle: Callable[[], Awaitable[Response]]) -> Response:
    """Return the response of `handle`. If it fails after a change that was not confirmed, raise that change's error.

    A later failure does not prove that nothing was changed. For example, a repeated removal finds nothing to remove.
    """
    with track_unconfirmed() as unconfirmed:
        try:
            response = await handle()
        except NodeError, SchedulerError:
            if not unconfirmed:
                raise
        else:
            if not unconfirmed or response.status_code < 400:
                return response
    raise unconfirmed[0]


def _with_warnings(result: object, warnings: Sequence[WarningText]) -> dict[str, Any]:
    """Return a response document with further warnings."""
    document: dict[str, Any] = msgspec.to_builtins(result)
    earlier_warnings = list(document.get("warnings", ()))
    codes = list(document.get("warning_codes") or [""] * len(earlier_warnings))
    return document | {
        "warnings": earlier_warnings + list(map(str, warnings)),
        "warning_codes": codes + list(map(warning_code, warnings)),
    }


ROUTES: dict[str, dict[str, Route]] = {}
"""All routes, by path and method."""


def route[Handler: Callable[..., Awaitable[Any]]](
    request: str,
    *known: Parameter,
    at: Dispatcher | None = None,
    status: int = 200,
    responses: tuple[ResponseType, ...] = (),
    body_type: Any = None,
    body_scale: int = 1,
    headers: tuple[str, ...] = (),
    operators: str = "",
    admins: str = "",
    allows_proxies: bool = False,
) -> Callable[[Handler], Handler]:
    """Register the decorated function as the handler for `METHOD /PATH`.

    `known` lists its query parameters. See `Route` for the rest.
    """
    method, _, path = request.partition(" ")

    def declare(handler: Handler) -> Handler:
        ROUTES.setdefault(path, {})[method] = Route(
            handler=handler,
            parameters=known,
            at=at,
            status=status,
            answers=responses,
            body_type=body_type,
            body_scale=body_scale,
            headers=headers,
            operators=operators,
            admins=admins,
            allows_proxies=allows_proxies,
        )
        return handler

    return declare


type Receiver[CallRequest, CallResponse] = Callable[Concatenate[Services, CallRequest, ...], Awaitable[CallResponse]]
CALLS: dict[Method[Any, Any], Receiver[Any, Any]] = {}
"""The handlers for calls from other nodes."""


def call[CallRequest, CallResponse](
    method: Method[CallRequest, CallResponse],
) -> Callable[[Receiver[CallRequest, CallResponse]], Receiver[CallRequest, CallResponse]]:
    """Register the decorated function as the handler for a call from another node."""
    return partial(CALLS.setdefault, method)


type Pages = Callable[[Services, Providers], list[routing.Route]]
PAGES: list[Pages] = []
"""The functions that return a feature's paths outside the API, which need no token."""


def pages(function: Pages) -> Pages:
    PAGES.append(function)
    return function


class Resource:
    """The ASGI application for one path.

    It selects the route by method and performs the checks common to all routes.
    """

    def __init__(self, services: Services, providers: Providers, routes: Mapping[str, Route]) -> None:
        self._services = services
        self._routes = routes
        self._handlers = {route.handler: providers.bind(route.handler) for route in routes.values()}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request, and convert any exception to a problem document."""
        if scope["method"] == "OPTIONS":
            await Response(status_code=204, headers={"allow": ", ".join(self._allowed)})(scope, receive, send)
            return
        try:
            route = self._route(scope["method"])
            context = self._context(Request(scope, receive), route)
            # A revoked token must not cancel a mutating request partway through.
            token_guard = self._while_token_valid(context.request) if scope["method"] in READS else nullcontext()
            with token_guard:
                response = await report_unconfirmed(partial(self._handle, route, context))
        except ClientDisconnect:
            return
        except Exception as error:  # noqa: BLE001 (from_error logs unexpected errors)
            response = problems.from_error(error)
            await response(scope, receive, send)
            return
        with suppress(BadToken), self._while_token_valid(context.request):
            await response(scope, receive, send)

    def _while_token_valid(self, request: Request) -> AbstractContextManager[None]:
        """Cancel a long poll or a streaming response when its token becomes invalid."""
        return self._services.authenticator.while_token_valid(request.headers)

    async def _handle(self, route: Route, context: RequestContext) -> Response:
        method = context.request.method
        query = context.request.query_params
        unknown_names = parameters.unknown(query, route.parameters)
        if unknown_names and method not in READS:
            raise parameters.unknown_parameter_error(unknown_names[0], query[unknown_names[0]], route.parameters)
        parameters.check(query.multi_items(), route.parameters)
        if parameters.OF_USER in route.parameters:
            context.owner_named()
        response = await route.handle(context, self._handlers[route.handler])
        if unknown_names:
            response.headers[parameters.UNKNOWN_HEADER] = parameters.as_header(unknown_names)
        if method == "GET" and response.status_code == 200 and not context.forwarded:
            return await http_caching.apply_etag_and_gzip(context.request, response)
        return response

    def _route(self, method: str) -> Route:
        route = self._routes.get("GET" if method == "HEAD" else method)
        if route is None:
            raise problems.MethodNotAllowed(method[:20], self._allowed)
        return route

    @property
    def _allowed(self) -> list[str]:
        methods = [*self._routes, "OPTIONS"]
        if "GET" in self._routes:
            methods.append("HEAD")
        return sorted(methods)

    def _context(self, request: Request, route: Route) -> RequestContext:
        query = request.scope["query_string"]
        declared_parameters = route.parameters
        request.scope["query_string"] = parameters.with_unix_times(query, declared_parameters, time.time())
        principal = request.scope.get(FORWARDED)
        forwarded = principal is not None
        principal = principal or request.scope.get(DELEGATED)
        if principal is None:
            principal = self._services.authenticator.principal(request.headers, request.scope.get("state") or {})
        self._services.authenticator.check_not_suspended(principal)
        if principal.role is Role.DOOR and not route.allows_proxies:
            raise NotPermitted("A token with the role `gateway` can be used only for the gateway.")
        if route.operators and not principal.operator:
            raise NotPermitted(f"Only operators can {route.operators}.")
        if route.admins and not principal.admin:
            raise NotPermitted(f"Only administrators can {route.admins}.")
        return RequestContext(self._services, request, principal, forwarded, declared_parameters)
