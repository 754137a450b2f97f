"""Forward user requests to the node that can handle them, or fan them out to all nodes.

A job ID identifies the job's home node (`scheduler/model/job_id.py`). The request is sent as the call `http`, with the
caller's principal inside the authenticated payload, and runs through the same routes on the target node. A forwarded
request is never forwarded again, which prevents loops.
"""

import re
import secrets
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec
import trio
from starlette.responses import Response
from starlette.routing import Route, Router

from fofoca.transport.agents import CONSENT_HEADER
from node.api.framework import node_documents
from node.api.framework.archived_jobs import note_unread_ledgers, unknown_job, use_archived_job
from node.api.framework.forwarded_requests import PREFIX, ForwardedRequest, ForwardedResponse, run_forwarded
from node.api.framework.providers import Providers
from node.api.framework.request import REQUEST_KEY, RequestContext
from node.api.framework.rolling_cache import RollingCalls
from node.api.framework.routes import READS, ROUTES, LocalHandler, Resource
from node.api.framework.services import Services
from node.base.errors import (
    Busy,
    Conflict,
    HomeUnreachable,
    HostUnreachable,
    InvalidValue,
    NotFound,
    PeerError,
    PeerUnreachable,
    shorten,
)
from node.base.notation.task_ranges import format_ranges, parse_ranges
from node.driver.home_service import HomeService
from node.peers.fan_out import Responses, Targets, fan_out
from node.peers.method import Method, msgpack
from node.security.tokens import Principal
from scheduler.model.errors import ForeignJob, UnknownJob
from scheduler.model.formatting import did_you_mean
from scheduler.model.job_id import home_number
from scheduler.model.ranges import Ranges
from scheduler.queries.views import JobView

METHOD = Method("http", msgpack(ForwardedRequest), msgpack(ForwardedResponse))
WAITING_METHOD = Method("http.wait", METHOD.request, METHOD.response)
"""Long polls have their own method, so that they cannot exhaust the limit for other calls."""
FORWARD_TIMEOUT_S = 10.0
FAN_OUT_TIMEOUT_S = 2.0
BUSY_TIMEOUT_S = 30.0
"""How long a node may take for a response that the caller cannot do without. Clients wait for twice as long."""
STATE_POLL_S = 0.2
CONTROLLER_TIMEOUT_S = 45.0
"""This exceeds the time to replace an unreachable controller (the default of scheduler.lost_grace_s)."""
CONTROLLER_RETRY_S = 0.5
DRY_RUNS = ("dry_run", "plan", "test", "test_only")
"""The parameters with which a request changes nothing."""
JOB_ID_MAX = 2**63 - 1


RECORD_ROUTES = (
    "/v1/jobs",
    *(f"/v1/jobs/{{id}}{suffix}" for suffix in ("", "/explain", "/script", "/logs", "/usage", "/results")),
    "/v1/nodes/{name}/history",
)
"""The routes that other nodes can serve from the replicated record of an unreachable home node."""
_RECORD_PATH = re.compile("|".join(re.sub(r"{\w+}", "[^/]+", route) for route in RECORD_ROUTES))


def job_id(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 19 and 0 < int(text) <= JOB_ID_MAX):
        raise InvalidValue("id", text, "Use a job ID, which is a whole number such as 12001.")
    return int(text)


def chosen_tasks(context: RequestContext) -> Ranges:
    """Return the tasks selected by `/v1/jobs/ID.0-24` or `?tasks=0-24,30`, or () for the whole job.

    The ID of an array element whose home is this node selects that element.
    """
    id_text, _, path_tasks = context.path("id").partition(".")
    text = path_tasks or context.text("tasks")
    # Forwarding copies the query's tasks into the path.
    if path_tasks and not context.forwarded and context.text("tasks") != path_tasks:
        context.refuse("tasks", because="the job's id already selects tasks")
    return select_tasks(context.services, job_id(id_text), text)


