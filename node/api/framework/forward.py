"""Forwards users' requests to the node that can answer them, or to all nodes at once.

A job's id names its home (`scheduler/model/job_id.py`). The request travels as the call `http`, with the caller's
principal under the seal, and runs there through the same routes. A forwarded request is never forwarded again, so there
are no loops.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

import msgspec
import trio
from starlette.responses import Response
from starlette.routing import Route, Router

from node.api.framework import node_documents
from node.api.framework.forwarded_requests import PREFIX, ForwardedRequest, ForwardedResponse, carry_out
from node.api.framework.request import RequestContext
from node.api.framework.routes import ROUTES, Answering, Resource
from node.api.framework.services import Services
from node.base.errors import Busy, HomeAway, InvalidValue, NotFound, PeerError, PeerRefused, PeerUnreachable, shorten
from node.base.notation.task_ranges import format_ranges, parse_ranges
from node.base.security.tokens import Principal
from node.peers.rpc import of_all
from scheduler.model.errors import ForeignJob, UnknownJob
from scheduler.model.formatting import did_you_mean
from scheduler.model.job import JobSpec
from scheduler.model.job_id import home_number
from scheduler.model.ranges import Ranges
from scheduler.views import JobView

METHOD = "http"
WAITING_METHOD = "http.wait"  # for long polls, so that they can't use up the bound on other calls
FORWARD_TIMEOUT_S = 10.0
FAN_OUT_TIMEOUT_S = 2.0
GONE = ("failed", "left")
"""States of members that are still asked, in case gossip is late, but with a short timeout."""
KEEPER_PATIENCE_S = 45.0
KEEPER_RETRY_S = 0.5
"""Longer than it takes to replace a lost keeper (the default of scheduler.lost_grace_s)."""
JOB_ID_MAX = 2**63 - 1


Row = TypeVar("Row")

_decode_response = msgspec.msgpack.Decoder(ForwardedResponse).decode
_encode = msgspec.msgpack.Encoder().encode


RECORDED = ("/v1/jobs", "/v1/jobs/{id}", "/v1/jobs/{id}/explain", "/v1/jobs/{id}/script")
"""Questions about a home that others can answer from its record."""


def job_id(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 19 and 0 < int(text) <= JOB_ID_MAX):
        raise InvalidValue("id", text, "Use a job ID, which is a whole number such as 12001.")
    return int(text)


def chosen_tasks(context: RequestContext) -> Ranges:
    """Return the tasks that a request is about, () for a whole job: `/v1/jobs/ID.0-24`, or `?tasks=0-24,30`.

    The id of an array's element of this home means that element.
    """
    word, _, listed = context.path("id").partition(".")
    text = listed or context.text("tasks")
    if listed and not context.forwarded and context.text("tasks") != listed:  # Forwarding copies them into the path.
        context.refuse("tasks", because="the job's id already selects tasks")
    element = context.services.jobs.machine.element(job_id(word))
    if element is None:
        return parse_ranges(text, "tasks") if text else ()
    if text:
        raise UnknownJob(
            f"Job {word}.{text} not found."
        )  # its owner was not checked yet, so the error may not tell more
    return ((element[1], element[1]),)


def chosen_task(context: RequestContext) -> int:
    """Return the index of the one task that a request is about: `?task=3`, or what an element's id says."""
    element = context.services.jobs.machine.element(job_id(context.path("id")))
    if element is not None and context.integer("task") not in (0, element[1]):  # Clients send 0 by default.
        context.refuse("task", because=f"the job's id already selects task {element[1]}")
    return context.integer("task") if element is None else element[1]


def home_of(services: Services, wanted: int) -> str | None:
    """Return the home of a job by its id; None if no known node can be it."""
    home = services.peers.home_of(wanted)
    return services.node if home is None and home_number(wanted) == services.number() else home


def home_named(services: Services, id_: int) -> str:
    """Return the home that gave out a job's id, even if it has long been away; "" if none ever did."""
    return home_of(services, id_) or services.jobs.machine.home_of(home_number(id_))


def known_home(services: Services, wanted: int) -> str:
    """Return the home of a job by its id. Raises HomeAway if it is only away, UnknownJob if there is none."""
    home = home_of(services, wanted)
    if home is None:
        if absent := home_named(services, wanted):
            raise HomeAway(absent, wanted, "it has not been seen recently")
        raise UnknownJob(f"Job {wanted} not found: no node in this cluster has issued this ID.")
    return home


