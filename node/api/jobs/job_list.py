"""The paginated job list, which merges the lists of all home nodes and the archive.

Polling clients can request only the jobs that changed, or only the newest jobs. The X-Next-After header holds the
cursor for the next page.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from urllib.parse import urlencode

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from node.api.framework.forward import forward_to_each, issuing_home
from node.api.framework.forwarded_requests import PREFIX
from node.api.framework.http_caching import json_array
from node.api.framework.parameters import CACHE, OWNER, YES, Parameter
from node.api.framework.redaction import redact_for_caller
from node.api.framework.request import RequestContext
from node.api.framework.routes import HISTORY, ROUTES, ResponseType, route
from node.api.jobs import listed_steps
from node.api.jobs.history import UNPAGED_JOBS, archived_rows
from node.api.jobs.home_fan_out import jobs_from_executors, listed_facets
from node.api.jobs.home_lists import PAGE_BYTES, HomeLists, Pages
from node.api.jobs.list_rows import (
    collect,
    decode_summaries,
    join_rows,
    local_rows,
    read_fields,
    row_of,
    select_fields,
    split_pages,
)
from node.api.schema import render
from node.api.schema.documents import JobSummaryDocument
from node.base.errors import HomeUnreachable, InvalidValue, PeerUnreachable
from scheduler.model.job import State
from scheduler.model.spec.queueing import UNIX_MAX_S
from scheduler.queries.job_list import JobFilter, ShownTasks
from scheduler.queries.job_rows import Row

NEXT_HEADER = "x-next-after"
PUBLIC_QUEUE = "X-Fofoca-Public-Queue"
"""Present if GET /v1/holders has further jobs for the caller. It saves `squeue` a request on other clusters."""
LIMIT_MAX = 100_000
IDS_MAX = 1_000
NAME = Parameter("name", "string", "only jobs with this name")
IDS = Parameter("ids", "string", "only these job IDs, such as `1001,2004`")
PERIOD = (
    Parameter("since", "timestamp", "only jobs submitted at or after this time", UNIX_MAX_S),
    Parameter("until", "timestamp", "only jobs submitted at or before this time", UNIX_MAX_S),
    Parameter(
        "active_since", "timestamp", "only jobs that are unfinished or finished at or after this time", UNIX_MAX_S
    ),
)


class _Times(msgspec.Struct, frozen=True, gc=False):
    submitted_unix_s: float
    ended_unix_s: float = 0.0


_decode_times = msgspec.json.Decoder(list[_Times]).decode


@route(
    "GET /v1/jobs",
    OWNER,
    NAME,
    Parameter("service", "string", "only instances of services with this name"),
    IDS,
    Parameter("reruns", YES, "with `ids`, also list the reruns whose `asked.original_job` is one of them"),
    Parameter("state", "string", "only jobs in these states, such as `pending,running`"),
    *PERIOD,
    Parameter("order", ("oldest", "newest"), "sort order"),
    Parameter("limit", "integer", "maximum number of jobs, or 0 for all", LIMIT_MAX),
    Parameter(
        "archived",
        "integer",
        "without `limit`, the maximum number of archived jobs, which are the newest ones",
        LIMIT_MAX,
        default=UNPAGED_JOBS,
    ),
    Parameter("after", "string", "the cursor from the previous page's `X-Next-After` header"),
    Parameter(
        "tasks",
        ("none", "live", "all"),
        "tasks to include in `listed`: unfinished tasks, or all that have had an attempt (up to 10,000)",
    ),
    Parameter(
        "whole",
        YES,
        "wait for slow home nodes, and include the jobs of failed ones from a cached response or from the executing "
        "nodes. "
        "Fail if the list may lack one of `ids`, or the jobs of a home node that should be reachable",
    ),
    Parameter(
        "held",
        "string",
        "instead list the jobs of these home nodes that have tasks on this node, from this node's data",
    ),
    Parameter(
        "fields",
        "string",
        "omit all fields except these, `id`, `aliases`, `submitted_unix_s` and `ended_unix_s`, "
        "such as `state,asked.partition`",
    ),
    Parameter("steps", YES, "add the `steps` of the listed tasks of scripts, where they are readily available"),
    Parameter("page_bytes", "integer", "only between nodes: end the list once it has this size", PAGE_BYTES),
    CACHE,
    responses=(ResponseType(list[JobSummaryDocument]),),
    headers=(*HISTORY, "X-Next-After", PUBLIC_QUEUE),
)
async def list_jobs(context: RequestContext) -> Response:
    """List the jobs of all home nodes that respond in time. The X-Fofoca-Missing header lists the other nodes."""
    owner = context.owner_filter()
    job_filter = _filter(context, owner or None)
    if context.flag("whole") and context.text("cache") != "off":
        context.refuse("cache", because="a list with `whole` must be current")
    fields = read_fields(context)
    if context.flag("steps"):
        _check_steps(job_filter, fields)
    if context.services.policy.public_queue and not context.principal.operator:
        context.headers[PUBLIC_QUEUE.lower()] = "1"
    if owner is None:
        return await _response(context, [])
    if homes := context.text("held"):
        held = context.services.jobs.machine.held_jobs(homes.split(","), job_filter)
        rows = [row_of(redact_for_caller(context, render.summary(job))) for job in held]
        return await _response(context, select_fields(rows, fields))
    if context.forwarded:
        return await _response(context, await local_rows(context, job_filter, context.integer("page_bytes")))
    context.refuse("page_bytes", because="clients select pages with `limit`")
    if context.flag("whole") and (job_filter.limit is not None or job_filter.after is not None):
        raise InvalidValue("whole", "1", "Do not combine `whole` with `limit` or `after`.")
    rows = await _all_rows(context, job_filter)
    if job_filter.limit is not None and len(rows) >= job_filter.limit:
        del rows[job_filter.limit :]
        submitted_unix_s, job_id, _ = rows[-1]
        context.headers[NEXT_HEADER] = f"{submitted_unix_s!r}:{job_id}"
    if context.flag("steps"):
        await listed_steps.add_steps(context, rows)
    return await _response(context, rows)


def _check_steps(job_filter: JobFilter, fields: frozenset[str]) -> None:
    if job_filter.tasks is ShownTasks.NONE:
        raise InvalidValue("steps", "1", "Select the tasks with `tasks=live` or `tasks=all`.")
    missing_fields = listed_steps.NEEDED_FIELDS - fields
    if fields and missing_fields:
        raise InvalidValue("steps", "1", f"Add {', '.join(sorted(missing_fields))} to `fields`.")


async def _all_rows(context: RequestContext, job_filter: JobFilter) -> list[Row]:
    """Return the sorted rows of all home nodes and of the archive."""
    build_lock = context.services.job_list_cache.building
    rows = await local_rows(context, job_filter)
    lists, unresponsive = await HomeLists(context, job_filter).fetch()
    if context.flag("whole"):
        rows += await _fallback_rows(context, job_filter, lists, unresponsive)
    rows += await collect(split_pages(chain.from_iterable(lists.values())), build_lock)
    async with build_lock:
        rows.sort(reverse=job_filter.newest_first)
    if archived := await archived_rows(context, job_filter, rows, context.integer("archived")):
        async with build_lock:
            rows += archived
            rows.sort(reverse=job_filter.newest_first)
    return rows


def list_request(context: RequestContext, **query: str) -> RequestContext:
    """Return the caller's request for GET /v1/jobs with this query. It reports gaps in the headers of `context`."""
    path = f"{PREFIX}jobs"
    scope = {**context.request.scope, "method": "GET", "path": path, "query_string": urlencode(query).encode()}
    return replace(context, request=Request(scope), parameters=ROUTES[path]["GET"].parameters)