def select_tasks(services: Services, requested_id: int, text: str) -> Ranges:
    """Return the tasks in a list such as `0-24,30`, or the local array element that has this ID."""
    element = services.jobs.machine.element(requested_id)
    if element is None:
        return parse_ranges(text, "tasks") if text else ()
    if text:
        # Ownership is not checked yet, so reveal nothing more.
        raise UnknownJob(f"Job {requested_id}.{text} not found.")
    _, index = element
    return ((index, index),)


def chosen_task(context: RequestContext) -> int:
    """Return the index of the task selected by `?task=3` or by an array element's ID."""
    element = context.services.jobs.machine.element(job_id(context.path("id")))
    if element is None:
        return context.integer("task")
    _, index = element
    if context.integer("task") not in (0, index):  # Clients send 0 by default.
        context.refuse("task", because=f"the job's id already selects task {index}")
    return index


def home_of(services: Services, requested_id: int) -> str | None:
    """Return the home node for a job ID, or None if no known node matches."""
    home = services.peers.home_of(requested_id)
    if home is None and home_number(requested_id) == services.number:
        return services.node
    return home


def issuing_home(services: Services, id_: int) -> str:
    """Return the home node that issued a job ID, even if it has long been unreachable, or "" if no node did."""
    return home_of(services, id_) or services.jobs.machine.home_of(home_number(id_))


def known_home(services: Services, requested_id: int) -> str:
    """Return the home node for a job ID.

    Raises HomeUnreachable if that node is unreachable, and UnknownJob if there is no such node.
    """
    home = home_of(services, requested_id)
    if home is None:
        issuer = issuing_home(services, requested_id)
        if issuer:
            raise HomeUnreachable(issuer, requested_id, "it has not been seen recently")
        raise unknown_job(services, requested_id, "no node in this cluster has issued this ID")
    return home


async def at_home(context: RequestContext, handle_locally: LocalHandler, wait_s: float = 0.0) -> Any:
    """Handle a request about the job in the path, locally if this node is its home and otherwise by forwarding it.

    Sets `context.job` and `context.tasks`. Raises UnknownJob if the caller may not see the job. `wait_s` is extra time
    for the home node on routes that have no `wait_s` parameter.

    For an archived job, `context.services` is replaced by a view of that job. Any node can serve a read of one.
    """
    services = context.services
    text = context.path("id")
    requested_id = job_id(text.partition(".")[0] if context.declares("tasks") else text)
    if home_of(services, requested_id) != services.node:
        try:
            return await _forward_to_home(context, requested_id, wait_s)
        except HomeUnreachable, UnknownJob:
            if context.request.method != "GET" or not await use_archived_job(context, requested_id):
                raise
    elif services.jobs.archive is not None and services.jobs.machine.is_archived(requested_id):
        await use_archived_job(context, requested_id)
    context.tasks = chosen_tasks(context) if context.declares("tasks") else ()
    context.job = get_visible_job(context.services, context.principal, requested_id)
    return await handle_locally()


async def _forward_to_home(context: RequestContext, requested_id: int, wait_s: float) -> Response:
    """Forward a request about a job, with its task selection in the path."""
    text = context.path("id")
    path = str(context.request.scope["path"])
    if context.declares("wait_s"):
        wait_s = context.wait_s()
    tasks = chosen_tasks(context) if context.declares("tasks") else ()
    if tasks:
        suffix = path.removeprefix(f"{PREFIX}jobs/{text}")
        path = f"{PREFIX}jobs/{requested_id}.{format_ranges(tasks)}{suffix}"
    return await send_to_home(context, requested_id, path, wait_s)


