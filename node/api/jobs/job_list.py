"""The list of jobs, a page at a time: every home is asked for its own, and the pages are merged.

Clients that poll ask only for what changed, or for the newest jobs. The header X-Next-After says where the next page
begins.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING
from urllib.parse import urlencode

import msgspec
import trio
from starlette.responses import Response

from node.api.framework import node_documents
from node.api.framework.forward import from_records, home_named, to_all
from node.api.framework.forwarded_requests import PREFIX
from node.api.framework.node_documents import REACHABLE_STATES
from node.api.framework.parameters import OWNER, YES, Parameter
from node.api.framework.redaction import for_caller
from node.api.framework.request import RequestContext
from node.api.framework.routes import PAGED, Answer, route
from node.api.schema import render
from node.api.schema.documents import AskedDocument, JobSummaryDocument
from node.base.errors import HomeAway, InvalidValue, PeerUnreachable
from scheduler.job_list import JobFilter, ShownTasks
from scheduler.model.job import State
from scheduler.model.spec.queueing import UNIX_MAX_S

if TYPE_CHECKING:
    from scheduler import Scheduler

NEXT_HEADER = "x-next-after"
UNFINISHED_STATES = ("pending", "running")
LIMIT_MAX = 100_000
IDS_MAX = 1_000
WRITTEN_AT_ONCE = 2_000

_decode_summaries = msgspec.json.Decoder(list[JobSummaryDocument]).decode


@route(
    "GET /v1/jobs",
    OWNER,
    Parameter("name", "string", "only jobs with this name"),
    Parameter("service", "string", "only instances of services with this name"),
    Parameter("ids", "string", "only these job IDs, such as `1001,2004`"),
    Parameter("state", "string", "only jobs in these states, such as `pending,running`"),
    Parameter("since", "moment", "only jobs submitted at or after this time", UNIX_MAX_S),
    Parameter("active_since", "moment", "only jobs that are unfinished or finished at or after this time", UNIX_MAX_S),
    Parameter("order", ("oldest", "newest"), "sort order"),
    Parameter("limit", "integer", "maximum number of jobs, or 0 for all", LIMIT_MAX),
    Parameter("after", "string", "the cursor from the previous page's `X-Next-After` header"),
    Parameter(
        "tasks",
        ("none", "live", "all"),
        "tasks to include in `listed`: unfinished tasks, or all that have had an attempt (up to 10,000)",
    ),
    Parameter(
        "whole",
        YES,
        "include the jobs of unreachable home nodes, from a cached response or from the executing nodes. "
        "Fail if the list may lack one of `ids`, or the jobs of a home node that should be reachable",
    ),
    Parameter(
        "held",
        "string",
        "instead list the jobs of these home nodes that have tasks on this node, from this node's data",
    ),
    answers=(Answer(list[JobSummaryDocument]),),
    headers=PAGED,
)
async def list_jobs(context: RequestContext) -> Response:
    """List the jobs of all homes that answer in time. The others are named in a header."""
    owner = context.owner_listed()
    wanted = _filter(context, owner or None)
    if owner is None:
        return await _response([])
    services = context.services
    own_view = partial(for_caller, context)
    if homes := context.text("held"):
        held = services.jobs.machine.held_jobs(homes.split(","), wanted)
        return await _response([own_view(render.summary(job)) for job in held])
    own = await own_jobs(services.jobs.machine, wanted, own_view)
    if context.forwarded:
        return await _response(own)
    states = node_documents.states(services)
    asked = {home_named(services, each) for each in wanted.ids} - {""} if wanted.ids else set(states)
    others = {name: states.get(name, "") for name in asked if name != services.node}
    answers, missing = await to_all(context, [name for name, state in others.items() if state in REACHABLE_STATES])
    away = [name for name, state in others.items() if state not in REACHABLE_STATES]
    answers |= await from_records(context, away)
    lists, away = (
        {name: answer.body for name, answer in answers.items()},
        [each for each in away if each not in answers],
    )
    silent = [*missing, *away]
    if context.text("whole") == "1":
        known, silent = await _known_elsewhere(context, wanted, lists, missing, away)
        lists |= known
    for body in lists.values():
        own += (job for job in _decode_summaries(body) if _is_wanted(job, wanted))
    jobs = sorted(own, key=_place, reverse=wanted.newest_first)
    response = await _response(jobs[: wanted.limit])
    if wanted.limit is not None and len(jobs) >= wanted.limit:
        context.headers[NEXT_HEADER] = "{!r}:{}".format(*_place(jobs[wanted.limit - 1]))
    context.missing += silent
    return response


async def own_jobs(
    machine: Scheduler,
    wanted: JobFilter,
    seen: Callable[[JobSummaryDocument], JobSummaryDocument] = lambda document: document,
) -> list[JobSummaryDocument]:
    """Return the jobs of this home, each as `seen` returns it. Other tasks of the agent get their turn in between."""
    summaries: list[JobSummaryDocument] = []
    for part in machine.jobs_by_parts(wanted):
        summaries += (seen(render.summary(job)) for job in part)
        await trio.lowlevel.checkpoint()
    return summaries


async def _response(jobs: Sequence[JobSummaryDocument]) -> Response:
    """Write a list of any length, in parts so that the agent's other tasks get their turn."""
    parts: list[bytes] = []
    for first in range(0, len(jobs), WRITTEN_AT_ONCE):
        parts.append(msgspec.json.encode(jobs[first : first + WRITTEN_AT_ONCE])[1:-1])
        await trio.lowlevel.checkpoint()
    return Response(b"[" + b",".join(parts) + b"]", media_type="application/json")


