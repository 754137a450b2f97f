"""Serve the queue leader's list of pending jobs, and forecasts for test submissions."""

from collections.abc import Iterator
from itertools import islice
from typing import Any

import msgspec
import trio
from starlette.responses import Response

from node.api.framework.forward import at_leader
from node.api.framework.parameters import YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, route
from node.api.jobs.job_list import fetch_summaries
from node.api.jobs.places import jobs_ahead
from node.api.schema import render
from node.api.schema.documents import ForecastDocument, JobSummaryDocument, QueueDocument, WaitingDocument
from node.api.schema.render import to_document
from scheduler.model.job import JobSpec
from scheduler.queries.shares_view import SharesView
from scheduler.queries.views import WaitingView

DEFAULT_COUNT = 1_000
SHOWN_MAX = 10_000
BATCH_SIZE = 500
SKIPPED_MAX = 10_000_000


@route(
    "GET /v1/queue",
    Parameter(
        name="count", values="integer", meaning="maximum number of jobs", high=SHOWN_MAX, low=0, default=DEFAULT_COUNT
    ),
    Parameter("first", "integer", "number of jobs to skip", SKIPPED_MAX),
    Parameter("asked", YES, "include each job's submitted specification"),
    responses=(ResponseType(QueueDocument),),
)
async def show(context: RequestContext) -> Any:
    """Show the queue leader's queue. Users see only their own jobs."""
    first = context.integer("first")
    count = context.integer("count")

    async def handle_locally() -> QueueDocument:
        principal = context.principal
        machine = context.services.jobs.machine
        now = trio.current_time()
        owner = None if principal.operator else principal.name
        shown = await _rows(machine.queue_view(now, owner, count, first), context.services.job_list_cache.building)
        length = machine.queue_length(now)
        node = context.services.node
        return QueueDocument(leader=node, waiting=length.known, waiting_for_capacity=length.waiting, jobs=shown)

    result = await at_leader(context, handle_locally)
    is_error = isinstance(result, Response) and result.status_code != 200
    if context.forwarded or not context.flag("asked") or is_error:
        return result
    encoded = result.body if isinstance(result, Response) else msgspec.json.encode(result)
    queue = msgspec.json.decode(encoded)
    # Only the home nodes have the jobs' specifications.
    jobs = await fetch_summaries(context, {row["job"]: row["home"] for row in queue["jobs"]})
    return {**queue, "jobs": [row | _details(jobs.get(row["job"])) for row in queue["jobs"]]}


async def _rows(jobs: Iterator[WaitingView], build_lock: trio.Lock) -> list[WaitingDocument]:
    rows: list[WaitingDocument] = []
    while True:
        async with build_lock:
            batch = [_row(job) for job in islice(jobs, BATCH_SIZE)]
        rows += batch
        if len(batch) < BATCH_SIZE:
            return rows


def _details(job: JobSummaryDocument | None) -> dict[str, Any]:
    if job is None:
        return {"asked": None}
    return {"asked": job.asked, "name": job.name, "unschedulable": job.unschedulable or "", "waits_for": job.waits_for}


@route("GET /v1/shares", responses=(ResponseType(SharesView),))
async def shares(context: RequestContext) -> Any:
    """Show fair share and the usage of limits, budgets and licences. Users see only the rows that affect them."""

    async def handle_locally() -> SharesView:
        owner = None if context.principal.operator else context.principal.name
        return context.services.jobs.machine.shares(owner)

    return await at_leader(context, handle_locally)


def _row(view: WaitingView) -> WaitingDocument:
    position = view.position + 1 if view.position >= 0 else None
    start_in_s = None if view.start_in_s is None else round(view.start_in_s, 3)
    return to_document(
        WaitingDocument, view, position=position, waiting_s=round(view.waiting_s, 3), start_in_s=start_in_s
    )


async def forecast(context: RequestContext, owner: str, spec: JobSpec) -> Response:
    """Return the forecast for an admitted `test_only` submission."""
    estimate = await context.services.jobs.forecast(owner, spec)
    document = to_document(
        ForecastDocument,
        estimate,
        summary=estimate.why.summary,
        reasons=render.reasons(estimate.why),
        unschedulable=estimate.why.unschedulable,
        ahead=await jobs_ahead(context, owner, spec) if estimate.waiting else 0,
    )
    return Response(msgspec.json.encode(document), media_type="application/json")
