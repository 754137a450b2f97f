"""The API of a node as one ASGI application, and the calls it answers for other nodes."""

from __future__ import annotations

from functools import partial

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route, Router
from starlette.types import ASGIApp, Receive, Scope, Send

from node import console
from node.api import (  # noqa: F401 (each declares the requests that it answers)
    advice,
    events,
    exec_sessions,
    forward,
    forwarded_requests,
    held_tasks,
    images,
    job_list,
    jobs,
    joining,
    keys,
    log_pieces,
    nodes,
    openapi,
    problems,
    protection,
    queue,
    registries,
    schedules,
    service_routes,
    settings,
    signals,
    sites,
    steps,
    task_logs,
    tokens,
    trends,
    update_job,
    usage,
    users,
    volumes,
)
from node.api.metrics import Monitoring
from node.api.request import FORWARDED, SealedEndpoint, read_body
from node.api.routes import CALLS, ROUTES, Receiver, Resource
from node.api.rpc import MEDIA_TYPE, carry_out
from node.api.services import Services
from node.errors import NotFound
from node.joining.invitation import PATH as JOIN_PATH
from node.peers.connections import RPC_PATH

__all__ = ["ROUTES", "RPC_PATH", "build"]


def build(services: Services) -> ASGIApp:
    """Return the application, and register its calls with the peers."""
    routes = [Route(RPC_PATH, RpcEndpoint(services))]
    routes += [Route(path, Resource(services, methods)) for path, methods in ROUTES.items()]
    routes += console.routes()
    monitoring = Monitoring(services)
    routes += [
        Route(openapi.PATH, openapi.endpoint(services.version)),
        Route(JOIN_PATH, joining.JoinEndpoint(services)),
        Route("/metrics", monitoring.metrics),
        Route("/health/live", monitoring.live),
        Route("/health/ready", monitoring.ready),
    ]
    app = Router(routes, redirect_slashes=False, default=_nothing_here)
    for method in (forward.METHOD, forward.WAITING_METHOD):
        services.peers.register(method, forwarded_requests.receiver(app))
    for method, receiver in CALLS.items():
        services.peers.register(method, partial(_receive, services, receiver))
    return app


async def _receive(services: Services, receiver: Receiver, _sender: str, payload: bytes) -> bytes:
    return await receiver(services, payload)


async def _nothing_here(scope: Scope, receive: Receive, send: Send) -> None:
    """Answer for an unknown path. One with a slash too many at its end is redirected to the path without it."""
    path, query = str(scope.get("path", "")), scope.get("query_string", b"").decode("latin-1")
    answer: ASGIApp = problems.not_found(path)
    if path.startswith(forwarded_requests.PREFIX) and path.endswith("/") and path.strip("/") != "v1":
        answer = RedirectResponse(f"/{path.strip('/')}{f'?{query}' if query else ''}", status_code=308)
    await answer(scope, receive, send)


class RpcEndpoint(SealedEndpoint):
    """The ASGI application of POST /internal/v1/rpc."""

    async def _answer(self, request: Request) -> Response:
        if FORWARDED in request.scope:
            raise NotFound("calls are not forwarded")
        stall_timeout_s = self._services.bounds.stall_timeout_s
        answer = await carry_out(
            self._services, request.headers, lambda bytes_max: read_body(request, bytes_max, stall_timeout_s)
        )
        return Response(answer, media_type=MEDIA_TYPE)
