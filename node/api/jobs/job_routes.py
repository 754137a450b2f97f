"""Endpoints to submit, show, cancel, hold and explain jobs.

The node that accepts a job becomes its home node. Later requests about the job are forwarded there. Another user's job
is indistinguishable from a missing one, so that IDs reveal nothing.
"""

from __future__ import annotations

import os
import time

from msgspec.structs import replace
from starlette.responses import Response

from node.api.framework.forward import at_home
from node.api.framework.parameters import STRICT, TASKS, WAIT, YES, Parameter
from node.api.framework.redaction import redact_for_caller
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, call, route
from node.api.framework.services import Services
from node.api.jobs import queue
from node.api.jobs.held_tasks import at_home_with_task_details
from node.api.jobs.home_directories import check_home_directories
from node.api.jobs.job_list import read_states
from node.api.jobs.plain_processes import ignored_image, image_warnings
from node.api.jobs.submission_home import HOME, KEY, at_requested_home
from node.api.jobs.warnings import WARNINGS_MAX, warnings_of
from node.api.schema import render
from node.api.schema.documents import (
    ExplanationDocument,
    ForecastDocument,
    JobDocument,
    JobStateDocument,
    SubmittedDocument,
    SubmittedListDocument,
)
from node.api.schema.job_schema import AUTO_NETWORK, JobBody, body_field, read_submission
from node.api.storage.files import require_uploads
from node.base.errors import InvalidValue, NotFound
from node.containers.allocations.resources.host_grants import SCRIPT_CALL
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import CancelJob, Event, HoldJob, ReleaseJob, RequeueJob
from scheduler.model.job import MAX_TASKS_PER_JOB, JobSpec
from scheduler.model.job_warning import JobWarning, warning_code
from scheduler.model.spec.networking import BRIDGE, HOST_NETWORK, Networking
from scheduler.model.spec.user import GROUPS_MAX, HOST_IMAGE
from scheduler.settings.privilege import clamp_priority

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
    at=at_requested_home,
    responses=(ResponseType((SubmittedDocument, SubmittedListDocument), 201), ResponseType(ForecastDocument)),
    body_type=(JobBody, list[JobBody]),
    status=201,
)
async def submit(context: RequestContext) -> SubmittedDocument | SubmittedListDocument | Response:
    """Submit a job or a list of jobs. A list is accepted or rejected as a whole."""
    read = read_submission(await context.body())
    work = (
        complete_spec(context, read) if isinstance(read, JobSpec) else [complete_spec(context, each) for each in read]
    )
    work, permission_warnings = apply_permissions(context, work)
    services, owner, key = context.services, context.principal.name, idempotency_key(context)
    if context.flag("attached"):
        if not isinstance(work, JobSpec):
            raise InvalidValue("attached", "a list", "Only a single job can be attached.")
        work = replace(work, attached=True)
    if context.flag("test_only"):
        if context.flag("strict"):
            await warnings_of(context, work)
        return await queue.forecast(context, work)
    specs = [work] if isinstance(work, JobSpec) else work
    await require_uploads(services, owner, specs)
    ignored = image_warnings(services, specs)[:WARNINGS_MAX]
    warnings = [*await warnings_of(context, work), *permission_warnings, *ignored]
    warning_fields = {"warnings": list(map(str, warnings)), "warning_codes": list(map(warning_code, warnings))}
    try:
        if isinstance(work, JobSpec):
            job_id = await services.jobs.submit(owner, work, key)
            return SubmittedDocument(id=job_id, home=services.node, **warning_fields)
        ids = await services.jobs.submit_all(owner, work, key)
        return SubmittedListDocument(ids=ids, home=services.node, **warning_fields)
    except InvalidSpec as error:
        raise InvalidValue(body_field(error.field), error.value, error.expected) from None


def apply_permissions(
    context: RequestContext, work: JobSpec | list[JobSpec]
) -> tuple[JobSpec | list[JobSpec], list[JobWarning]]:
    """Restrict jobs to the caller's permissions. Return the jobs and deduplicated warnings about what was removed.

    Raises InvalidValue if a job is not allowed.
    """
    jobs, warnings = [work] if isinstance(work, JobSpec) else work, dict[JobWarning, None]()
    if any(each.user is not None and len(each.user.groups) == GROUPS_MAX for each in jobs):
        text = (
            f"the job runs with only the first {GROUPS_MAX} groups of your account, so it cannot access files of other "
            "groups"
        )
        warnings[JobWarning(text, "")] = None
    if context.principal.operator:
        return work, list(warnings)
    for each in jobs:
        check_home_directories(context.services, context.principal.name, each)
    restricted = [clamp_priority(each) for each in jobs]
    warnings |= dict.fromkeys(each for _, job_warnings in restricted for each in job_warnings)
    specs = [spec for spec, _ in restricted]
    return specs[0] if isinstance(work, JobSpec) else specs, list(warnings)[:WARNINGS_MAX]


