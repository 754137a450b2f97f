"""Serve the timeline of the nodes. Its bars come from the home nodes, the archive and the queue leader."""

import re
import time
from collections.abc import Collection, Iterable

import msgspec
import trio
from msgspec.structs import replace

from cluster.history import Segment
from node.api.framework.archived_jobs import note_unavailable
from node.api.framework.forward import FORWARD_TIMEOUT_S, closed_ledgers, forward_to_each, issuing_home
from node.api.framework.parameters import CACHE, OWNER, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import HISTORY, route
from node.api.jobs.job_list import fetch_summaries
from node.base.errors import InvalidValue
from node.history.segment_file import Query
from scheduler.home.jobs import Job
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.queries.job_list import JobFilter
from scheduler.queries.node_lanes import LANES_MAX, RECORDS_MAX, Bar, LaneQuery, Lanes
from scheduler.queries.partition_view import usable_partitions

WINDOW_MAX_S = 7 * 86_400
ARCHIVED_JOBS_MAX = 2_000
SKIPPED_MAX = 1_000_000


class TimelineDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks of a page of nodes.

    - `total`: the number of matching nodes on all pages.
    - `complete`: false if the period has too many finished tasks, so that those of the oldest jobs are omitted.
    """

    now_unix_s: float
    window_s: int
    total: int
    nodes: list[str]
    bars: list[Bar]
    complete: bool


@route(
    "GET /v1/timeline",
    Parameter("window_s", "integer", "the time before and after now", high=WINDOW_MAX_S, low=60, default=3600),
    Parameter("node", "string", "only the node with this name, or else those whose names contain this text"),
    Parameter("partition", "string", "only the nodes of this partition"),
    OWNER,
    Parameter("text", "string", "only jobs whose ID, name or owner contains this text"),
    Parameter("first", "integer", "number of nodes to skip", SKIPPED_MAX),
    Parameter.up_to("count", "maximum number of nodes", LANES_MAX),
    CACHE,
    headers=HISTORY,
)
async def show(context: RequestContext) -> TimelineDocument:
    """Return the past, running and planned tasks of each node. Users see only their own tasks."""
    nodes = _matching_nodes(context)
    first = context.integer("first")
    names = sorted(nodes, key=_natural_order)[first : first + context.integer("count")]
    owner = context.owner_filter()
    window_s = context.integer("window_s")
    now_unix_s = time.time()
    query = LaneQuery(
        from_unix_s=now_unix_s - window_s,
        now_unix_s=now_unix_s,
        to_unix_s=now_unix_s + window_s,
        nodes={name: nodes[name] for name in names},
        owner=owner or "",
        text=context.text("text"),
    )
    lanes = Lanes(query)
    if owner is not None:
        await _fill(context, lanes)
    bars = await trio.to_thread.run_sync(lanes.bars)
    return TimelineDocument(
        now_unix_s=now_unix_s, window_s=window_s, total=len(nodes), nodes=names, bars=bars, complete=lanes.is_complete
    )


def _natural_order(name: str) -> str:
    return re.sub(r"\d+", lambda number: number[0].zfill(20), name)


def _matching_nodes(context: RequestContext) -> dict[str, Resources]:
    """Return the allocatable resources of the selected nodes. Raises InvalidValue for an unknown partition."""
    machine = context.services.jobs.machine
    partition_name = context.text("partition")
    partition = usable_partitions(machine.cluster_settings).get(partition_name) if partition_name else Partition()
    if partition is None:
        raise InvalidValue("partition", partition_name, "Use the name of an existing partition.")
    nodes = machine.allocatable_where(partition.constraints)
    for name in nodes:
        host = context.services.hosts.status(name)
        profile = context.services.hosts.records.profile(name)
        if profile is not None and host.is_taken_over and not host.is_asleep:  # A failover agent reports no capacity.
            nodes[name] = Resources(profile.cpu_milli, profile.memory_bytes, profile.extra)
    text = context.text("node")
    if text in nodes:
        return {text: nodes[text]}
    return {name: allocatable for name, allocatable in nodes.items() if text in name}


async def _fill(context: RequestContext, lanes: Lanes) -> None:
    jobs = context.services.jobs.machine.attempted_jobs()
    await _read(context, lanes, jobs)
    await _add_planned(context, lanes)
    if context.forwarded:
        return
    ledger_ids = {job.id for job in jobs}
    responses = await forward_to_each(context, context.services.homes.others(), timeout_s=FORWARD_TIMEOUT_S)
    for response in responses.values.values():
        async with context.services.job_list_cache.building:
            timeline = msgspec.json.decode(response.body, type=TimelineDocument)
            lanes.add(timeline.bars)
            lanes.is_complete &= timeline.complete
            ledger_ids.update(bar.job for bar in timeline.bars)
    for ledger in await closed_ledgers(context):
        jobs = ledger.machine.attempted_jobs()
        await _read(context, lanes, jobs)
        ledger_ids.update(job.id for job in jobs)
    await _add_archived(context, lanes, ledger_ids)


async def _read(context: RequestContext, lanes: Lanes, jobs: Iterable[Job]) -> None:
    batches = lanes.read(jobs, context.services.jobs.machine.awaited_result)
    is_done = False
    while not is_done:
        async with context.services.job_list_cache.building:
            is_done = bool(next(batches, True))


async def _add_planned(context: RequestContext, lanes: Lanes) -> None:
    services = context.services
    bars = list(services.jobs.machine.planned_bars(lanes.query, trio.current_time()))
    jobs = await fetch_summaries(context, {bar.job: issuing_home(services, bar.job) for bar in bars})
    for bar in bars:
        name = jobs[bar.job].name if bar.job in jobs else ""
        if lanes.query.matches(bar.job, name, bar.owner):
            lanes.add([replace(bar, name=name)])


async def _add_archived(context: RequestContext, lanes: Lanes, ledger_ids: Collection[int]) -> None:
    archive = context.services.jobs.archive
    if archive is None:
        return
    job_filter = JobFilter(
        owner=lanes.query.owner or None,
        active_since_unix_s=lanes.query.from_unix_s,
        newest_first=True,
        limit=ARCHIVED_JOBS_MAX + 1,
    )
    unavailable: list[Segment] = []
    matches = await archive.search(Query(job_filter), unavailable)
    note_unavailable(context, unavailable)
    selected = []
    tasks = 0
    for number, match in enumerate(matches):
        if number == ARCHIVED_JOBS_MAX or tasks + match.entry.tasks > RECORDS_MAX:
            lanes.is_complete = False
        elif match.entry.id not in ledger_ids:
            selected.append(match)
            tasks += match.entry.tasks
    await _read(context, lanes, [finished.job for finished in await archive.load(selected)])
