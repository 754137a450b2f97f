"""Endpoints to submit a workflow and to rerun finished jobs. Both accept all of their jobs or none."""

import re
import time
from collections.abc import Callable
from graphlib import CycleError, TopologicalSorter
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from node.api.framework.forward import STATE_POLL_S, at_home
from node.api.framework.host_accounts import require_account
from node.api.framework.parameters import STRICT
from node.api.framework.request import RequestContext
from node.api.framework.routes import LocalHandler, route
from node.api.jobs.admission import Work, admit
from node.api.jobs.admission_context import Submitter
from node.api.jobs.job_routes import KEY_LENGTH_MAX, idempotency_key
from node.api.jobs.rerun_changes import (
    describe_lost_increases,
    describe_old_copies,
    require_same_shape,
    with_changes,
    with_links,
    with_uploads,
    without_lost_checkpoints,
    without_missed_deadlines,
)
from node.api.jobs.submission_home import HOME, KEY, at_requested_home
from node.api.jobs.warnings import WARNINGS_MAX
from node.api.schema.job_schema import JobBody, job_spec
from node.base.errors import Conflict, InvalidValue, NotPermitted
from node.base.notation.task_ranges import parse_ranges
from node.driver.home_service import HomeService
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.origins import keeping_output
from scheduler.home.reruns import arrays_with_cancelled_tasks, completing_rerun, continuation
from scheduler.home.workflows import Step, plan_rerun
from scheduler.model.errors import InvalidSpec
from scheduler.model.formatting import did_you_mean
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.job_warning import WarningText, as_advice, warning_fields
from scheduler.model.spec.queueing import DEPENDENCIES_MAX, Unmet
from scheduler.model.workflow_id import NEW_WORKFLOW, workflow_id
from scheduler.settings.resubmission import as_submitted

STEPS_MAX = 10_000
CHECKPOINT_WAIT_S = 5.0
"""Half of the time for which another node waits for the response of a job's home node."""


class StepBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One step of a workflow. It starts after the steps in `needs` have succeeded, with their artifacts."""

    job: JobBody
    needs: tuple[str, ...] = ()


class WorkflowBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The steps of a workflow by name. Each job is named after its step."""

    jobs: dict[str, StepBody]
    submitter: Submitter | None = None


class RerunBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """`failed` repeats only what did not succeed. `key` is an idempotency key, which makes the request repeatable.

    `tasks` repeats only these finished tasks of an array, such as `3` or `0-9,20`.
    `requeue` acts like `scontrol requeue`: a script has the first job's Slurm IDs, and overwrites its output files.
    `new_ids` selects whether a script gets its own Slurm IDs. By default, it does unless `failed`, `tasks` or
    `requeue` is set.
    `hold` holds the first of the new jobs.
    `memory_bytes` and `time_limit_s` replace the values of the job in the path, but not those of other steps.
    `uploads` maps the digest of an upload to the digests that replace it. Only the job's owner can use it.
    `workflow` has the corrected definitions for the steps that `failed` repeats. Only the job's owner can use it.
    """

    failed: bool = False
    key: str = ""
    tasks: str = ""
    requeue: bool = False
    hold: bool = False
    new_ids: bool | None = None
    memory_bytes: int | None = None
    time_limit_s: float | None = None
    uploads: dict[str, tuple[str, ...]] = {}
    workflow: WorkflowBody | None = None


class NamedJobsDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The IDs of accepted jobs by name, in dependency order.

    `dependents` has the new IDs of the jobs outside a workflow that the repeated job's failure had cancelled.
    `workflow` is the ID of the jobs' workflow, unless release 0.10 or an earlier one has accepted that.
    """

    jobs: dict[str, int]
    home: str
    workflow: int = 0
    dependents: list[int] = []
    warnings: list[WarningText] = []
    warning_codes: list[str] = []


@route("POST /v1/workflows", STRICT, HOME, KEY, at=at_requested_home, status=201)
async def submit_workflow(context: RequestContext, body: WorkflowBody) -> NamedJobsDocument:
    """Submit a workflow. If a step does not succeed, the steps that depend on it are cancelled."""
    names = _dependency_order(body.jobs)
    positions = {name: position for position, name in enumerate(names)}
    steps: list[Step] = []
    for name in names:
        dependencies = dict.fromkeys(body.jobs[name].needs)
        needs = tuple(positions[dependency] for dependency in dependencies)
        steps.append(Step(_step_spec(name, body.jobs[name], NEW_WORKFLOW), needs))
    ids, warnings = await _submit_steps(context, body, steps, idempotency_key(context))
    jobs = dict(zip(names, ids, strict=True))
    first_job = await context.services.jobs.find(ids[0])
    return NamedJobsDocument(
        jobs=jobs,
        home=context.services.node,
        workflow=workflow_id(first_job.spec.workflow, first_job.id),
        **warning_fields(warnings[:WARNINGS_MAX]),
    )


async def _submit_steps(
    context: RequestContext, body: WorkflowBody, steps: list[Step], key: str, check: Callable[[], None] = lambda: None
) -> tuple[list[int], list[WarningText]]:
    """Admit and submit new or corrected steps. `check` runs after the admission, and can refuse them."""
    requested = [step.spec for step in steps]

    async def commit(specs: list[JobSpec]) -> list[int]:
        check()
        for position, step in enumerate(requested):
            # A step that receives artifacts starts in its work directory, and not in the submitter's.
            if step.script is None and any(body.jobs[name].job.files.artifacts for name in body.jobs[step.name].needs):
                specs[position] = replace(specs[position], script=None)
        return await context.services.jobs.submit_all(context.principal.name, specs, key, steps)

    try:
        return await admit(context, Work.JOB, requested, commit, submitter=body.submitter)
    except InvalidValue as error:
        # Admission identifies a job by its position, as in `[2].image`, but the request has names.
        field = re.sub(r"^\[(\d+)]", lambda match: f"jobs.{requested[int(match[1])].name}", error.field)
        raise error.for_field(field) from None


def _dependency_order(steps: dict[str, StepBody]) -> list[str]:
    """Return the names of the steps, each after those that it needs. Raises InvalidValue if there is no such order."""
    if not 1 <= len(steps) <= STEPS_MAX:
        raise InvalidValue("jobs", f"{len(steps)} steps", f"A workflow must have 1 to {STEPS_MAX:,} steps.")
    for name, step in steps.items():
        for dependency in step.needs:
            if dependency not in steps:
                expected = f"There is no such step.{did_you_mean(dependency, steps)}"
                raise InvalidValue(f"jobs.{name}.needs", dependency, expected)
        if len(step.needs) + len(step.job.queueing.after) > DEPENDENCIES_MAX:
            expected = f"A step can have at most {DEPENDENCIES_MAX:,} dependencies. Combine steps into an array."
            raise InvalidValue(f"jobs.{name}.needs", f"{len(step.needs)} steps", expected)
    try:
        return list(TopologicalSorter({name: step.needs for name, step in steps.items()}).static_order())
    except CycleError as error:
        _message, dependencies_first = error.args
        cycle = dependencies_first[::-1]
        expected = f"The steps form a cycle: {' needs '.join(cycle)}."
        raise InvalidValue(f"jobs.{cycle[0]}.needs", cycle[1], expected) from None


def _step_spec(name: str, step: StepBody, workflow: str) -> JobSpec:
    spec = job_spec(replace(step.job, name=name), f"jobs.{name}.")
    if spec.kind is not JobKind.BATCH:
        raise InvalidValue(f"jobs.{name}.kind", spec.kind.value, "The steps of a workflow must be batch jobs.")
    if step.needs and spec.queueing.after_any:
        raise InvalidValue(f"jobs.{name}.needs", list(step.needs), "Do not combine it with alternative dependencies.")
    return replace(spec, workflow=workflow, queueing=replace(spec.queueing, unmet=Unmet.CANCEL))


async def _at_real_home(context: RequestContext, handle_locally: LocalHandler) -> Any:
    """Like `at_home`, but the handler gets the home's own services even if the job is archived."""
    services = context.services

    async def handle() -> Any:
        context.services = services
        return await handle_locally()

    return await at_home(context, handle)