def complete_spec(context: RequestContext, spec: JobSpec) -> JobSpec:
    """Return the spec with its host user (never root) and network mode filled in.

    A job with the `auto` network mode uses the host network if it is allowed to. Raises InvalidValue if this node may
    not send notifications to the job's address.
    """
    account = context.principal.account
    needs_host_user = spec.script is not None or HOST_IMAGE in (spec.image, spec.network)
    if needs_host_user and account is not None and account.uid != 0:
        spec = replace(spec, user=account)
    elif (
        spec.image == HOST_IMAGE
        and context.principal.admin
        and (spec.script is None or spec.script.stdout == os.devnull)
    ):
        # That account cannot write a script's output file into the submitter's directory.
        spec = replace(spec, user=context.services.admin_account)
    context.services.check_notify(spec, account is not None or context.principal.operator)
    if spec.network != AUTO_NETWORK:
        return spec
    use_host_network = context.services.host_network and spec.user is not None and spec.networking == Networking()
    return replace(spec, network=HOST_NETWORK if use_host_network else BRIDGE)


def idempotency_key(context: RequestContext) -> str:
    """Return the request's idempotency key, or "" if there is none."""
    key = (context.declares("key") and context.text("key")) or context.request.headers.get("idempotency-key", "")
    if len(key) > KEY_LENGTH_MAX or not (key.isascii() and key.isprintable()):
        raise InvalidValue("Idempotency-Key", key, f"Use at most {KEY_LENGTH_MAX} printable ASCII characters.")
    return key


@route(
    "GET /v1/jobs/{id}",
    WAIT,
    TASKS,
    Parameter("state", "string", "only tasks in these states, such as `failed,lost`"),
    Parameter("first", "integer", "number of tasks to skip", MAX_TASKS_PER_JOB),
    Parameter.up_to("count", "maximum number of tasks", TASKS_SHOWN_MAX, low=0),
    at=at_home_with_task_details,
)
async def show(context: RequestContext) -> JobDocument:
    """Show a job and its tasks. With `wait_s`, respond when the job finishes or the time expires."""
    wait_s, jobs, job_id = context.wait_s(), context.services.jobs, context.job.id
    first, count = context.integer("first"), context.integer("count")
    states = read_states(context.text("state"))
    if wait_s:
        with context.services.long_polls.by(context.principal.name):
            await jobs.wait(job_id, wait_s)
    view = jobs.machine.job(job_id, first, count, context.tasks, states)
    warnings = ignored_image(context.services, view.spec, (task.node for task in view.tasks))
    return redact_for_caller(context, render.job(view, warnings))


@route("DELETE /v1/jobs/{id}", TASKS, at=at_home, status=202)
async def cancel(context: RequestContext) -> JobStateDocument:
    """Cancel the running and pending tasks of a job, or the selected tasks."""
    return await _apply_event(context, CancelJob(context.job.id, time.time(), context.tasks, context.principal.name))


@route("POST /v1/jobs/{id}/hold", TASKS, at=at_home, status=202)
async def hold(context: RequestContext) -> JobStateDocument:
    """Prevent a job's pending tasks from starting."""
    return await _apply_event(
        context, HoldJob(context.job.id, _as_operator(context), context.tasks, context.principal.name)
    )


@route("POST /v1/jobs/{id}/release", TASKS, at=at_home, status=202)
async def release(context: RequestContext) -> JobStateDocument:
    """Release a hold. Only an operator can release an operator's hold."""
    return await _apply_event(
        context, ReleaseJob(context.job.id, _as_operator(context), context.tasks, context.principal.name)
    )


@route("POST /v1/jobs/{id}/requeue", TASKS, at=at_home, status=202)
async def requeue(context: RequestContext) -> JobStateDocument:
    """Stop a job's running tasks and queue them again."""
    return await _apply_event(context, RequeueJob(context.job.id, context.tasks, context.principal.name))


def _as_operator(context: RequestContext) -> bool:
    return context.principal.operator and context.job.owner != context.principal.name


async def _apply_event(context: RequestContext, event: Event) -> JobStateDocument:
    await context.services.jobs.request(event)
    return JobStateDocument(context.job.id, context.services.jobs.machine.job(context.job.id, 0, 0).state)


@route("GET /v1/jobs/{id}/explain", TASKS, at=at_home_with_task_details)
async def explain(context: RequestContext) -> ExplanationDocument:
    """Explain why a job or the selected tasks are pending, or how they were placed."""
    jobs, job_id = context.services.jobs, context.job.id
    document = render.explanation(jobs.explain(job_id))
    if context.tasks:
        document = render.explained_tasks(document, jobs.machine.job(job_id, 0, TASKS_EXPLAINED_MAX, context.tasks))
    return redact_for_caller(context, document)


@route("GET /v1/jobs/{id}/script", at=at_home, responses=(ResponseType("text/plain"),))
async def script(context: RequestContext) -> Response:
    """Return a job's batch script as it was submitted."""
    text = context.services.jobs.machine.script(context.job.id)
    if not text:
        raise NotFound(f"Job {context.job.id} has no script, because it was submitted as a command.")
    return Response(text, media_type="text/plain; charset=utf-8")


@call(SCRIPT_CALL)
async def send_script(services: Services, payload: bytes) -> bytes:
    """Return a job's script to an executing node. This is used for scripts that are too large to send with a task."""
    if not payload.isdigit():
        raise InvalidValue("job", payload[:20].decode("ascii", "replace"), "Use a job ID.")
    return services.jobs.machine.script(int(payload)).encode()
