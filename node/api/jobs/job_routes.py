"""Endpoints to submit, show, cancel, hold and explain jobs.

The node that accepts a job becomes its home node. Later requests about the job are forwarded there. Another user's job
is indistinguishable from a missing one, so that IDs reveal nothing.
"""

from collections import Counter

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from node.api.framework.forward import at_home
from node.api.framework.parameters import OF_USER, PINS, STRICT, TASKS, WAIT, YES, Parameter
from node.api.framework.redaction import redact_for_caller
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, call, route
from node.api.framework.services import Services
from node.api.jobs import queue
from node.api.jobs.admission import Work, admit
from node.api.jobs.admission_context import SubmissionBody, read_work
from node.api.jobs.blocking_services import with_blocking_services
from node.api.jobs.held_tasks import at_home_with_task_details
from node.api.jobs.job_actions import Action, JobActionBody, change_local_jobs, job_change
from node.api.jobs.job_list import read_states
from node.api.jobs.places import with_place
from node.api.jobs.submission_home import HOME, KEY, at_requested_home
from node.api.jobs.whole_documents import whole_document
from node.api.jobs.wholes import RERUNS, at_home_or_whole, require_all_runs, selected_workflow, wants_whole
from node.api.schema import render
from node.api.schema.documents import (
    ExplanationDocument,
    ForecastDocument,
    JobDocument,
    JobStateDocument,
    SubmittedDocument,
    SubmittedListDocument,
)
from node.api.schema.job_schema import JobBody
from node.base.errors import InvalidValue, NotFound
from node.base.notation.task_ranges import format_ranges
from node.containers.allocations.resources.host_grants import SCRIPT_CALL
from scheduler.model.events import Event, RequeueJob
from scheduler.model.job import MAX_TASKS_PER_JOB, JobSpec
from scheduler.model.job_warning import warning_fields
from scheduler.settings.change import repetition

TASKS_SHOWN_MAX = 10_000
KEY_LENGTH_MAX = 200
TASKS_EXPLAINED_MAX = 100


@route(
    "POST /v1/jobs",
    Parameter("test_only", YES, "report where and when the job would start, without submitting it"),
    Parameter("attached", YES, "a client reads all output, and the tasks block until it does"),
    STRICT,
    HOME,
    KEY,
    PINS,
    OF_USER,
    at=at_requested_home,
    responses=(ResponseType((SubmittedDocument, SubmittedListDocument), 201), ResponseType(ForecastDocument)),
    body_type=(SubmissionBody, list[JobBody]),
    status=201,
)
async def submit(context: RequestContext) -> SubmittedDocument | SubmittedListDocument | Response:
    """Submit a job or a list of jobs. A list is accepted or rejected as a whole."""
    work, submitter = read_work(await context.body())
    services = context.services
    owner = context.owner_named()
    key = idempotency_key(context)
    if context.flag("attached"):
        if not isinstance(work, JobSpec):
            raise InvalidValue("attached", "a list", "Only a single job can be attached.")
        work = replace(work, attached=True)
    if context.flag("test_only"):
        if not isinstance(work, JobSpec):
            raise InvalidValue("test_only", "a list", "A test submission must contain exactly one job.")
        forecast, _ = await admit(
            context,
            Work.JOB,
            work,
            lambda specs: queue.forecast(context, owner, specs[0]),
            owner=owner,
            dry_run=True,
            submitter=submitter,
        )
        return forecast
    if isinstance(work, JobSpec):
        job_id, warnings = await admit(
            context,
            Work.JOB,
            work,
            lambda specs: services.jobs.submit(owner, specs[0], key, context.pins()),
            owner=owner,
            submitter=submitter,
        )
        return SubmittedDocument(id=job_id, home=services.node, **warning_fields(warnings))
    ids, warnings = await admit(
        context, Work.JOB, work, lambda specs: services.jobs.submit_all(owner, specs, key), owner=owner
    )
    return SubmittedListDocument(ids=ids, home=services.node, **warning_fields(warnings))


def idempotency_key(context: RequestContext) -> str:
    """Return the request's idempotency key, or "" if there is none."""
    key = context.text("key") if context.declares("key") else ""
    if not key:
        key = context.request.headers.get("idempotency-key", "")
    if len(key) > KEY_LENGTH_MAX or not (key.isascii() and key.isprintable()):
        raise InvalidValue("Idempotency-Key", key, f"Use at most {KEY_LENGTH_MAX} printable ASCII characters.")
    return key


