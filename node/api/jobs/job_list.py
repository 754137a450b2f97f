"""The paginated job list, which merges the lists of all home nodes and the archive.

Polling clients can request only the jobs that changed, or only the newest jobs. The X-Next-After header holds the
cursor for the next page.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain
from urllib.parse import urlencode

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from cluster.host_status import REACHABLE_STATES
from node.api.framework import node_documents
from node.api.framework.archived_jobs import note_unread_ledgers
from node.api.framework.forward import fan_out, from_records, issuing_home
from node.api.framework.forwarded_requests import PREFIX
from node.api.framework.http_caching import json_array
from node.api.framework.parameters import CACHE, OWNER, YES, Parameter
from node.api.framework.redaction import redact_for_caller
from node.api.framework.request import RequestContext
from node.api.framework.routes import HISTORY, ROUTES, ResponseType, route
from node.api.framework.services import Services
from node.api.jobs import listed_steps
from node.api.jobs.history import UNPAGED_JOBS, archived_rows
from node.api.jobs.home_lists import PAGE_BYTES, HomeLists, Pages
from node.api.jobs.list_rows import (
    collect,
    encode_summary,
    for_caller,
    join_rows,
    read_fields,
    row_of,
    select_fields,
    split_pages,
)
from node.api.jobs.listed_facets import listed_facets
from node.api.schema import render
from node.api.schema.documents import JobSummaryDocument
from node.base.errors import HomeUnreachable, InvalidValue, PeerUnreachable
from scheduler.job_list import JobFilter, ShownTasks
from scheduler.job_rows import Row
from scheduler.job_search import JobSearch
from scheduler.model.job import State
from scheduler.model.spec.queueing import UNIX_MAX_S

NEXT_HEADER = "x-next-after"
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
_decode_summaries = msgspec.json.Decoder(list[JobSummaryDocument]).decode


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
    headers=(*HISTORY, "X-Next-After"),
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
    if owner is None:
        return await _response(context, [])
    if homes := context.text("held"):
        held = context.services.jobs.machine.held_jobs(homes.split(","), job_filter)
        rows = [row_of(redact_for_caller(context, render.summary(job))) for job in held]
        return await _response(context, select_fields(rows, fields))
    if context.forwarded:
        return await _response(context, await _local_rows(context, job_filter, context.integer("page_bytes")))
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


async def _local_rows(context: RequestContext, job_filter: JobFilter, page_bytes: int = 0) -> list[Row]:
    batches = context.services.jobs.machine.job_rows(job_filter, encode_summary)
    return await collect(for_caller(context, batches), context.services.job_list_cache.building, page_bytes)


async def _all_rows(context: RequestContext, job_filter: JobFilter) -> list[Row]:
    """Return the sorted rows of all home nodes and of the archive."""
    build_lock = context.services.job_list_cache.building
    rows = await _local_rows(context, job_filter)
    lists, unresponsive = await _other_lists(context, job_filter)
    rows += await collect(split_pages(chain.from_iterable(lists.values())), build_lock)
    async with build_lock:
        rows.sort(reverse=job_filter.newest_first)
    if archived := await archived_rows(context, job_filter, rows, context.integer("archived")):
        async with build_lock:
            rows += archived
            rows.sort(reverse=job_filter.newest_first)
    context.missing += unresponsive
    return rows


def list_request(context: RequestContext, **query: str) -> RequestContext:
    """Return the caller's request for GET /v1/jobs with this query. It reports gaps in the headers of `context`."""
    path = f"{PREFIX}jobs"
    scope = {**context.request.scope, "method": "GET", "path": path, "query_string": urlencode(query).encode()}
    return replace(context, request=Request(scope), parameters=ROUTES[path]["GET"].parameters)


async def rows_by_id(context: RequestContext, ids: Sequence[int]) -> dict[int, bytes]:
    """Return the encoded rows of up to `IDS_MAX` jobs, except those that the caller may not see."""
    request = list_request(context, ids=",".join(map(str, ids)))
    rows = await _all_rows(request, _filter(request, request.owner_filter() or None))
    return {job_id: encoded for _, job_id, encoded in rows}


def other_homes(services: Services, job_filter: JobFilter) -> tuple[list[str], list[str], list[str]]:
    """Return the reachable, the unreachable and the removed home nodes that may have matching jobs."""
    states = services.homes.states()
    if job_filter.ids:
        homes = {issuing_home(services, job_id) for job_id in job_filter.ids} - {""}
    else:
        homes = set(states)
    alive = {name for name, state in states.items() if state in REACHABLE_STATES}
    if not job_filter.ids and services.jobs.activity is not None:
        homes = services.jobs.activity.homes_for(job_filter, homes, alive)
    archived_homes = node_documents.archived_homes(services, homes if job_filter.ids else None)
    others = homes - {services.node, *archived_homes}
    return sorted(others & alive), sorted(others - alive), archived_homes


async def _other_lists(context: RequestContext, job_filter: JobFilter) -> tuple[dict[str, Pages], list[str]]:
    """Return the lists of the other home nodes, and the home nodes whose jobs may be missing."""
    reachable, unreachable, archived_homes = other_homes(context.services, job_filter)
    lists = await HomeLists(context, job_filter).fetch(reachable)
    records = await from_records(context, [*unreachable, *archived_homes])
    lists |= {name: [response.body] for name, response in records.items()}
    note_unread_ledgers(context, set(archived_homes) - lists.keys())
    unresponsive = sorted({*reachable, *unreachable} - lists.keys())
    if not context.flag("whole"):
        return lists, unresponsive
    lists |= await _fallback_lists(context, job_filter, lists, unresponsive)
    return lists, [] if job_filter.ids else unresponsive


