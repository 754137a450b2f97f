"""Endpoints that filter, sort and count all jobs, and that summarize them by partition and by user."""

from collections.abc import Sequence

import msgspec
from starlette.responses import Response

from node.api.framework.forward import get_from
from node.api.framework.forwarded_requests import PREFIX
from node.api.framework.parameters import CACHE, OWNER, YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import HISTORY, MISSING, ResponseType, route
from node.api.jobs.cluster_search import ClusterSearch
from node.api.jobs.job_list import IDS, IDS_MAX, LIMIT_MAX, NAME, PERIOD, read_ids, read_names
from node.api.jobs.list_rows import decode_summary
from node.api.jobs.places import LeaderQueue
from node.api.schema.documents import JobSummaryDocument
from node.base.errors import InvalidValue
from scheduler.queries.job_index import partition_names
from scheduler.queries.job_search import GROUPS, NO_JOBS, STATES, UNFINISHED, Hit, JobCounts, JobSearch, Sort
from scheduler.queries.partition_view import PartitionView
from scheduler.queries.queue_places import Place
from scheduler.queries.shares_view import SharesView, ShareView

WORDS_MAX = 20
FIRST = Parameter("first", "integer", "number of matches to skip", LIMIT_MAX)
COUNT = Parameter("count", "integer", "maximum number of matches to return", LIMIT_MAX, default=100)


class FoundJobDocument(JobSummaryDocument, frozen=True, kw_only=True):
    """A row of the job list with further fields.

    `used_nodes` has the nodes of all attempts. `position` is the job's rank in the whole queue. `place` is its rank
    among the `competing` jobs, which could use one of its nodes. These are null unless the job is queued.
    `start_in_s` is as in the queue. `silent_nodes` has the nodes of running tasks that do not respond.
    """

    partition: str
    used_nodes: tuple[str, ...]
    silent_nodes: tuple[str, ...] = ()
    position: int | None
    place: int | None
    competing: int | None
    start_in_s: float | None


class SearchDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The counts of all matching jobs, and one page of them.

    `leader` is the queue leader if it has supplied positions. `complete` is false while the node is still indexing the
    archive, and a repeated request continues that.
    """

    total: JobCounts
    groups: dict[str, dict[str, JobCounts]]
    jobs: list[FoundJobDocument]
    leader: str
    complete: bool


class UserLoadDocument(msgspec.Struct, frozen=True):
    """A user's unfinished jobs, and the user's fair share in each account."""

    name: str
    jobs: JobCounts
    shares: list[ShareView]


class OverviewDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The unfinished jobs that the caller may see. `waits_for` has the number of waiting jobs for each reason."""

    total: JobCounts
    waits_for: dict[str, int]
    partitions: list[PartitionView]
    users: list[UserLoadDocument]


@route(
    "GET /v1/search",
    Parameter("text", "string", "words in a job's ID, name, owner, account, partition, nodes, image or command"),
    OWNER,
    NAME,
    IDS,
    Parameter("id_prefix", "string", "only jobs whose ID starts with these digits"),
    Parameter("account", "string", "only jobs of this account"),
    Parameter("partition", "string", "only jobs in this partition"),
    Parameter("node", "string", "only jobs with an attempt on this node"),
    Parameter("workflow", "string", "only jobs with this `asked.workflow`"),
    Parameter("state", "string", "only jobs in one of these states, which can include `waiting` and `unschedulable`"),
    Parameter("unschedulable", ("any", "yes", "no"), "select or exclude jobs that could not start on idle nodes"),
    Parameter("waits_for", "string", "only jobs with this `waits_for`"),
    Parameter("lacks", "string", "only jobs for which the nodes lack this, such as `cpu` or `available nodes`"),
    *PERIOD,
    Parameter("sort", tuple(sort.value for sort in Sort), "sort key"),
    Parameter("reverse", YES, "reverse the order"),
    FIRST,
    COUNT,
    Parameter("group_by", "string", f"also count the jobs by each of these keys: {', '.join(GROUPS)}"),
    CACHE,
    responses=(ResponseType(SearchDocument),),
    headers=HISTORY,
)
async def search_jobs(context: RequestContext) -> Response:
    """Filter, sort and count the jobs of all home nodes and of the archive. Users see only their own jobs."""
    search = _read_search(context)
    if search.lacks or "lacks" in search.group_by:
        context.services.jobs.machine.version.require(11, "`lacks`")
    cluster = ClusterSearch(context, search)
    found = await cluster.run()
    queue = LeaderQueue(context)
    order = await queue.order() if found.waiting else []
    hits = found.ordered(search, order)[context.integer("first") :]
    silent = set(context.services.hosts.others().unreachable)
    rows = []
    for first in range(0, len(hits), IDS_MAX):
        rows += await _encoded_rows(cluster, queue, hits[first : first + IDS_MAX], silent)
    groups = {group: dict(sorted(found.groups.get(group, {}).items())) for group in search.group_by}
    document = SearchDocument(
        total=found.total, groups=groups, jobs=[], leader=queue.responder, complete=cluster.is_complete
    )
    return Response(msgspec.json.encode(msgspec.structs.replace(document, jobs=rows)), media_type="application/json")


