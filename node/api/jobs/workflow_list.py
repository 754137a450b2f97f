"""Endpoints that list and show workflows. A workflow is the set of one user's jobs with the same identifier."""

import re
from collections import Counter
from collections.abc import Sequence

import msgspec
import trio

from node.api.framework.archived_jobs import unknown_job
from node.api.framework.forward import job_id
from node.api.framework.parameters import CACHE, OWNER, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import HISTORY, route
from node.api.jobs.cluster_search import ClusterSearch
from node.api.jobs.job_list import read_names, rows_by_id
from node.api.jobs.list_rows import decode_summary
from node.api.jobs.search import COUNT, FIRST, read_owner, read_words
from node.api.schema.documents import JobSummaryDocument
from node.base.errors import HomeUnreachable, NotFound
from scheduler.model.workflow_id import first_job_id, workflow_id
from scheduler.queries.job_search import REMOVED, UNFINISHED, JobSearch, WorkflowStep

PRECEDENCE = ("running", "pending", "failed", "lost", "cancelled", "succeeded")
"""A workflow has the first of these states that any of its steps has."""
NAMES_MAX = 20
BATCH_SIZE = 500


class WorkflowSummaryDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A workflow under the `id` of its first job. A step that was rerun counts with its newest job.

    `workflow_id` is the workflow's own ID, or 0 if release 0.10 or an earlier one has accepted it.
    `states` has the number of steps in each state, and `names` has the names of the first 20 steps.
    """

    id: int
    workflow_id: int
    workflow: str
    owner: str
    state: str
    submitted_unix_s: float
    step_count: int
    states: dict[str, int]
    names: list[str]


class WorkflowListDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The number of matching workflows, and one page of them. `complete` is as in GET /v1/search."""

    total: int
    complete: bool
    workflows: list[WorkflowSummaryDocument]


class WorkflowStepDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The newest job of a step, with its task counts by state and the names of the steps that it needs."""

    id: int
    name: str
    state: str
    tasks: dict[str, int]
    needs: list[str]


class WorkflowDocument(WorkflowSummaryDocument, frozen=True, kw_only=True):
    """A workflow with its steps, each after those that it needs. `complete` is as in GET /v1/search."""

    steps: list[WorkflowStepDocument]
    complete: bool


@route(
    "GET /v1/workflows",
    Parameter("text", "string", "words in a workflow's owner, or in the IDs or names of its steps"),
    OWNER,
    Parameter("state", "string", "only workflows in these states, such as `pending,running`"),
    FIRST,
    COUNT,
    CACHE,
    headers=HISTORY,
)
async def list_workflows(context: RequestContext) -> WorkflowListDocument:
    """List workflows, newest first. Users see only their own."""
    words = read_words(context.text("text"))
    states = read_names("state", context.text("state"), PRECEDENCE) or PRECEDENCE
    cluster = ClusterSearch(context, JobSearch(owner=read_owner(context), lists_steps=True))
    found = await cluster.run()
    workflows: dict[tuple[str, str], list[WorkflowStep]] = {}
    for step in found.steps:
        workflows.setdefault((step.owner, step.workflow), []).append(step)
    matches = []
    for number, steps in enumerate(workflows.values()):
        summary = _summary(sorted(steps))
        if summary.state in states and (not words or _has_words(steps, words)):
            matches.append(summary)
        if number % BATCH_SIZE == 0:
            await trio.lowlevel.checkpoint()
    matches.sort(key=lambda workflow: (workflow.submitted_unix_s, workflow.id), reverse=True)
    first = context.integer("first")
    page = matches[first : first + context.integer("count")]
    return WorkflowListDocument(total=len(matches), complete=cluster.is_complete, workflows=page)


def _has_words(steps: Sequence[WorkflowStep], words: Sequence[str]) -> bool:
    text = " ".join(f"{step.id} {step.name} {step.owner}" for step in steps).casefold()
    text += f" {workflow_id(steps[0].workflow, steps[0].id) or ''}"
    return all(word in text for word in words)


def _step_states(oldest_first: Sequence[WorkflowStep]) -> dict[str, str]:
    """Return the state of each step that was not removed. A rerun can finish before an earlier run's other tasks."""
    newest = {step.name: step.state for step in oldest_first}
    active = {step.name: step.state for step in oldest_first if step.state in UNFINISHED}
    return {name: active.get(name, state) for name, state in newest.items() if state != REMOVED}


def _summary(oldest_first: Sequence[WorkflowStep]) -> WorkflowSummaryDocument:
    first = oldest_first[0]
    state_by_name = _step_states(oldest_first)
    states = Counter(state_by_name.values())
    return WorkflowSummaryDocument(
        id=first.id,
        workflow_id=workflow_id(first.workflow, first.id),
        workflow=first.workflow,
        owner=first.owner,
        state=min(states, key=PRECEDENCE.index, default="cancelled"),
        submitted_unix_s=first.submitted_unix_s,
        step_count=len(state_by_name),
        states=dict(states),
        names=list(state_by_name)[:NAMES_MAX],
    )


@route("GET /v1/workflows/{id}", CACHE, headers=HISTORY)
async def show_workflow(context: RequestContext) -> WorkflowDocument:
    """Show a workflow, given its ID or that of one of its jobs."""
    job = await _requested_step(context)
    cluster = ClusterSearch(context, JobSearch(owner=job.owner, workflow=job.asked.workflow, lists_steps=True))
    found = await cluster.run()
    steps = {step.id: step for step in found.steps}
    steps.setdefault(
        job.id, WorkflowStep(job.id, job.owner, job.asked.workflow, job.name, job.state, job.submitted_unix_s)
    )
    states = _step_states(sorted(steps.values()))
    rows = await cluster.rows(sorted(steps))
    names: dict[int, str] = {}
    shown: dict[str, WorkflowStepDocument] = {}
    for number, step_id in enumerate(sorted(steps.keys() & rows.keys())):
        row = decode_summary(rows[step_id])
        # A rerun omits the dependencies that were already satisfied.
        needs = shown[row.name].needs if row.name in shown else _needs(row, names)
        if state := states.get(row.name):
            shown[row.name] = WorkflowStepDocument(id=row.id, name=row.name, state=state, tasks=row.tasks, needs=needs)
        names[row.id] = row.name
        if number % BATCH_SIZE == 0:
            await trio.lowlevel.checkpoint()
    summary = msgspec.structs.asdict(_summary(sorted(steps.values())))
    return WorkflowDocument(**summary, steps=list(shown.values()), complete=cluster.is_complete)


async def _requested_step(context: RequestContext) -> JobSummaryDocument:
    requested_id = job_id(context.path("id"))
    rows = await rows_by_id(context, [requested_id])
    if not rows and not context.missing:
        for row in (await rows_by_id(context, [first_job_id(requested_id)])).values():
            if (job := decode_summary(row)).asked.workflow == str(requested_id):
                return job
    if not rows and context.missing:
        raise HomeUnreachable(context.missing[0], requested_id, "it is not responding")
    if not rows:
        raise unknown_job(context.services, requested_id)
    job = decode_summary(rows[min(rows)])
    if not job.asked.workflow:
        raise NotFound(f"Job {requested_id} is not a step of a workflow.")
    return job


def _needs(job: JobSummaryDocument, names: dict[int, str]) -> list[str]:
    ids = map(int, re.findall(r":(\d+)", " ".join(job.asked.after)))
    return list(dict.fromkeys(names[id_] for id_ in ids if id_ in names))
