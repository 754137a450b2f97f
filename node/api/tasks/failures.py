"""Serve the failed tasks of a job, grouped by cause."""

import msgspec
import trio

from node.api.framework.forward import at_home
from node.api.framework.parameters import YES, Parameter
from node.api.framework.redaction import redact_for_caller
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.base.notation.task_ranges import format_ranges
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


@route("GET /v1/jobs/{id}/failures", Parameter("indices", YES, "list all failed tasks, as in `3,7-9`"), at=at_home)
async def show(context: RequestContext) -> FailuresDocument:
    """Group a job's failed tasks by cause, largest group first."""
    job = await context.services.jobs.find(context.job.id)
    failures = FailureGroups(job)
    # The first member of a failed element may have succeeded, and thus have a compressed record.
    candidates = job.unpacked if job.gangs is None or job.spec.array is None else job.attempted
    for position, index in enumerate(sorted(candidates), 1):
        failures.add(index)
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
