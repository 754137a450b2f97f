"""Build the document of a job with its reruns, or of a workflow, for `GET /v1/jobs/{id}?reruns=1`."""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from operator import attrgetter

import trio
from msgspec.structs import replace

from fofoca.sync_manifest import manifest_digest
from node.api.framework.request import RequestContext
from node.api.jobs.wholes import load_selection, selected_workflow
from node.api.schema import render
from node.api.schema.documents import AskedDocument, JobDocument, JobRunDocument, StepStateDocument, TaskDocument
from node.api.schema.syntax import format_array
from scheduler.model.job import State
from scheduler.queries.job_views import chosen_tasks, task_counts
from scheduler.queries.wholes import Whole, combined_state


async def whole_document(
    context: RequestContext, first: int, count: int, states: Collection[State], *, ranks: bool
) -> JobDocument:
    """Return the whole with a page of its tasks, once it has finished or the request's waiting time has expired."""
    wholes = await _wait(context)
    if workflow := selected_workflow(context):
        return _workflow(context, workflow, wholes, await _runs_of_removed_steps(context))
    (whole,) = wholes
    machine = context.services.jobs.machine
    newest = whole.current[-1]
    if whole.indices:
        document = _combined(context, whole)
        page = islice(whole.tasks(context.tasks, states, ranks=ranks), first, first + count)
        by_run = {run.id: list[int]() for run in whole.current}
        order = []
        for run, index in page if count else ():
            by_run[run.id].append(index)
            order.append(run.id)
        views = (machine.view(run, by_run[run.id]) for run in whole.current if by_run[run.id])
        rendered = {view.id: iter(_with_run(render.job(view).tasks, view.id)) for view in views}
        document = replace(document, tasks=[next(rendered[run_id]) for run_id in order])
    else:
        document = render.job(
            machine.view(newest, chosen_tasks(newest, context.tasks, states, ranks=ranks), first, count)
        )
        if len(whole.runs) > 1:
            document = replace(document, tasks=_with_run(document.tasks, newest.id))
    job = context.job
    return replace(document, id=job.id, home=job.home, submitted_unix_s=job.submitted_unix_s, runs=_runs(whole))


async def load_wholes(context: RequestContext) -> list[Whole]:
    """Return the whole of a job, or those of a workflow's steps. The route must use `at_whole`."""
    selection = await load_selection(context)
    return [Whole(selection.jobs, step) for step in selection.steps.values()]


async def _wait(context: RequestContext) -> list[Whole]:
    if not context.wait_s():
        return await load_wholes(context)
    with context.services.long_polls.by(context.principal.name), trio.move_on_after(context.wait_s()):
        while True:  # A rerun can be submitted during the wait.
            wholes = await load_wholes(context)
            unfinished = [run for whole in wholes for run in whole.current if not run.finished]
            if not unfinished:
                return wholes
            for run in unfinished:
                if not run.finished:  # It may have left the ledger by now.
                    await context.services.jobs.wait(run.id, math.inf)
    return await load_wholes(context)


def _combined(context: RequestContext, whole: Whole) -> JobDocument:
    """Return the document of an array whose tasks are in several runs, without tasks. It has the newest request."""
    counts = whole.counts()
    state = whole.state(counts)
    view = context.services.jobs.machine.view(whole.current[-1], indices=())
    failure = None if state is State.SUCCEEDED else whole.last_failure
    document = render.job(replace(view, state=state, counts=counts, last_failure=failure))
    assert view.spec.array is not None
    array = format_array(replace(view.spec.array, step=1, listed=whole.indices))
    return replace(document, asked=replace(document.asked, array=array, elements_have_ids=False))


def _with_run(tasks: Sequence[TaskDocument], run_id: int) -> list[TaskDocument]:
    return [replace(task, run=run_id) for task in tasks]


def _workflow(
    context: RequestContext, workflow: int, wholes: Sequence[Whole], removed: list[JobRunDocument]
) -> JobDocument:
    steps = []
    total = Counter[State]()
    for whole in wholes:
        counts = whole.counts()
        total += counts
        run = whole.current[-1]
        steps.append(StepStateDocument(id=run.id, name=run.name, state=whole.state(counts), counts=_named(counts)))
    job = context.job
    return JobDocument(
        id=workflow,
        name=job.name,
        home=job.home,
        state=combined_state(State(step.state) for step in steps),
        owner=job.owner,
        submitted_unix_s=job.submitted_unix_s,
        counts=_named(total),
        tasks=[],
        asked=AskedDocument(workflow=job.spec.workflow),
        runs=sorted([*removed, *(run for whole in wholes for run in _runs(whole))], key=attrgetter("id")),
        steps=steps,
    )


async def _runs_of_removed_steps(context: RequestContext) -> list[JobRunDocument]:
    """Return the runs of the steps that no longer count. A rerun must still recognize their results."""
    selection = await load_selection(context)
    steps = selection.steps
    removed = {run.name: run for run in selection.jobs.values() if run.name not in steps}
    return [replace(run, current=0) for step in removed.values() for run in _runs(Whole(selection.jobs, step))]


def _runs(whole: Whole) -> list[JobRunDocument]:
    return [
        JobRunDocument(
            id=run.id,
            name=run.name,
            state=run.state,
            submitted_unix_s=run.submitted_unix_s,
            counts=_named(task_counts(run)),
            current=whole.current_count(run),
            sync_manifest=manifest_digest(run.spec.files.uploads, run.spec.files.artifacts),
        )
        for run in whole.runs
    ]


def _named(counts: Mapping[State, int]) -> dict[str, int]:
    return {state.value: counts[state] for state in State if counts.get(state)}