async def _with_relatives(home: HomeService, job_id: int) -> Callable[[], JobTable]:
    """Return a function that returns the current jobs in the ledger, and the archived ones that a rerun concerns."""
    job = await home.find(job_id)
    owned = home.machine.jobs_of(job.record.owner)  # These may be archived during the request.
    archived = await home.archive.relatives(job) if home.archive is not None else []

    def table() -> JobTable:
        jobs = JobTable()
        jobs.extend([*home.machine.jobs_of(job.record.owner), *owned, job, *archived])
        return jobs

    return table


def _has_same_ids(context: RequestContext, body: RerunBody) -> bool:
    """Return whether a rerun has the Slurm IDs of its first job. Raises InvalidValue for contradictory options."""
    if body.new_ids is None:
        return body.requeue or bool(body.tasks) or body.failed
    if body.new_ids and body.requeue:
        raise InvalidValue("new_ids", True, "A requeued job keeps its IDs. Omit `requeue`.")
    if not body.new_ids and not body.failed and context.job.spec.workflow:
        raise InvalidValue("new_ids", False, "A workflow keeps its IDs only if just its failed steps are repeated.")
    return not body.new_ids


def _requested_specs(
    context: RequestContext, body: RerunBody, steps: list[Step]
) -> tuple[list[JobSpec], list[WarningText]]:
    """Return the specs to admit for the steps of a rerun, and the warnings about them."""
    home = context.services.jobs
    specs = [as_submitted(home.machine.cluster_settings, step.spec) for step in steps]
    specs = with_changes(specs, context.job.spec, memory_bytes=body.memory_bytes, time_limit_s=body.time_limit_s)
    specs, warnings = without_missed_deadlines(specs, time.time())
    if body.uploads and context.principal.name != context.job.owner:
        raise NotPermitted(f"Cannot replace the files of job {context.job.id}. Only its owner can do that.")
    for spec in specs if body.uploads else ():
        action = f"replace the files of job {context.job.id}"
        require_account(context.services.admission, context.principal, spec, action)
    warnings += map(as_advice, describe_old_copies(specs, body.uploads))
    specs = [with_uploads(spec, body.uploads) for spec in specs]
    if body.hold:
        specs[0] = replace(specs[0], queueing=replace(specs[0].queueing, hold=True))
    if body.requeue:
        return specs, warnings
    return [keeping_output(spec) for spec in specs], warnings


def _corrected_steps(context: RequestContext, body: RerunBody, table: JobTable, steps: list[Step]) -> list[Step]:
    """Return a rerun's steps with their new definitions, linked to the steps that are not repeated."""
    job = context.job
    assert body.workflow is not None
    if context.principal.name != job.owner:
        raise NotPermitted(f"Cannot change the steps of job {job.id}. Only its owner can do that.")
    if not job.spec.workflow:
        raise Conflict(f"Cannot correct the steps of job {job.id}, because it is not part of a workflow.")
    if body != RerunBody(failed=True, key=body.key, workflow=body.workflow):
        raise InvalidValue("failed", body.failed, "Use `workflow` with `failed`, and without other changes.")
    definitions = body.workflow.jobs
    specs = {name: _step_spec(name, step, job.spec.workflow) for name, step in definitions.items()}
    require_same_shape(table, job.spec.workflow, specs, {name: step.needs for name, step in definitions.items()})
    return [step._replace(spec=with_links(specs[step.spec.name], step.spec)) for step in steps]


def _describe_earlier_rerun(job_id: int, earlier: Job, body: RerunBody) -> str:
    has_changes = body.memory_bytes is not None or body.time_limit_s is not None or body.workflow is not None
    if has_changes and not earlier.finished:
        advice = f"to change its request, run `fofoca job cancel {earlier.id}` and repeat this command"
    else:
        advice = "omit --failed to run it again"
    return f"nothing was submitted, because job {job_id} was already rerun as job {earlier.id} ({advice})"


async def _resubmit(home: HomeService, owner: str, steps: list[Step], key: str) -> list[int]:
    try:
        return await home.resubmit(owner, steps, key)
    except InvalidSpec as error:
        # The home identifies a job by its position, as in `[0].time_limit_s`, but the request has no list.
        field = re.sub(r"^\[\d+]\.", "", error.field)
        raise InvalidSpec(field, error.value, error.expected, code=error.error_code) from None