async def send_to_home(context: RequestContext, requested_id: int, path: str = "", wait_s: float = 0.0) -> Response:
    """Forward a request to the home node of a job, optionally with another path."""
    services = context.services
    home = home_of(services, requested_id)
    if context.forwarded:
        raise ForeignJob(f"Node {services.node} is not the home node of job {requested_id}.")
    issuer = issuing_home(services, requested_id)
    is_archived = _is_archived(services, issuer)
    if is_archived or (home is None and issuer):
        recorded = await serve_from_record(services, issuer, _as_forwarded(context, path))
        if recorded is not None:
            return _to_http_response(recorded)
        if is_archived and issuer in services.hosts.records.power.off:
            absence = services.hosts.records.power.describe_absence(issuer, f"the home node of job {requested_id}")
            raise HostUnreachable(issuer, absence)
        if is_archived and context.request.method != "GET":
            raise Conflict(
                f"Cannot change or rerun job {requested_id}: its home node, {issuer}, was removed from the cluster. "
                "Submit a new job instead."
            )
    home = known_home(services, requested_id)
    timeout_s = FAN_OUT_TIMEOUT_S if services.homes.status(home).is_gone else FORWARD_TIMEOUT_S
    try:
        if not wait_s:
            return _to_http_response(await _forward(context, home, METHOD, timeout_s, path=path))
        with services.long_polls.by(context.principal.name):
            return _to_http_response(await _forward(context, home, WAITING_METHOD, timeout_s + wait_s, path=path))
    except PeerUnreachable as error:
        raise HomeUnreachable(home, requested_id, error.why) from None


def get_visible_job(services: Services, caller: Principal, requested_id: int) -> JobView:
    """Return a local job without its tasks. Raises UnknownJob if it does not exist or the caller may not see it."""
    element = services.jobs.machine.element(requested_id)
    with suppress(UnknownJob):
        job = services.jobs.machine.job(element[0] if element else requested_id, count=0)
        if job.owner == caller.name or caller.operator:
            return job
    step = next(iter(services.jobs.machine.workflow_jobs(str(requested_id))), None)
    if step is not None and (step.owner == caller.name or caller.operator):
        raise UnknownJob(
            f"{requested_id} is a workflow, not a job. Run `fofoca job show {requested_id}` for its steps."
        )
    # Use the same error in both cases, so that another user's job is indistinguishable from a missing one.
    raise unknown_job(services, requested_id)


async def job_may_exist(context: RequestContext, home: str, requested_id: int) -> bool:
    """Return whether a job on another home node exists and is visible to the caller.

    Also returns True if that node does not respond.
    """
    response = await _try_forward(context, home, FAN_OUT_TIMEOUT_S, f"{PREFIX}jobs/{requested_id}?count=0")
    return response is None or response.status != 404


async def get_from(context: RequestContext, node: str, path: str, timeout_s: float = FAN_OUT_TIMEOUT_S) -> bytes | None:
    """Send a GET request to one node. Return the body, or None on an error or timeout."""
    response = await _try_forward(context, node, timeout_s, path)
    if response is not None and response.status == 200:
        return response.body
    return None


async def at_node(context: RequestContext, handle_locally: LocalHandler, name: str | None = None) -> Any:
    """Handle a request locally if `name` is this node, and otherwise forward it.

    `name` defaults to the node in the path.
    """
    if name is None:
        name = context.path("name")
    if name == context.services.node:
        return await handle_locally()
    if _is_archived(context.services, name):
        recorded = await serve_from_record(context.services, name, _as_forwarded(context))
        if recorded:
            return _to_http_response(recorded)
    if context.request.method != "GET" or not context.services.homes.status(name).is_reachable:
        context.services.hosts.require_awake(name)
    if (
        not context.forwarded
        and context.services.peers.address_of(name) is None
        and context.services.jobs.machine.node_status(name)
    ):
        raise HostUnreachable(name, "it was a member earlier but has not been seen recently")
    if context.forwarded or context.services.peers.address_of(name) is None:
        suggestion = did_you_mean(name, context.services.homes.states())
        raise NotFound(f"Node {shorten(name)} not found.{suggestion}")
    try:
        return _to_http_response(await _forward(context, name, METHOD, FORWARD_TIMEOUT_S))
    except PeerUnreachable as error:
        raise HostUnreachable(name, error.why) from None