@route(
    "GET /v1/jobs/{id}",
    WAIT,
    TASKS,
    Parameter("state", "string", "only tasks in these states, such as `failed,lost`"),
    RERUNS,
    Parameter("ranks", YES, "in an array of gangs, list all members of each element"),
    Parameter("first", "integer", "number of tasks to skip", MAX_TASKS_PER_JOB),
    Parameter.up_to("count", "maximum number of tasks", TASKS_SHOWN_MAX, low=0),
    at=at_home_with_task_details,
)
async def show(context: RequestContext) -> JobDocument:
    """Show a job and its tasks. With `wait_s`, respond when the job finishes or the time expires."""
    wait_s = context.wait_s()
    jobs = context.services.jobs
    job_id = context.job.id
    first = context.integer("first")
    count = context.integer("count")
    states = read_states(context.text("state"))
    ranks = context.flag("ranks")
    if wants_whole(context):
        return redact_for_caller(context, await whole_document(context, first, count, states, ranks=ranks))
    if context.flag("reruns") and context.seconds("wait_s") is not None:  # Such a caller acts on the result.
        require_all_runs(context)
    if wait_s:
        with context.services.long_polls.by(context.principal.name):
            await jobs.wait(job_id, wait_s)
    view = jobs.machine.job(job_id, first, count, context.tasks, states, ranks=ranks)
    return redact_for_caller(context, render.job(view))


@route("DELETE /v1/jobs/{id}", TASKS, RERUNS, at=at_home_or_whole, status=202)
async def cancel(context: RequestContext) -> JobStateDocument:
    """Cancel the running and pending tasks of a job, or the selected tasks."""
    if wants_whole(context):
        return await _change_whole(context, "cancel")
    return await _apply_event(context, job_change("cancel", context.principal, context.job, context.tasks))


@route(
    "POST /v1/jobs/{id}/hold",
    TASKS,
    Parameter("special_exit", ("0", "1"), "show an owner's hold of the whole job as SPECIAL_EXIT in Slurm's commands"),
    RERUNS,
    at=at_home_or_whole,
    status=202,
)
async def hold(context: RequestContext) -> JobStateDocument:
    """Prevent a job's pending tasks from starting."""
    if wants_whole(context):
        context.refuse("special_exit", because="it applies to a single job")
        return await _change_whole(context, "hold")
    event = job_change("hold", context.principal, context.job, context.tasks)
    return await _apply_event(context, msgspec.structs.replace(event, special_exit=context.flag("special_exit")))


@route("POST /v1/jobs/{id}/release", TASKS, RERUNS, at=at_home_or_whole, status=202)
async def release(context: RequestContext) -> JobStateDocument:
    """Release a hold. Only an operator can release an operator's hold."""
    if wants_whole(context):
        return await _change_whole(context, "release")
    return await _apply_event(context, job_change("release", context.principal, context.job, context.tasks))


@route("POST /v1/jobs/{id}/requeue", TASKS, at=at_home, status=202)
async def requeue(context: RequestContext) -> JobStateDocument:
    """Stop a job's running tasks and queue them again."""
    event = RequeueJob(context.job.id, context.tasks, context.principal.name)
    change = repetition(context.job.spec, grows=False)
    document, _ = await admit(context, Work.JOB, change, lambda _: _apply_event(context, event))
    return document


async def _change_whole(context: RequestContext, action: Action) -> JobStateDocument:
    id_ = selected_workflow(context) or context.job.id
    selector = f"{id_}.{format_ranges(context.tasks)}" if context.tasks else str(id_)
    (outcome,) = await change_local_jobs(context, JobActionBody(action, [selector], whole=True))
    if isinstance(outcome, Exception):
        raise outcome
    return JobStateDocument(id_, outcome)


async def _apply_event(context: RequestContext, event: Event) -> JobStateDocument:
    await context.services.jobs.request(event)
    view = context.services.jobs.machine.job(context.job.id, first=0, count=0)
    return JobStateDocument(context.job.id, view.state)


@route("GET /v1/jobs/{id}/explain", TASKS, at=at_home_with_task_details)
async def explain(context: RequestContext) -> ExplanationDocument:
    """Explain why a job or the selected tasks are pending, or how they were placed."""
    jobs = context.services.jobs
    job_id = context.job.id
    document = with_blocking_services(context, render.explanation(jobs.explain(job_id)))
    if context.tasks:
        view = jobs.machine.job(job_id, 0, TASKS_EXPLAINED_MAX, context.tasks)
        states = Counter(task.state for task in view.tasks)
        if len(view.tasks) == TASKS_EXPLAINED_MAX:
            states = jobs.machine.task_states(job_id, context.tasks)
        document = render.explained_tasks(document, view, context.tasks, states)
    return redact_for_caller(context, await with_place(context, document))


@route("GET /v1/jobs/{id}/script", at=at_home, responses=(ResponseType("text/plain"),))
async def script(context: RequestContext) -> Response:
    """Return a job's batch script as it was submitted."""
    text = context.services.jobs.machine.script(context.job.id)
    if not text:
        raise NotFound(f"Job {context.job.id} has no script, because it was submitted as a command.")
    return Response(text, media_type="text/plain; charset=utf-8")


@call(SCRIPT_CALL)
async def send_script(services: Services, job: int) -> str:
    """Return a job's script to an executing node. This is used for scripts that are too large to send with a task."""
    return services.jobs.machine.script(job)