async def _wait_for_checkpoints(home: HomeService, job_id: int) -> None:
    """Wait briefly for a job's cancelled tasks, if a rerun needs the artifacts that they store when they exit."""
    job = await home.find(job_id)
    with trio.move_on_after(CHECKPOINT_WAIT_S):
        while job.spec.files.resume_reruns and job.finished and job.stopping:  # noqa: ASYNC110 (no event reports it)
            await trio.sleep(STATE_POLL_S)


@route("POST /v1/jobs/{id}/rerun", at=_at_real_home, status=201)
async def rerun(context: RequestContext, body: RerunBody) -> NamedJobsDocument:
    """Submit a finished job again as a new job. For a step of a workflow, this applies to the whole workflow."""
    services = context.services
    owner = context.job.owner
    if len(body.key) > KEY_LENGTH_MAX:
        raise InvalidValue("key", body.key, f"Use at most {KEY_LENGTH_MAX} characters.")
    if context.job.id != int(context.path("id")):
        raise InvalidValue("id", context.path("id"), f"This is a task of array {context.job.id}. Use the array's ID.")
    tasks = parse_ranges(body.tasks, "tasks") if body.tasks else ()
    same_ids = _has_same_ids(context, body)

    await _wait_for_checkpoints(services.jobs, context.job.id)
    ids = await services.jobs.submitted_with(owner, body.key)
    warnings = list[WarningText]()
    related_jobs = await _with_relatives(services.jobs, context.job.id)
    if not ids and body.failed and not tasks:
        table = related_jobs()
        earlier_rerun = continuation(table, table[context.job.id])
        earlier_rerun = earlier_rerun or completing_rerun(table, table[context.job.id])
        if earlier_rerun is not None:
            ids = [earlier_rerun.id]
            warnings = [as_advice(_describe_earlier_rerun(context.job.id, earlier_rerun, body))]
    if not ids:

        def plan() -> list[Step]:
            table = related_jobs()
            return plan_rerun(
                table,
                table[context.job.id],
                failed_only=body.failed,
                new_workflow=NEW_WORKFLOW,
                tasks=tasks,
                same_ids=same_ids,
            )

        def require_same_plan() -> None:
            if not services.jobs.has_rerun(owner, body.key) and plan() != steps:
                raise Conflict(f"Cannot rerun job {context.job.id}: its workflow has just changed. Try again.")

        async def commit(specs: list[JobSpec]) -> list[int]:
            require_same_plan()
            admitted = [step._replace(spec=spec) for spec, step in zip(specs, steps, strict=True)]
            return await _resubmit(services.jobs, owner, admitted, body.key)

        steps = plan()
        table = related_jobs()
        if body.workflow is not None:
            corrected = _corrected_steps(context, body, table, steps)
            ids, warnings = await _submit_steps(context, body.workflow, corrected, body.key, require_same_plan)
        else:
            requested, notes = _requested_specs(context, body, steps)
            planned = [step.spec for step in steps]
            notes += map(as_advice, describe_lost_increases(table, table[context.job.id], planned, requested))
            requested = [await without_lost_checkpoints(services.files, owner, spec) for spec in requested]
            work = requested[0] if len(requested) == 1 else requested
            ids, warnings = await admit(context, Work.RERUN, work, commit, owner=owner)
            warnings = [*warnings, *notes]
        table = related_jobs()
        warnings += [
            as_advice(
                f"the tasks of job {array.id} that its aftercorr dependency cancelled were not submitted again "
                f"(run `fofoca job rerun {array.id} --failed` once that job has finished)"
            )
            for array in arrays_with_cancelled_tasks(table, table[context.job.id])
        ]
    first_job = await services.jobs.find(ids[0])
    count = len(ids) if first_job.spec.workflow else 1
    jobs = {(await services.jobs.find(job_id)).spec.name: job_id for job_id in ids[:count]}
    return NamedJobsDocument(
        jobs=jobs,
        home=services.node,
        workflow=workflow_id(first_job.spec.workflow, first_job.id),
        dependents=ids[count:],
        **warning_fields(warnings),
    )