async def _known_elsewhere(
    context: RequestContext,
    wanted: JobFilter,
    lists: Mapping[str, bytes],
    missing: Sequence[str],
    away: Sequence[str],
) -> tuple[dict[str, bytes], list[str]]:
    """Return what is known of the jobs of homes that don't answer, and these homes where they may have more jobs.

    A home's last answer counts, to which others may have been added since; without one, what the nodes that run its
    tasks say. Raises HomeAway for a job that was
    asked for and may exist, PeerUnreachable when a home that should be there is silent.
    """
    if wanted.limit is not None or wanted.after is not None:
        raise InvalidValue("whole", "1", "Do not combine `whole` with `limit` or `after`.")
    asker = "" if context.principal.operator else context.principal.name
    question = msgspec.structs.replace(wanted, since_unix_s=0.0, active_since_unix_s=0.0)
    known = context.services.last_lists
    for name, body in lists.items():
        known.keep(name, question, body, asker)
    told = {name: known.recall(name, question, asker) for name in (*missing, *away)}
    bodies = {name: body for name, body in told.items() if body is not None}
    if unknown := [name for name, body in told.items() if body is None]:
        seen = await held_elsewhere(context, unknown, wanted)
        _check_known(context, wanted, unknown, missing, seen)
        bodies[""] = msgspec.json.encode(seen)
    return bodies, [] if wanted.ids else list(told)


def _check_known(
    context: RequestContext,
    wanted: JobFilter,
    unknown: Sequence[str],
    missing: Sequence[str],
    seen: Sequence[JobSummaryDocument],
) -> None:
    """Raise unless `seen` has every job that these homes may have."""
    if not wanted.ids:
        if silent := [name for name in unknown if name in missing]:
            raise PeerUnreachable(silent[0], "it did not list its jobs in time")
        return
    told = {job.id for job in seen} | {task.job_id for job in seen for task in job.listed}
    for id_ in sorted(wanted.ids - told):
        if (home := home_named(context.services, id_)) in unknown:
            raise HomeAway(home, id_, "it is not responding")


async def held_elsewhere(
    context: RequestContext, homes: Sequence[str], wanted: JobFilter
) -> Sequence[JobSummaryDocument]:
    """Return the jobs of homes that don't answer, each once, as told by the nodes that run their tasks."""
    services = context.services
    others, _ = node_documents.others(services)
    query = {"held": ",".join(homes), "tasks": ShownTasks.ALL.value, "ids": ",".join(map(str, wanted.ids))}
    query |= {"owner": wanted.owner or "", "name": wanted.name or "", "service": wanted.service or ""}
    answers, _ = await to_all(context, others, get=f"{PREFIX}jobs?{urlencode({k: v for k, v in query.items() if v})}")
    here = services.jobs.machine.held_jobs(
        homes, msgspec.structs.replace(wanted, states=frozenset(), tasks=ShownTasks.ALL)
    )
    jobs: dict[int, JobSummaryDocument] = {}
    own = (for_caller(context, render.summary(job)) for job in here)
    for job in chain(own, *(_decode_summaries(each.body) for each in answers.values())):
        if job.home in homes:  # nodes of earlier releases send their own jobs
            jobs[job.id] = _joined(jobs[job.id], job) if job.id in jobs else job
    return list(jobs.values())