async def at_home(context: RequestContext, answer: Answering, wait_s: float = 0.0) -> Any:
    """Answer a request about the job in the path: here if this is its home, else by asking the home.

    The context gets the job and the tasks that are meant; UnknownJob unless it is the caller's to see. `wait_s`: how
    long the home may take besides, where the request does not say it. Tasks travel in the path, so that a home of an
    earlier release refuses the request instead of applying it to all tasks.
    """
    services, text, path = context.services, context.path("id"), str(context.request.scope["path"])
    wait_s = context.wait_s() if context.declares("wait_s") else wait_s
    has_tasks = context.declares("tasks")
    wanted = job_id(text.partition(".")[0] if has_tasks else text)
    context.tasks = chosen_tasks(context) if has_tasks else ()
    if context.tasks:
        path = f"{PREFIX}jobs/{wanted}.{format_ranges(context.tasks)}{path.removeprefix(f'{PREFIX}jobs/{text}')}"
    home = home_of(services, wanted)
    if home == services.node:
        context.job = visible(services, context.principal, (services.jobs.machine.element(wanted) or (wanted,))[0])
        return await answer()
    if context.forwarded:
        raise ForeignJob(f"Node {services.node} is not the home node of job {wanted}.")
    home = known_home(services, wanted)
    patience_s = FAN_OUT_TIMEOUT_S if services.member_state(home) in GONE else FORWARD_TIMEOUT_S
    try:
        if not wait_s:
            return _response(await _ask(context, home, METHOD, patience_s, path=path))
        with services.long_polls.by(context.principal.name):
            return _response(await _ask(context, home, WAITING_METHOD, patience_s + wait_s, path=path))
    except PeerUnreachable as error:
        raise HomeAway(home, wanted, error.why) from None


def visible(services: Services, caller: Principal, wanted: int) -> JobView:
    """Return a job of this home, without its tasks; UnknownJob unless it is there and the caller's to see."""
    with suppress(UnknownJob):
        job = services.jobs.machine.job(wanted, 0, 0)
        if job.owner == caller.name or caller.operator:
            return job
    # One text for both: a foreign job must look like none.
    raise UnknownJob(f"Job {wanted} not found.")


async def is_there(context: RequestContext, home: str, wanted: int) -> bool:
    """Whether a job of another home exists and the caller may see it; true, too, if that home is silent."""
    answer = await _try(context, home, FAN_OUT_TIMEOUT_S, f"{PREFIX}jobs/{wanted}?count=0")
    return answer is None or answer.status != 404


async def get_from(context: RequestContext, node: str, path: str) -> bytes | None:
    """Ask one node for something; None if it gives no good answer in time."""
    answer = await _try(context, node, FAN_OUT_TIMEOUT_S, path)
    return answer.body if answer is not None and answer.status == 200 else None


async def at_node(context: RequestContext, answer: Answering, name: str | None = None) -> Any:
    """Answer a request about a node (None: the one in the path): here if it is this one, else by asking it."""
    name = context.path("name") if name is None else name
    if name == context.services.node:
        return await answer()
    if (
        not context.forwarded
        and context.services.peers.address_of(name) is None
        and context.services.jobs.machine.node_status(name)
    ):
        raise PeerUnreachable(name, "it was a member earlier but has not been seen recently")
    if context.forwarded or context.services.peers.address_of(name) is None:
        close = did_you_mean(name, (str(member["name"]) for member in context.services.members()))
        raise NotFound(f"Node {shorten(name)} not found{close or '.'}")
    return _response(await _ask(context, name, METHOD, FORWARD_TIMEOUT_S))


async def at_leader(context: RequestContext, answer: Answering) -> Any:
    """Answer a request about the queue: here if this node leads, else by asking the leader."""
    leader = context.services.jobs.machine.leader
    if context.forwarded or leader == context.services.node:
        return await answer()
    return _response(await _ask(context, leader, METHOD, FORWARD_TIMEOUT_S))


async def at_keeper(
    context: RequestContext,
    key: str,
    answer: Answering,
    wait_s: float = 0.0,
    *,
    alone: bool = False,
    specs: tuple[JobSpec, ...] = (),
) -> Any:
    """Answer a request about a service: here if this node keeps it, else by asking its keeper.

    If the keeper does not answer, there will soon be another one. `alone`: this node knows enough then to answer by
    itself, and soon does. `specs`: what it is to run, which a new keeper has to know. The key's name travels in the
    path, which may have had a shorter one.
    """
    services = context.services.services
    before = f"{PREFIX}services/"
    rest = str(context.request.scope["path"]).removeprefix(before + context.path("name"))
    path = before + key.rpartition("/")[2] + rest
    deadline_s = trio.current_time() + KEEPER_PATIENCE_S
    patience_s = FAN_OUT_TIMEOUT_S if alone and not wait_s else FORWARD_TIMEOUT_S + wait_s
    while True:
        keeper = services.machine.service_keeper(key, specs)
        if context.forwarded or keeper == context.services.node:
            return await answer()
        method = WAITING_METHOD if wait_s else METHOD
        trouble = PeerUnreachable(
            keeper, "it is this service's controller, and is unreachable or runs a release without services"
        )
        if services.machine.keeps_services(keeper):
            try:
                return _response(await _ask(context, keeper, method, patience_s, path=path))
            except PeerUnreachable as error:
                trouble = error
        if alone:
            return await answer()
        if trio.current_time() > deadline_s:
            raise trouble
        await trio.sleep(KEEPER_RETRY_S)