async def _encoded_rows(
    cluster: ClusterSearch, queue: LeaderQueue, hits: Sequence[Hit], silent: set[str]
) -> list[msgspec.Raw]:
    listed = await cluster.rows([hit.id for hit in hits])
    jobs = {hit: decode_summary(listed[hit.id]) for hit in hits if hit.id in listed}
    schedulable = {job.id for job in jobs.values() if job.tasks.get("pending") and not job.unschedulable}
    places = await queue.places(sorted(schedulable))
    rows = []
    for hit, job in jobs.items():
        place = places.get(job.id, Place()) if job.id in schedulable else Place()
        waiting_in = job.asked.partitions if job.tasks.get("pending") else ()
        row = FoundJobDocument(
            **msgspec.structs.asdict(job),
            **msgspec.structs.asdict(place),
            partition=",".join(partition_names(job.asked.partition, waiting_in)),
            used_nodes=hit.nodes,
            silent_nodes=tuple(sorted(silent.intersection(job.nodes or ()))) if job.tasks.get("running") else (),
        )
        rows.append(msgspec.Raw(msgspec.json.encode(row)))
    return rows


def _read_search(context: RequestContext) -> JobSearch:
    count = context.integer("count")
    return JobSearch(
        owner=read_owner(context),
        name=context.text("name"),
        account=context.text("account"),
        partition=context.text("partition"),
        node=context.text("node"),
        workflow=context.text("workflow"),
        waits_for=context.text("waits_for"),
        lacks=context.text("lacks"),
        words=read_words(context.text("text")),
        ids=frozenset(read_ids(context.text("ids"))),
        id_prefix=context.text("id_prefix"),
        states=frozenset(read_names("state", context.text("state"), STATES)),
        unschedulable={"yes": True, "no": False}.get(context.text("unschedulable")),
        since_unix_s=context.seconds("since") or 0.0,
        until_unix_s=context.seconds("until") or 0.0,
        active_since_unix_s=context.seconds("active_since") or 0.0,
        sort=Sort(context.text("sort")),
        reverse=context.flag("reverse"),
        hits_max=context.integer("first") + count if count else 0,
        group_by=read_names("group_by", context.text("group_by"), GROUPS),
    )


def read_owner(context: RequestContext) -> str:
    """Return the requested owner. `ClusterSearch` checks whether the caller may see that owner's jobs."""
    return context.owner_filter(sees_all=True) or ""


def read_words(text: str) -> tuple[str, ...]:
    words = tuple(text.casefold().split())
    if len(words) > WORDS_MAX:
        raise InvalidValue("text", text[:80], f"Use at most {WORDS_MAX} words.")
    return words


@route("GET /v1/overview", CACHE, headers=MISSING)
async def overview(context: RequestContext) -> OverviewDocument:
    """Show the partitions and the users with their unfinished jobs. Users see only their own jobs and shares."""
    search = JobSearch(states=UNFINISHED, group_by=("partition", "owner", "waits_for"))
    found = await ClusterSearch(context, search).run()
    by_partition, by_owner, by_reason = (found.groups.get(group, {}) for group in search.group_by)
    partitions = [
        msgspec.structs.replace(partition, jobs=by_partition.get(partition.name, NO_JOBS))
        for partition in context.services.jobs.machine.partitions()
    ]
    shares: dict[str, list[ShareView]] = {name: [] for name in by_owner}
    for share in await _shares(context):
        if share.user:
            shares.setdefault(share.user, []).append(share)
    return OverviewDocument(
        total=found.total,
        waits_for={reason: by_reason[reason].jobs for reason in sorted(by_reason) if reason},
        partitions=partitions,
        users=[UserLoadDocument(name, by_owner.get(name, NO_JOBS), shares[name]) for name in sorted(shares)],
    )


async def _shares(context: RequestContext) -> list[ShareView]:
    """Return the rows of GET /v1/shares, or none if the queue leader does not respond."""
    body = await get_from(context, context.services.jobs.machine.leader, f"{PREFIX}shares")
    return [] if body is None else msgspec.json.decode(body, type=SharesView).shares
