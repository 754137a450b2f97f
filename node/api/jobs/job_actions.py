"""Cancel, hold or release many jobs with one request. Each home node receives its own jobs."""

import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated, Literal, NamedTuple, cast

import msgspec
import trio

from node.api.framework import problems
from node.api.framework.archived_jobs import use_archived_job
from node.api.framework.forward import get_visible_job, home_of, job_id, select_tasks, send_to_home
from node.api.framework.request import RequestContext
from node.api.framework.routes import report_unconfirmed, route
from node.api.jobs.wholes import find_job, find_workflow, load_runs, tasks_of_workflow
from node.api.schema.documents import ProblemDocument
from node.base.errors import Conflict, HomeUnreachable, NodeError
from node.security.tokens import Principal
from scheduler.home.bulk_changes import ChangeJobs, JobChange
from scheduler.home.jobs import Job
from scheduler.model.errors import SchedulerError, UnknownJob
from scheduler.model.events import CancelJob, HoldJob, ReleaseJob
from scheduler.model.job import State
from scheduler.model.job_id import home_number
from scheduler.model.ranges import Ranges, positions_in
from scheduler.queries.views import JobView
from scheduler.queries.wholes import Whole, combined_state

JOBS_MAX = 1_000
JOBS_PER_EVENT = 100
"""The number of jobs that a home node changes before it runs other work."""
EXTRA_WAIT_S = 20.0
"""The additional time for a home node that needs several commits."""

Action = Literal["cancel", "hold", "release"]
Outcome = State | Exception


class JobActionBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An action on jobs. `jobs` has IDs with optional tasks, such as `12001` or `12001.0-24`.

    With `reruns`, the action also applies to the unfinished reruns whose `asked.original_job` is such a job.
    With `whole`, it applies to all unfinished runs of the job, and an ID can also be a workflow's.
    """

    action: Action
    jobs: Annotated[list[str], msgspec.Meta(max_length=JOBS_MAX)]
    reruns: bool = False
    whole: bool = False


class JobResultDocument(msgspec.Struct, frozen=True):
    """The result for one entry of `jobs`. It has either the job's new `state`, or the `problem` that occurred."""

    job: str
    state: str | msgspec.UnsetType = msgspec.UNSET
    problem: ProblemDocument | msgspec.UnsetType = msgspec.UNSET


class _Plan(NamedTuple):
    """The changes for one entry of `jobs`. `outcome` is set if no job in the ledger is affected."""

    changes: Sequence[JobChange] = ()
    outcome: Outcome | None = None


_decode_results = msgspec.json.Decoder(list[JobResultDocument]).decode
_decode_problem = msgspec.json.Decoder(ProblemDocument).decode


@route("POST /v1/job-actions")
async def change_jobs(context: RequestContext, body: JobActionBody) -> list[JobResultDocument]:
    """Cancel, hold or release jobs, and return their results in order. One job's failure does not affect the others."""
    services = context.services
    by_home: dict[int, list[str]] = defaultdict(list)
    for selector in dict.fromkeys(body.jobs):
        by_home[home_number(_id_of(selector))].append(selector)
    results: dict[str, JobResultDocument] = {}

    async def change_at_home(selectors: list[str]) -> None:
        if home_of(services, _id_of(selectors[0])) == services.node:
            change = _change_here
        else:
            change = _change_elsewhere
        for result in await change(context, msgspec.structs.replace(body, jobs=selectors)):
            results[result.job] = result

    async with trio.open_nursery() as nursery:
        for selectors in by_home.values():
            nursery.start_soon(change_at_home, selectors)
    return [results[selector] for selector in body.jobs]


def job_change(action: Action, caller: Principal, job: JobView | Job, tasks: Ranges) -> JobChange:
    """Return the event for an action on a job that the caller may change."""
    if action == "cancel":
        return CancelJob(job.id, time.time(), tasks, caller.name)
    event = HoldJob if action == "hold" else ReleaseJob
    return event(job.id, caller.operator and job.owner != caller.name, tasks, caller.name)


def _id_of(selector: str) -> int:
    return job_id(selector.partition(".")[0])


def _result(selector: str, outcome: Outcome) -> JobResultDocument:
    if isinstance(outcome, Exception):
        return JobResultDocument(selector, problem=_decode_problem(problems.from_error(outcome).body))
    return JobResultDocument(selector, outcome)


