"""The endpoint for the table of results. The home node has every row, so no log is read."""

from itertools import chain, islice
from typing import Any

import msgspec
import trio

from node.api.framework.parameters import YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import LocalHandler, route
from node.api.jobs.wholes import at_whole, load_selection, require_all_runs
from node.base.errors import NotFound
from scheduler.home.runs import current_runs
from scheduler.queries.result_rows import ResultRow, has_expired_runs, result_row, without_other_ranks

PAGE_ROWS_MAX = 50_000
PAGE_BYTES_MAX = 8 << 20
"""A page ends after this size, so that it fits into a call between nodes."""
BATCH_ROWS = 500
FIRST_MAX = 2**31


class ResultsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """One page of the `total` rows. Pages belong to the same table only if they have the same `newest_run`."""

    total: int
    newest_run: int
    rows: list[ResultRow]


async def _at_upgraded_home(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Refuse the request before it is forwarded, because release 0.10 neither captures nor stores results."""
    context.services.jobs.machine.version.require(11, "the table of results")
    return await at_whole(context, handle_locally)


@route(
    "GET /v1/jobs/{id}/results",
    Parameter("first", "integer", "number of rows to skip", FIRST_MAX),
    Parameter("this_run", YES, "only the tasks of this job, and not those of its other runs"),
    at=_at_upgraded_home,
)
async def list_results(context: RequestContext) -> ResultsDocument:
    """List the parameters, usage and result of each task of a job or a workflow, from the task's newest run."""
    selection = await load_selection(context)
    job = selection.job
    if context.flag("this_run") and not selection.workflow:
        steps = {job.name: dict.fromkeys(job.indices, job)}
    else:
        require_all_runs(context)
        if has_expired_runs(selection.jobs, selection.steps.values()):
            raise NotFound(
                f"The results of job {context.path('id')} are incomplete, because an earlier run has expired from the "
                "job history. Select a remaining run with --this-run."
            )
        steps = {name: current_runs(selection.jobs, step) for name, step in selection.steps.items()}
    steps = {name: without_other_ranks(runs) for name, runs in steps.items()}
    tasks = chain.from_iterable(((name, task) for task in runs.items()) for name, runs in steps.items())
    first = context.integer("first")
    rows: list[ResultRow] = []
    size_bytes = 0
    for name, (index, run) in islice(tasks, first, first + PAGE_ROWS_MAX):
        rows.append(result_row(run, index, name if selection.workflow else None))
        size_bytes += len(msgspec.json.encode(rows[-1]))
        if size_bytes >= PAGE_BYTES_MAX:
            break
        if len(rows) % BATCH_ROWS == 0:
            await trio.lowlevel.checkpoint()
    newest_run = max(run.id for run in selection.jobs.values())
    return ResultsDocument(total=sum(map(len, steps.values())), newest_run=newest_run, rows=rows)
