"""Serve the failed tasks of a job, grouped by cause."""

from collections.abc import Iterable
from operator import itemgetter

import msgspec
import trio

from node.api.framework.parameters import YES, Parameter
from node.api.framework.redaction import redact_for_caller
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.jobs.whole_documents import load_wholes
from node.api.jobs.wholes import RERUNS, at_home_or_whole, selected_workflow, tasks_of_workflow, wants_whole
from node.base.notation.task_ranges import format_ranges
from scheduler.home.jobs import Job
from scheduler.model.ranges import index_ranges
from scheduler.queries.failure_groups import FailureGroup, FailureGroups

EXAMPLES_MAX = 10
NODES_MAX = 3
TASKS_PER_PAUSE = 1000


class FailureGroupDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Tasks that failed in the same way.

    - `kind`: exit, signal, out-of-memory, time-limit, lost or error.
    - `last_line`: the first task's last line of stderr, or else of stdout.
    - `lines_differ`: whether the other tasks' lines have other numbers or, without `last_line`, other text.
    - `examples`: up to ten of the tasks. For an element with several nodes, it is the member that failed first.
    - `nodes`: up to three of the `node_count` nodes, starting with the one that had the most of these failures.
    """

    count: int
    kind: str
    exit_code: int | None
    reason: str
    last_line: str
    lines_differ: bool
    examples: list[int]
    nodes: list[str]
    node_count: int


class FailuresDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The `count` failed and lost tasks of a job, in up to 20 groups. `ungrouped` of them have rarer causes."""

    count: int
    groups: list[FailureGroupDocument]
    ungrouped: int
    indices: str = ""


@route(
    "GET /v1/jobs/{id}/failures",
    Parameter("indices", YES, "list all failed tasks, as in `3,7-9`"),
    RERUNS,
    at=at_home_or_whole,
)
async def show(context: RequestContext) -> FailuresDocument:
    """Group a job's failed tasks by cause, largest group first."""
    if wants_whole(context):
        if workflow := selected_workflow(context):
            raise tasks_of_workflow(workflow)
        (whole,) = await load_wholes(context)
        tasks = [(index, run) for run in whole.current for index in _candidates(run) if whole.is_current(run, index)]
    else:
        job = await context.services.jobs.find(context.job.id)
        tasks = [(index, job) for index in _candidates(job)]
    failures = FailureGroups()
    for position, (index, run) in enumerate(sorted(tasks, key=itemgetter(0)), 1):
        failures.add(run, index)
        if position % TASKS_PER_PAUSE == 0:
            await trio.lowlevel.checkpoint()
    groups = [redact_for_caller(context, _document(group)) for group in failures.largest()]
    count = len(failures.indices)
    return FailuresDocument(
        count=count,
        groups=groups,
        ungrouped=count - sum(group.count for group in groups),
        indices=format_ranges(tuple(index_ranges(failures.indices))) if context.flag("indices") else "",
    )


def _candidates(job: Job) -> Iterable[int]:
    # The first member of a failed element may have succeeded, and thus have a compressed record.
    return job.unpacked if job.gangs is None or job.spec.array is None else job.attempted


def _document(group: FailureGroup) -> FailureGroupDocument:
    return FailureGroupDocument(
        count=len(group.members),
        kind=group.kind,
        exit_code=group.exit_code,
        reason=group.cause,
        last_line=group.last_line,
        lines_differ=group.lines_differ,
        examples=group.members[:EXAMPLES_MAX],
        nodes=[node for node, _ in group.nodes.most_common(NODES_MAX)],
        node_count=len(group.nodes),
    )