async def _change_elsewhere(context: RequestContext, body: JobActionBody) -> list[JobResultDocument]:
    wait_s = EXTRA_WAIT_S if len(body.jobs) > JOBS_PER_EVENT else 0.0
    home_context = replace(context, content=msgspec.json.encode(body))
    try:
        response = await report_unconfirmed(partial(send_to_home, home_context, _id_of(body.jobs[0]), wait_s=wait_s))
    except HomeUnreachable as error:
        return [_result(job, error.for_job(_id_of(job))) for job in body.jobs]
    except (NodeError, SchedulerError) as error:
        if len(body.jobs) == 1 or not isinstance(error, UnknownJob | Conflict):
            return [_result(job, error) for job in body.jobs]
        results = []
        for job in body.jobs:  # The home node does not exist, and each message must name its own job.
            results += await _change_elsewhere(context, msgspec.structs.replace(body, jobs=[job]))
            await trio.lowlevel.checkpoint()
        return results
    if response.status_code != 200:
        problem = _decode_problem(response.body)
        return [JobResultDocument(job, problem=problem) for job in body.jobs]
    return _decode_results(response.body)


async def _change_here(context: RequestContext, body: JobActionBody) -> list[JobResultDocument]:
    return list(map(_result, body.jobs, await change_local_jobs(context, body)))


async def change_local_jobs(context: RequestContext, body: JobActionBody) -> list[Outcome]:
    """Apply an action to jobs of this home, and return the new state or the error for each."""
    results = []
    for first in range(0, len(body.jobs), JOBS_PER_EVENT):
        selectors = body.jobs[first : first + JOBS_PER_EVENT]
        plans = [await _plan(context, body, selector) for selector in selectors]
        changes = [change for plan in plans for change in plan.changes]
        outcomes = iter(await _commit(context, changes))
        for plan in plans:
            run_outcomes = [next(outcomes) for _ in plan.changes]
            errors = [outcome for outcome in run_outcomes if isinstance(outcome, Exception)]
            if plan.outcome:
                outcome = plan.outcome
            elif errors:
                outcome = errors[0]
            else:
                outcome = run_outcomes[-1]
            results.append(outcome)
    return results


async def _commit(context: RequestContext, changes: Sequence[JobChange]) -> list[Outcome]:
    try:
        return cast("list[Outcome]", await context.services.jobs.request(ChangeJobs(tuple(changes), time.time())))
    except NodeError as error:
        return [error] * len(changes)


async def _plan(context: RequestContext, body: JobActionBody, selector: str) -> _Plan:
    """Check that the caller may change a job, and find its reruns."""
    caller = context.principal
    machine = context.services.jobs.machine
    requested_id = _id_of(selector)
    job_context = context
    try:
        if body.whole and (plan := await _plan_whole(context, body.action, selector)):
            return plan
        if machine.is_archived(requested_id):
            job_context = replace(context)
            await use_archived_job(job_context, requested_id)
        tasks = select_tasks(job_context.services, requested_id, selector.partition(".")[2])
        job = get_visible_job(job_context.services, caller, requested_id)
        rerun_ids = machine.unfinished_reruns(job.id, tasks) if body.reruns else []
        reruns = [get_visible_job(context.services, caller, rerun_id) for rerun_id in rerun_ids]
    except (NodeError, SchedulerError) as error:
        return _Plan(outcome=error)
    runs = reruns if reruns and job.state.final else [job, *reruns]
    changes = [job_change(body.action, caller, run, tasks) for run in runs]
    if job_context is context or reruns:
        return _Plan(changes)
    (outcome,) = await _commit(job_context, changes)
    return _Plan(outcome=outcome)


async def _plan_whole(context: RequestContext, action: Action, selector: str) -> _Plan | None:
    """Plan an action on all runs of a job or workflow. Return None if the rules for a single job suffice."""
    caller = context.principal
    home = context.services.jobs
    id_ = _id_of(selector)
    tasks = select_tasks(context.services, id_, selector.partition(".")[2])
    job = await find_job(home, id_)
    workflow = 0 if job else id_
    job = job or await find_workflow(home, caller, id_)
    if job is None or not (caller.operator or caller.name == job.owner):
        return None
    if workflow and tasks:
        raise tasks_of_workflow(id_)
    selection = await load_runs(home, job.id, workflow)
    _, element = selection.jobs.resolve(id_) or (job, None)
    if element is not None:  # The array may be archived.
        tasks = ((element, element),)
    runs = [run for run in selection.jobs.values() if not tasks or positions_in(run.indices, tasks)]
    if not runs or (len(selection.jobs) == 1 and not workflow):
        return None
    # Otherwise a cancellation could start a job that waits behind the cancelled one.
    runs.sort(key=lambda run: run.id, reverse=action == "cancel")
    if changes := [job_change(action, caller, run, tasks) for run in runs if not run.finished]:
        return _Plan(changes)
    if action != "cancel":
        raise Conflict(f"Cannot {action} {selector}, because it has finished.")
    wholes = (Whole(selection.jobs, step) for step in selection.steps.values())
    return _Plan(outcome=combined_state(whole.state(whole.counts()) for whole in wholes))