async def rows_by_id(context: RequestContext, ids: Sequence[int]) -> dict[int, bytes]:
    """Return the encoded rows of up to `IDS_MAX` jobs, except those that the caller may not see."""
    rows = await listed_rows(list_request(context, ids=",".join(map(str, ids))))
    return {job_id: encoded for _, job_id, encoded in rows}


async def listed_rows(request: RequestContext) -> list[Row]:
    """Return the rows for a `list_request` of the caller's own jobs, or for any of an operator."""
    return await _all_rows(request, _filter(request, request.owner_filter() or None))


async def _response(context: RequestContext, rows: Sequence[Row]) -> Response:
    async with context.services.job_list_cache.building:
        return json_array([encoded for _, _, encoded in rows])


async def _fallback_rows(
    context: RequestContext, job_filter: JobFilter, lists: Mapping[str, Pages], unresponsive: Sequence[str]
) -> list[Row]:
    """Cache `lists`, and return the best available rows of the unresponsive home nodes.

    A home node's cached response is used if there is one, although it lacks jobs submitted since. Otherwise the jobs
    are reconstructed from the nodes that run their tasks.

    Raises HomeUnreachable if a requested job may exist but is missing. Raises PeerUnreachable if a home node has not
    failed, because it may still be accepting jobs.
    """
    user = "" if context.principal.operator else context.principal.name
    fields = read_fields(context)
    query = msgspec.structs.replace(job_filter, since_unix_s=0.0, active_since_unix_s=0.0)
    cache = context.services.job_list_cache
    for name, pages in lists.items():
        cache.store(name, (query, fields), msgspec.msgpack.encode(pages), user)
    rows: list[Row] = []
    uncached_homes = []
    for name in unresponsive:
        if not job_filter.ids and context.services.homes.status(name).is_reachable:
            raise PeerUnreachable(name, "it did not list its jobs in time")
        # An empty set of fields selects all of them, so such a list serves any selection.
        cached = cache.lookup(name, (query, fields), user) or cache.lookup(name, (query, frozenset()), user)
        if cached:
            batches = split_pages(msgspec.msgpack.decode(cached, type=Pages))
            selected = (select_fields(_within_period(batch, job_filter), fields) for batch in batches)
            rows += await collect(selected, cache.building)
        else:
            uncached_homes.append(name)
    if uncached_homes:
        reconstructed_jobs = await jobs_from_executors(context, uncached_homes, job_filter)
        await _check_complete(context, job_filter, uncached_homes, reconstructed_jobs)
        matching_ids = {job.id for job in job_filter.select_common(map(listed_facets, reconstructed_jobs))}
        rows += select_fields([row_of(job) for job in reconstructed_jobs if job.id in matching_ids], fields)
    return rows


