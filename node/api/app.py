"""Assemble a node's API into one ASGI application, and register the calls that it serves for other nodes."""

from functools import partial

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route, Router
from starlette.types import ASGIApp, Receive, Scope, Send

from node import features
from node.api import openapi
from node.api.cluster import (
    capacity,
    events,
    gpus,
    high_availability,
    hourly,
    joining,
    keys,
    nodes,
    power,
    problem_list,
    settings,
    tokens,
    trends,
    users,
    version,
)
from node.api.cluster.metrics import Monitoring
from node.api.framework import forward, forwarded_requests, problems
from node.api.framework.providers import Providers
from node.api.framework.request import FORWARDED, EncryptedEndpoint, read_body
from node.api.framework.routes import CALLS, PAGES, ROUTES, Receiver, Resource
from node.api.framework.rpc import MEDIA_TYPE, execute_call
from node.api.framework.services import Services
from node.api.jobs import (
    advice,
    expected_starts,
    failures,
    held_tasks,
    holders,
    job_actions,
    job_list,
    job_results,
    job_routes,
    queue,
    reruns,
    search,
    timeline,
    update_job,
    usage,
    workflow_list,
    workflows,
)
from node.api.operations import containers, drains, projects, rebalances, tracking
from node.api.storage import files, images, registries, secrets, volume_transfers, volumes
from node.api.tasks import (
    exec_sessions,
    log_transfer,
    peer_certificates,
    signals,
    steps,
    task_logs,
    task_usage,
)
from node.api.workloads import schedules, service_routes, sites
from node.base.errors import NotFound
from node.peers.connections import RPC_PATH
from node.peers.joining.invitation import PATH as JOIN_PATH

__all__ = ["ROUTES", "RPC_PATH", "build"]

features.import_each("routes")


def build(services: Services, providers: Providers) -> ASGIApp:
    """Build the ASGI application and register its RPC handlers with `services.peers`."""
    routes = [Route(RPC_PATH, EncryptedEndpoint(partial(_serve_call, services)))]
    routes += [Route(path, Resource(services, providers, methods)) for path, methods in ROUTES.items()]
    routes += [*pages(services, providers) for pages in PAGES]
    monitoring = Monitoring(services, providers)
    routes += [
        Route(openapi.PATH, openapi.endpoint(services.version)),
        Route(JOIN_PATH, EncryptedEndpoint(partial(providers.bind(joining.join), services))),
        Route("/metrics", monitoring.metrics),
        Route("/health/live", monitoring.live),
        Route("/health/ready", monitoring.ready),
    ]
    app = Router(routes, redirect_slashes=False, default=_not_found)
    for method in (forward.METHOD, forward.WAITING_METHOD):
        services.peers.register(method, forwarded_requests.receiver(app))
    for method, receiver in CALLS.items():
        services.peers.register(method, partial(_receive, services, providers.bind(receiver)))
    return app


async def _receive[CallRequest, CallResponse](
    services: Services, receiver: Receiver[CallRequest, CallResponse], _sender: str, request: CallRequest
) -> CallResponse:
    return await receiver(services, request)


async def _not_found(scope: Scope, receive: Receive, send: Send) -> None:
    """Respond to an unknown path with 404, or with a redirect if an API path has a trailing slash."""
    path = str(scope.get("path", ""))
    query = scope.get("query_string", b"").decode("latin-1")
    response: ASGIApp = problems.not_found(path)
    if path.startswith(forwarded_requests.PREFIX) and path.endswith("/") and path.strip("/") != "v1":
        location = f"/{path.strip('/')}"
        if query:
            location += f"?{query}"
        response = RedirectResponse(location, status_code=308)
    await response(scope, receive, send)


async def _serve_call(services: Services, request: Request) -> Response:
    """Serve POST /internal/v1/rpc."""
    if FORWARDED in request.scope:
        raise NotFound("Calls between nodes cannot be forwarded to another node.")
    read = partial(read_body, request, timeout_s=services.bounds.stall_timeout_s)
    return Response(await execute_call(services, request.headers, read), media_type=MEDIA_TYPE)