def _response(answer: ForwardedResponse) -> Response:
    response = Response(answer.body, status_code=answer.status)
    response.raw_headers[:] = [*answer.headers, (b"content-length", str(len(answer.body)).encode())]
    return response


async def to_all(
    context: RequestContext,
    nodes: Sequence[str],
    get: str | None = None,
    timeout_s: float = FAN_OUT_TIMEOUT_S,
) -> tuple[dict[str, ForwardedResponse], list[str]]:
    """Ask several nodes at once; return the successful answers by node, and the nodes that gave none in time.

    `get`: the path to ask for, instead of forwarding the request itself.
    """
    asked = await of_all(nodes, lambda node: _try(context, node, timeout_s, get))
    answers = {node: answer for node, answer in asked.items() if answer is not None and answer.status == 200}
    return answers, sorted(set(nodes) - set(answers))


async def from_all(context: RequestContext, kind: type[Row], get: str | None = None) -> list[Row]:
    """Return what all other nodes answer, each with a list; those that give none are named beside the answer.

    A node that was asked by another one asks nobody.
    """
    if context.forwarded:
        return []
    others, away = node_documents.others(context.services)
    answers, missing = await to_all(context, others, get=get)
    context.missing += [*missing, *away]
    decode = msgspec.json.Decoder(list[kind]).decode  # type: ignore[valid-type]
    return [row for answer in answers.values() for row in decode(answer.body)]


async def from_records(context: RequestContext, homes: Sequence[str]) -> dict[str, ForwardedResponse]:
    """Return what these homes, which are away, would answer to a question about jobs, as far as others can tell."""
    request = _as_forwarded(context)
    answers = {home: await answer_for(context.services, home, request) for home in homes}
    return {home: answer for home, answer in answers.items() if answer is not None}


def _as_forwarded(context: RequestContext, path: str = "") -> ForwardedRequest:
    scope, caller = context.request.scope, context.principal
    query, body = scope["query_string"], context.content or b""
    return ForwardedRequest(scope["method"], path or scope["path"], query, caller.name, caller.role, body)


async def _try(context: RequestContext, node: str, timeout_s: float, get: str | None) -> ForwardedResponse | None:
    """Ask a node; None if it does not answer in time."""
    try:
        return await _ask(context, node, METHOD, timeout_s, get)
    except (PeerError, Busy):
        return None


async def _ask(
    context: RequestContext, node: str, method: str, timeout_s: float, get: str | None = None, path: str = ""
) -> ForwardedResponse:
    request = _as_forwarded(context, path)
    if get is not None:
        path, _, query = get.partition("?")
        request = ForwardedRequest("GET", path, query.encode(), context.principal.name, context.principal.role)
    services, waits = context.services, method == WAITING_METHOD
    is_away = services.member_state(node) != "alive"
    if is_away and not waits and (recorded := await answer_for(services, node, request)) is not None:
        return recorded
    try:
        answer = await services.peers.call(node, method, _encode(request), timeout_s)
        return _decode_response(answer)
    except PeerUnreachable:
        if is_away or waits or (recorded := await answer_for(services, node, request)) is None:
            raise
        return recorded
    except msgspec.DecodeError:
        raise PeerRefused(node, "its response to a forwarded request cannot be decoded") from None


async def answer_for(services: Services, home: str, request: ForwardedRequest) -> ForwardedResponse | None:
    """Return what a home that is away would answer, from its record; None where only the home can tell."""
    is_question = request.method == "GET" and request.path.startswith("/v1/jobs")
    jobs = await services.recorded.jobs_of(home) if services.recorded is not None and is_question else None
    if jobs is None:
        return None
    its = replace(services, node=home, number=lambda: None, jobs=jobs, recorded=None)
    routes = [Route(path, Resource(its, ROUTES[path])) for path in RECORDED]
    return await carry_out(Router(routes, redirect_slashes=False), request)