def _within_period(rows: list[Row], job_filter: JobFilter) -> list[Row]:
    """Apply the filter's lower bounds on time, which are not part of a cached page's key."""
    jobs = zip(rows, _decode_times(join_rows(rows)), strict=True)
    recent = ((row, job) for row, job in jobs if job.submitted_unix_s >= job_filter.since_unix_s)
    return [row for row, job in recent if not 0.0 < job.ended_unix_s < job_filter.active_since_unix_s]


async def _check_complete(
    context: RequestContext, job_filter: JobFilter, unknown: Sequence[str], seen: Sequence[JobSummaryDocument]
) -> None:
    """Raise HomeUnreachable if `seen` lacks a requested job of the `unknown` home nodes."""
    seen_ids = {job.id for job in seen} | {task.job_id for job in seen for task in job.listed}
    for id_ in sorted(job_filter.ids - seen_ids):
        home = issuing_home(context.services, id_)
        if home not in unknown:
            continue
        archive = context.services.jobs.archive
        if archive is None or await archive.get(id_) is None:
            raise HomeUnreachable(home, id_, "it is not responding")


async def fetch_summaries(context: RequestContext, homes: Mapping[int, str]) -> dict[int, JobSummaryDocument]:
    """Return the summaries of the jobs in `homes`, which maps job IDs to home nodes.

    Jobs whose home node does not respond are omitted. The caller must be allowed to see all of the jobs.
    """
    services = context.services
    all_ids = list(homes)
    skipped = {services.node}
    summaries: list[JobSummaryDocument] = []
    for first in range(0, len(all_ids), IDS_MAX):
        ids = all_ids[first : first + IDS_MAX]
        rows = await local_rows(context, JobFilter(ids=frozenset(ids)))
        summaries += decode_summaries(join_rows(rows))
        others = sorted({homes[job_id] for job_id in ids} - skipped)
        responses = await forward_to_each(context, others, get=f"{PREFIX}jobs?ids={','.join(map(str, ids))}")
        skipped.update(responses.silent)
        for reply in responses.values.values():
            summaries += decode_summaries(reply.body)
    return {job.id: job for job in summaries}


def _filter(context: RequestContext, owner: str | None) -> JobFilter:
    return JobFilter(
        owner=owner,
        states=frozenset(read_states(context.text("state"))),
        name=context.text("name") or None,
        service=context.text("service") or None,
        ids=frozenset(read_ids(context.text("ids"))),
        reruns=context.flag("reruns"),
        since_unix_s=context.seconds("since") or 0.0,
        until_unix_s=context.seconds("until") or 0.0,
        active_since_unix_s=context.seconds("active_since") or 0.0,
        after=_after(context.text("after")),
        newest_first=context.text("order") == "newest",
        limit=context.integer("limit") or None,
        tasks=ShownTasks(context.text("tasks")),
    )


def read_states(text: str) -> Sequence[State]:
    """Parse a list of states such as `pending,running`."""
    return [State(name) for name in read_names("state", text, tuple(State))]


def read_names(parameter: str, text: str, valid: Collection[str]) -> tuple[str, ...]:
    """Return the distinct names in a comma-separated parameter. Raises InvalidValue."""
    names = tuple(dict.fromkeys(filter(None, text.split(","))))
    for name in names:
        if name not in valid:
            raise InvalidValue(parameter, name[:80], f"Use a comma-separated list of these values: {', '.join(valid)}.")
    return names


def read_ids(text: str) -> Sequence[int]:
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