async def at_host(context: RequestContext, handle_locally: LocalHandler, name: str) -> Any:
    """Handle a request for the data on a host's disk, which its failover agent lacks. "" stands for this node."""
    context.services.hosts.require_awake(name)
    if name and context.services.hosts.status(name).is_taken_over:
        raise HostUnreachable(name, f"the host {name} is unreachable, and only the host itself has this data")
    return await at_node(context, handle_locally, name or context.services.node)


async def at_leader(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Handle a request locally if this node is the queue leader, and otherwise forward it to the leader."""
    leader = context.services.jobs.machine.leader
    if context.forwarded or leader == context.services.node:
        return await handle_locally()
    return _to_http_response(await _forward(context, leader, METHOD, FORWARD_TIMEOUT_S))


async def at_controller(
    context: RequestContext,
    key: str,
    handle_locally: LocalHandler,
    wait_s: float = 0.0,
    *,
    local_fallback: bool = False,
) -> Any:
    """Handle a request locally if this node is the service's controller, and otherwise forward it.

    If the controller does not respond, the request is retried until another node takes over. With `local_fallback`,
    this node instead handles the request itself after a short timeout. The forwarded path has the full name from `key`,
    because the original path may have used a short name.

    An attempt without a response may have taken effect, so all attempts carry one idempotency key, which the service
    stores.
    """
    services = context.services.services
    prefix = f"{PREFIX}services/"
    suffix = str(context.request.scope["path"]).removeprefix(prefix + context.path("name"))
    path = prefix + key.rpartition("/")[2] + suffix
    deadline_s = trio.current_time() + CONTROLLER_TIMEOUT_S
    timeout_s = FAN_OUT_TIMEOUT_S if local_fallback and not wait_s else FORWARD_TIMEOUT_S + wait_s
    while True:
        controller = services.machine.service_keeper(key)
        if context.forwarded or controller == context.services.node:
            return await handle_locally()
        context.request.scope.setdefault(REQUEST_KEY, secrets.token_hex(8))
        method = WAITING_METHOD if wait_s else METHOD
        last_error = PeerUnreachable(controller, "it is this service's controller, and is unreachable")
        if services.machine.can_control_services(controller):
            try:
                return _to_http_response(await _forward(context, controller, method, timeout_s, path=path))
            except PeerUnreachable as error:
                last_error = error
        if local_fallback:
            return await handle_locally()
        if trio.current_time() > deadline_s:
            raise last_error
        await trio.sleep(CONTROLLER_RETRY_S)


def _is_archived(services: Services, home: str) -> bool:
    """Return whether a host was removed or sleeps, and no agent manages its jobs."""
    if services.hosts.records.is_dormant(home):
        return True
    return home in services.hosts.records.removed() and bool(node_documents.archived_homes(services, [home]))


def _to_http_response(forwarded: ForwardedResponse) -> Response:
    response = Response(forwarded.body, status_code=forwarded.status)
    response.raw_headers[:] = [*forwarded.headers, (b"content-length", str(len(forwarded.body)).encode())]
    return response


async def forward_to_each(
    context: RequestContext,
    nodes: Targets | Iterable[str],
    get: str | None = None,
    timeout_s: float = FAN_OUT_TIMEOUT_S,
    *,
    reports_absent: bool = True,
) -> Responses[ForwardedResponse]:
    """Send a request to several nodes with `fan_out`. A node that responds with an error counts as silent.

    If `get` is set, that path is requested instead of forwarding the current request. With `reports_absent`, the
    response names the silent and the sleeping nodes.
    """

    async def forward(node: str) -> ForwardedResponse | None:
        response = await _forward(context, node, METHOD, timeout_s, get)
        return response if response.status == 200 else None

    call_nodes = RollingCalls(context, ForwardedResponse, lambda response: response.body != b"[]")
    responses = await fan_out(nodes, forward, call_nodes)
    if reports_absent:
        context.report_absent(responses.silent, responses.sleeping)
    return responses


async def collect_from_all[Row](
    context: RequestContext, kind: type[Row], get: str | None = None, *, from_disk: bool = False
) -> list[Row]:
    """Request a list from every other home, or with `from_disk` from every other host, and concatenate the results.

    A forwarded request is not fanned out again.
    """
    if context.forwarded:
        return []
    targets = context.services.hosts.others() if from_disk else context.services.homes.others()
    responses = await forward_to_each(context, targets, get)
    decode = msgspec.json.Decoder(list[kind]).decode  # type: ignore[valid-type]
    return [row for response in responses.values.values() for row in decode(response.body)]


async def closed_ledgers(context: RequestContext) -> list[HomeService]:
    """Read the ledgers of the removed and sleeping hosts from etcd. The response notes those that cannot be read."""
    if context.services.recorded is None:
        return []
    ledgers = await fan_out(node_documents.archived_homes(context.services), context.services.recorded.jobs_of)
    note_unread_ledgers(context, ledgers.silent)
    return list(ledgers.values.values())


def _as_forwarded(context: RequestContext, path: str = "") -> ForwardedRequest:
    scope = context.request.scope
    caller = context.principal
    query = scope["query_string"]
    body = context.content or b""
    consent = context.request.headers.get(CONSENT_HEADER, "")
    return ForwardedRequest(
        method=scope["method"],
        path=path or scope["path"],
        query=query,
        user=caller.name,
        role=caller.role,
        body=body,
        consent=consent,
        is_host_user=context.is_host_user,
        is_task=caller.is_task,
        request_key=context.request_key,
    )


async def _try_forward(
    context: RequestContext, node: str, timeout_s: float, get: str | None
) -> ForwardedResponse | None:
    """Forward a request to a node. Return None if the node is unreachable, busy or rejects the call."""
    try:
        return await _forward(context, node, METHOD, timeout_s, get)
    except PeerError, Busy:
        return None


async def _forward(
    context: RequestContext,
    node: str,
    method: Method[ForwardedRequest, ForwardedResponse],
    timeout_s: float,
    get: str | None = None,
    path: str = "",
) -> ForwardedResponse:
    request = _as_forwarded(context, path)
    if get is not None:
        path, _, query = get.partition("?")
        request = ForwardedRequest("GET", path, query.encode(), context.principal.name, context.principal.role)
    services = context.services
    is_long_poll = method == WAITING_METHOD
    if request.method not in READS and not any(context.declares(name) and context.flag(name) for name in DRY_RUNS):
        method = replace(method, is_change=True)
    is_unreachable = services.homes.status(node).state != "alive"
    if is_unreachable and not is_long_poll:
        recorded = await serve_from_record(services, node, request)
        if recorded is not None:
            return recorded
    try:
        return await services.peers.call(node, method, request, timeout_s)
    except PeerUnreachable:
        if is_unreachable or is_long_poll:
            raise
        recorded = await serve_from_record(services, node, request)
        if recorded is None:
            raise
        return recorded


async def serve_from_record(services: Services, home: str, request: ForwardedRequest) -> ForwardedResponse | None:
    """Serve a job query from the replicated record of an unreachable home node.

    Return None if only that node can serve it.
    """
    is_job_query = request.method == "GET" and _RECORD_PATH.fullmatch(request.path)
    if services.recorded is None or not is_job_query:
        return None
    jobs = await services.recorded.jobs_of(home)
    if jobs is None:
        return None
    # The caller has established that `home` issued the ID. Gossip may have no record of that node.
    match = re.match(rf"{PREFIX}jobs/([0-9]{{1,19}})", request.path)
    number = home_number(int(match[1])) if match else None
    home_services = replace(services, node=home, number=number, jobs=jobs, recorded=None)
    routes = []
    for path in RECORD_ROUTES:
        read_only = {"GET": ROUTES[path]["GET"]}
        routes.append(Route(path, Resource(home_services, Providers(), read_only)))
    return await run_forwarded(Router(routes, redirect_slashes=False), request)