async def _response(context: RequestContext, rows: Sequence[Row]) -> Response:
    async with context.services.job_list_cache.building:
        return json_array([encoded for _, _, encoded in rows])


async def _fallback_lists(
    context: RequestContext, job_filter: JobFilter, lists: Mapping[str, Pages], unresponsive: Sequence[str]
) -> dict[str, Pages]:
    """Cache `lists`, and return the best available lists of the unresponsive home nodes.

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
    fallbacks: dict[str, Pages] = {}
    for name in unresponsive:
        if not job_filter.ids and context.services.homes.status(name).is_reachable:
            raise PeerUnreachable(name, "it did not list its jobs in time")
        # An empty set of fields selects all of them, so such a list serves any selection.
        cached = cache.lookup(name, (query, fields), user) or cache.lookup(name, (query, frozenset()), user)
        if cached:
            batches = split_pages(msgspec.msgpack.decode(cached, type=Pages))
            selected = (select_fields(_within_period(rows, job_filter), fields) for rows in batches)
            fallbacks[name] = [join_rows(await collect(selected, cache.building))]
    if uncached_homes := [name for name in unresponsive if name not in fallbacks]:
        reconstructed_jobs = await jobs_from_executors(context, uncached_homes, job_filter)
        await _check_complete(context, job_filter, uncached_homes, reconstructed_jobs)
        rows = [row_of(job) for job in reconstructed_jobs if _matches(job, job_filter)]
        fallbacks[""] = [join_rows(select_fields(rows, fields))]
    return fallbacks


def _within_period(rows: list[Row], job_filter: JobFilter) -> list[Row]:
    """Apply the filter's lower bounds on time, which are not part of a cached page's key."""
    selected = []
    for row, job in zip(rows, _decode_times(join_rows(rows)), strict=True):
        finished_earlier = 0.0 < job.ended_unix_s < job_filter.active_since_unix_s
        if job.submitted_unix_s >= job_filter.since_unix_s and not finished_earlier:
            selected.append(row)
    return selected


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


async def jobs_from_executors(
    context: RequestContext, homes: Sequence[str], job_filter: JobFilter
) -> Sequence[JobSummaryDocument]:
    """Reconstruct the jobs of unresponsive home nodes from the nodes that run their tasks. Each job appears once."""
    services = context.services
    others, _ = services.homes.others()
    query = {"held": ",".join(homes), "tasks": ShownTasks.ALL.value, "ids": ",".join(map(str, job_filter.ids))}
    query |= {"owner": job_filter.owner or "", "name": job_filter.name or "", "service": job_filter.service or ""}
    query_string = urlencode({name: value for name, value in query.items() if value})
    responses, _ = await fan_out(context, others, get=f"{PREFIX}jobs?{query_string}")
    local_jobs = services.jobs.machine.held_jobs(
        homes, msgspec.structs.replace(job_filter, states=frozenset(), tasks=ShownTasks.ALL)
    )
    jobs: dict[int, JobSummaryDocument] = {}
    local_summaries = (redact_for_caller(context, render.summary(job)) for job in local_jobs)
    for job in chain(local_summaries, *(_decode_summaries(response.body) for response in responses.values())):
        jobs[job.id] = _merge_views(jobs[job.id], job) if job.id in jobs else job
    return list(jobs.values())


def _merge_views(first: JobSummaryDocument, second: JobSummaryDocument) -> JobSummaryDocument:
    """Merge two nodes' partial views of the same job."""
    listed = tuple(sorted((*first.listed, *second.listed), key=lambda task: (task.index, task.attempt)))
    starts = [view.started_unix_s for view in (first, second) if view.started_unix_s]
    return msgspec.structs.replace(
        first,
        state="running" if "running" in (first.state, second.state) else first.state,
        tasks=dict(Counter(first.tasks) + Counter(second.tasks)),
        frozen=first.frozen + second.frozen,
        started_unix_s=min(starts, default=0.0),
        submitted_unix_s=min(starts, default=0.0),
        listed=listed,
    )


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
        rows = await _local_rows(context, JobFilter(ids=frozenset(ids)))
        summaries += _decode_summaries(join_rows(rows))
        others = sorted({homes[job_id] for job_id in ids} - skipped)
        responses, missing = await fan_out(context, others, get=f"{PREFIX}jobs?ids={','.join(map(str, ids))}")
        skipped.update(missing)
        for reply in responses.values():
            summaries += _decode_summaries(reply.body)
    return {job.id: job for job in summaries}


def _matches(job: JobSummaryDocument, job_filter: JobFilter) -> bool:
    """Return whether a job that was reconstructed from its executing nodes matches the filter."""
    if job_filter.ids and job.id not in job_filter.ids:
        is_selected_rerun = job_filter.reruns and job.asked.original_job in job_filter.ids
        # Only its home node can resolve element IDs.
        if not is_selected_rerun and not job.asked.elements_have_ids:
            return False
    search = JobSearch(
        name=job_filter.name or "",
        states=job_filter.states,
        since_unix_s=job_filter.since_unix_s,
        until_unix_s=job_filter.until_unix_s,
        active_since_unix_s=job_filter.active_since_unix_s,
    )
    return bool(search.select([listed_facets(job)]))


def _filter(context: RequestContext, owner: str | None) -> JobFilter:
    limit = context.integer("limit")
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
        limit=limit or None,
        tasks=ShownTasks(context.text("tasks")),
    )


def read_states(text: str) -> Sequence[State]:
    """Parse a list of states such as `pending,running`."""
    names = [name for name in text.split(",") if name]
    for name in names:
        if name not in tuple(State):
            raise InvalidValue("state", name, f"Use a comma-separated list of these states: {', '.join(State)}.")
    return [State(name) for name in names]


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