def _joined(one: JobSummaryDocument, other: JobSummaryDocument) -> JobSummaryDocument:
    """Join what two nodes say about the same job."""
    listed = tuple(sorted((*one.listed, *other.listed), key=lambda task: (task.index, task.attempt)))
    starts = [each.started_unix_s for each in (one, other) if each.started_unix_s]
    return msgspec.structs.replace(
        one,
        state="running" if "running" in (one.state, other.state) else one.state,
        tasks=dict(Counter(one.tasks) + Counter(other.tasks)),
        frozen=one.frozen + other.frozen,
        started_unix_s=min(starts, default=0.0),
        submitted_unix_s=min(starts, default=0.0),
        listed=listed,
    )


async def asked_of(context: RequestContext, homes: Mapping[int, str]) -> dict[int, AskedDocument]:
    """Return what the first of these jobs were submitted with; `homes` maps each job to its home.

    Jobs whose home does not answer are left out. The caller must be allowed to see all of them.
    """
    ids, services = list(homes)[:IDS_MAX], context.services
    summaries = (
        [render.summary(job) for job in services.jobs.machine.jobs(JobFilter(ids=frozenset(ids)))] if ids else []
    )
    others = sorted({homes[job_id] for job_id in ids} - {services.node})
    answers, _ = await to_all(context, others, get=f"{PREFIX}jobs?ids={','.join(map(str, ids))}")
    for answer in answers.values():
        summaries += _decode_summaries(answer.body)
    return {job.id: job.asked for job in summaries}


def _place(job: JobSummaryDocument) -> tuple[float, int]:
    return job.submitted_unix_s, job.id


def _is_wanted(job: JobSummaryDocument, wanted: JobFilter) -> bool:
    """Whether a job of another home matches the filter: nodes of the first release send all their jobs."""
    if wanted.after is not None and not (
        _place(job) < wanted.after if wanted.newest_first else _place(job) > wanted.after
    ):
        return False
    return (
        wanted.name in (None, job.name)
        and (not wanted.states or job.state in wanted.states)
        and (not wanted.ids or job.id in wanted.ids or job.asked.elements_have_ids)  # its home knows whose they are
        and job.submitted_unix_s >= wanted.since_unix_s
        and (job.state in UNFINISHED_STATES or not 0.0 < job.ended_unix_s < wanted.active_since_unix_s)
    )


def _filter(context: RequestContext, owner: str | None) -> JobFilter:
    limit = context.integer("limit")
    return JobFilter(
        owner=owner,
        states=frozenset(read_states(context.text("state"))),
        name=context.text("name") or None,
        service=context.text("service") or None,
        ids=frozenset(_ids(context.text("ids"))),
        since_unix_s=context.seconds("since") or 0.0,
        active_since_unix_s=context.seconds("active_since") or 0.0,
        after=_after(context.text("after")),
        newest_first=context.text("order") == "newest",
        limit=limit or None,
        tasks=ShownTasks(context.text("tasks")),
    )


def read_states(text: str) -> Sequence[State]:
    """Return the states of a parameter such as `pending,running`."""
    names = [name for name in text.split(",") if name]
    for name in names:
        if name not in tuple(State):
            raise InvalidValue("state", name, f"Use a comma-separated list of these states: {', '.join(State)}.")
    return [State(name) for name in names]


def _ids(text: str) -> Sequence[int]:
    words = [word for word in text.split(",") if word]
    if len(words) > IDS_MAX or not all(word.isascii() and word.isdigit() and len(word) < 20 for word in words):
        raise InvalidValue("ids", text[:80], f"Use a comma-separated list of at most {IDS_MAX:,} job IDs.")
    return [int(word) for word in words]


def _after(text: str) -> tuple[float, int] | None:
    if not text:
        return None
    submitted, _, job = text.partition(":")
    try:
        return float(submitted), int(job)
    except ValueError:
        raise InvalidValue("after", text[:80], f"Use the value of the previous page's {NEXT_HEADER} header.") from None
