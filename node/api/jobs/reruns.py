"""The endpoint that runs a job, a sweep or a workflow again, either as it is stored or with new definitions."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from fofoca.sync_manifest import abbreviate
from node.api.framework.forward import STATE_POLL_S
from node.api.framework.host_accounts import require_account
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.jobs.admission import Work, admit
from node.api.jobs.admission_context import SubmissionBody
from node.api.jobs.changed_files import ChangedFiles
from node.api.jobs.job_routes import KEY_LENGTH_MAX
from node.api.jobs.rerun_changes import (
    after_stopping_tasks,
    describe_old_copies,
    with_changes,
    with_uploads,
    without_lost_checkpoints,
    without_missed_deadlines,
)
from node.api.jobs.warnings import WARNINGS_MAX
from node.api.jobs.wholes import at_whole, requested_id, selected_workflow
from node.api.jobs.workflows import (
    NamedJobsDocument,
    PlannedTasksDocument,
    WorkflowBody,
    admit_steps,
    planned_tasks,
    step_specs,
    with_step_name,
)
from node.api.schema.job_schema import JobBody, job_spec
from node.base.errors import Conflict, InvalidValue, NotPermitted
from node.base.notation.task_ranges import format_ranges, parse_ranges
from node.driver.home_service import HomeService
from scheduler.home.edits import plan_edits, with_known_rows
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.origins import keeping_output
from scheduler.home.reruns import arrays_with_cancelled_tasks
from scheduler.home.workflows import Plan, Step, plan_rerun, step_name
from scheduler.model.array_rows import check_rows
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.job_warning import WarningText, as_advice, warning_fields
from scheduler.model.ranges import positions_in, sequence_of, size, subtract_ranges
from scheduler.model.workflow_id import workflow_id
from scheduler.settings.resubmission import as_submitted

CHECKPOINT_WAIT_S = 5.0
"""Half of the time for which another node waits for the response of a job's home node."""


class RerunBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """`failed` repeats only what did not succeed. `key` is an idempotency key, which makes the request repeatable.

    `tasks` repeats only these finished tasks of an array, such as `3` or `0-9,20`.
    `start_from` names steps that run in full although they have succeeded. It needs `failed`.
    `no_resume` starts the tasks without their checkpoints. `test_only` returns the `plan` without submitting it.
    `requeue` acts like `scontrol requeue`: a script has the first job's Slurm IDs, and overwrites its output files.
    `new_ids` selects whether a script gets its own Slurm IDs. By default, it does unless `failed`, `tasks` or
    `requeue` is set.
    `hold` holds the first of the new jobs.
    `memory_bytes` and `time_limit_s` replace the values of the job in the path, but not those of other steps.
    `uploads` maps the digest of an upload to the digests that replace it. Only the job's owner can use it.
    `job` or `workflow` is a new definition, with which `failed` also runs new and outdated tasks. Only the job's owner
    can use it. A change to `ignored_files` in a copy of a directory, or to a script's `inherited_variables`, outdates
    no task.
    """

    failed: bool = False
    key: str = ""
    tasks: str = ""
    start_from: tuple[str, ...] = ()
    no_resume: bool = False
    test_only: bool = False
    requeue: bool = False
    hold: bool = False
    new_ids: bool | None = None
    memory_bytes: int | None = None
    time_limit_s: float | None = None
    uploads: dict[str, tuple[str, ...]] = {}
    job: SubmissionBody | None = None
    workflow: WorkflowBody | None = None
    ignored_files: tuple[str, ...] = ()
    inherited_variables: tuple[str, ...] = ()


class _Submitted(NamedTuple):
    steps: list[Step]
    ids: list[int]
    removed: Sequence[PlannedTasksDocument] = ()


@route("POST /v1/jobs/{id}/rerun", at=at_whole, status=201)
async def rerun(context: RequestContext, body: RerunBody) -> NamedJobsDocument:
    """Run tasks of a job again, as a new job. For a step of a workflow, this applies to the whole workflow."""
    home = context.services.jobs
    if len(body.key) > KEY_LENGTH_MAX:
        raise InvalidValue("key", body.key, f"Use at most {KEY_LENGTH_MAX} characters.")
    if requested_id(context) not in (context.job.id, selected_workflow(context)) or "." in context.path("id"):
        raise InvalidValue("id", context.path("id"), f"This is a task of array {context.job.id}. Use the array's ID.")
    if body.start_from and not body.failed:
        raise InvalidValue("start_from", list(body.start_from), "Use it with `failed`.")
    job = await home.find(context.job.id)
    # A plan builds on all earlier runs, so two reruns of one whole take turns.
    whole = job.spec.workflow or job.record.first_run
    async with context.services.merge_locks.setdefault(f"rerun {whole}", trio.Lock()):
        if ids := await home.submitted_with(job.owner, body.key):
            return await _accepted(context, job, _Submitted([], ids), [])
        related_jobs = await _with_relatives(home, job)
        await _wait_for_checkpoints(related_jobs(), job)
        jobs = related_jobs()
        is_edited = body.job is not None or body.workflow is not None
        submit = _submit_edited if is_edited else _submit_stored
        submitted, warnings = await submit(context, body, jobs, jobs[job.id])
    return await _accepted(context, job, submitted, warnings)


async def _with_relatives(home: HomeService, job: Job) -> Callable[[], JobTable]:
    """Return a function that returns the current jobs in the ledger, and the archived ones that a rerun concerns."""
    owned = home.machine.jobs_of(job.owner)  # These may be archived during the request.
    archived = await home.archive.relatives(job) if home.archive is not None else []

    def table() -> JobTable:
        jobs = JobTable()
        jobs.extend([*home.machine.jobs_of(job.owner), *owned, job, *archived])
        return jobs

    return table


async def _wait_for_checkpoints(jobs: JobTable, job: Job) -> None:
    """Wait briefly for cancelled tasks, if a rerun needs the artifacts that they store when they exit."""
    runs = list(jobs.of_workflow(job.spec.workflow)) or jobs.with_first_run(job.record.first_run)
    with trio.move_on_after(CHECKPOINT_WAIT_S):
        while any(run.spec.files.resumes and run.stopping for run in runs):  # noqa: ASYNC110 (no event reports it)
            await trio.sleep(STATE_POLL_S)


async def _submit(context: RequestContext, body: RerunBody, plan: Plan, specs: Sequence[JobSpec]) -> _Submitted:
    """Submit or test the steps of a plan with their final specs."""
    home, owner = context.services.jobs, context.job.owner
    steps = []
    for step, planned in zip(plan.steps, specs, strict=True):
        spec = await without_lost_checkpoints(context.services.files, owner, planned)
        steps.append(step._replace(spec=after_stopping_tasks(spec, plan.earlier.get(step_name(spec)), time.time())))
    try:
        if body.test_only or not steps:
            home.check_steps(owner, steps)
            return _Submitted(steps, [])
        return _Submitted(steps, await home.resubmit(owner, steps, body.key))
    except InvalidSpec as error:
        field = with_step_name(error.field, specs)
        raise InvalidSpec(field, error.value, error.expected, code=error.error_code) from None


async def _accepted(
    context: RequestContext, job: Job, submitted: _Submitted, warnings: list[WarningText]
) -> NamedJobsDocument:
    runs = [await context.services.jobs.find(job_id) for job_id in submitted.ids]
    count = len(runs) if job.spec.workflow else 1
    named = {run.name: run.id for run in runs[:count] if not _is_removal(run)}
    return NamedJobsDocument(
        jobs=named,
        home=context.services.node,
        workflow=workflow_id(job.spec.workflow, job.id),
        id=0 if job.spec.workflow else next(iter(named.values()), job.id),
        name="" if job.spec.workflow else next(iter(named), job.name),
        plan=planned_tasks(submitted.steps),
        removed=list(submitted.removed),
        dependents=submitted.ids[count:],
        **warning_fields(warnings[: 2 * WARNINGS_MAX]),
    )


def _is_removal(run: Job) -> bool:
    return run.record.whole is not msgspec.UNSET and not positions_in(run.indices, run.record.whole)


# --- Stored definitions


async def _submit_stored(
    context: RequestContext, body: RerunBody, jobs: JobTable, job: Job
) -> tuple[_Submitted, list[WarningText]]:
    plan = Plan(jobs, job, resumes=not body.no_resume)
    tasks = parse_ranges(body.tasks, "tasks") if body.tasks else ()
    same_ids = _has_same_ids(job, body)
    plan_rerun(plan, jobs, job, failed_only=body.failed, same_ids=same_ids, tasks=tasks, starts=body.start_from)
    if not plan.steps:
        return _nothing_failed(body, plan, job)
    requested, notes = _requested_specs(context, body, plan.steps)
    for spec in {spec.image: spec for spec in requested}.values():
        if await context.services.jobs.has_other_image(job.owner, spec):
            advice = f"for the current one, repeat `fofoca submit` with --rerun {job.id}"
            notes.append(as_advice(f"{spec.name} keeps its earlier version of the image {spec.image} ({advice})"))
    notes += (
        as_advice(
            f"the tasks of job {array.id} that its aftercorr dependency cancelled were not submitted again "
            f"(run `fofoca job rerun {array.id} --failed` once that job has finished)"
        )
        for array in arrays_with_cancelled_tasks(jobs, job)
    )
    work = requested[0] if len(requested) == 1 else requested
    commit = partial(_submit, context, body, plan)
    submitted, warnings = await admit(context, Work.RERUN, work, commit, owner=job.owner)
    return submitted, [*warnings, *notes]


def _has_same_ids(job: Job, body: RerunBody) -> bool:
    """Return whether a rerun has the Slurm IDs of its first job. Raises InvalidValue for contradictory options."""
    if body.new_ids is None:
        return body.requeue or bool(body.tasks) or body.failed
    if body.new_ids and body.requeue:
        raise InvalidValue("new_ids", True, "A requeued job keeps its IDs. Omit `requeue`.")
    if not body.new_ids and not body.failed and job.spec.workflow:
        raise InvalidValue("new_ids", False, "A workflow keeps its IDs only if just its failed steps are repeated.")
    return not body.new_ids


def _nothing_failed(body: RerunBody, plan: Plan, job: Job) -> tuple[_Submitted, list[WarningText]]:
    """Return the earlier rerun that covers a job's failures, so that the request is repeatable, or raise Conflict."""
    is_finished = not any(history.unfinished for history in plan.earlier.values())
    latest = plan.earlier[step_name(job.spec)].latest
    if body.test_only:
        return _Submitted([], []), []
    if job.spec.workflow:
        suffix = "" if is_finished else " so far"
        raise Conflict(f"Nothing to rerun: no step in the workflow of job {job.id} has failed{suffix}.")
    if latest.id <= job.id and is_finished:
        raise Conflict(f"Nothing to rerun: job {job.id} succeeded. Omit --failed to run it again.")
    if latest.id <= job.id:
        raise Conflict(f"Cannot rerun job {job.id}, because it has not finished.")
    if (body.memory_bytes is not None or body.time_limit_s is not None) and not is_finished:
        advice = f"to change its request, run `fofoca job cancel {latest.id}` and repeat this command"
    else:
        advice = "omit --failed to run it again"
    text = f"nothing was submitted, because job {job.id} was already rerun as job {latest.id} ({advice})"
    return _Submitted([], [latest.id]), [as_advice(text)]


def _requested_specs(
    context: RequestContext, body: RerunBody, steps: list[Step]
) -> tuple[list[JobSpec], list[WarningText]]:
    """Return the specs to admit for the steps of a rerun, and the warnings about them."""
    home = context.services.jobs
    if selected_workflow(context) and (body.memory_bytes is not None or body.time_limit_s is not None):
        raise Conflict("Cannot change the memory or time of a whole workflow. Use the job ID of a step.")
    specs = [as_submitted(home.machine.cluster_settings, step.spec) for step in steps]
    original = context.job.spec if context.job.spec.workflow else specs[0]
    specs = with_changes(specs, original, memory_bytes=body.memory_bytes, time_limit_s=body.time_limit_s)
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


# --- New definitions


async def _submit_edited(
    context: RequestContext, body: RerunBody, jobs: JobTable, job: Job
) -> tuple[_Submitted, list[WarningText]]:
    home = context.services.jobs
    plan = Plan(jobs, job, resumes=not body.no_resume)
    requested, needs = _new_definitions(context, body, plan, job)
    notes: list[WarningText] = []

    async def commit(admitted: list[JobSpec]) -> _Submitted:
        existing = {history.latest.name: history.latest.spec for history in plan.earlier.values()}
        try:
            specs = await home.resolve_all(job.owner, admitted, existing)
        except InvalidValue as error:
            raise error.for_field(with_step_name(error.field, admitted)) from None
        specs = [_with_own_variables(spec, body.inherited_variables) for spec in specs]
        changed_files = ChangedFiles(body.ignored_files)
        runs = (run for history in plan.earlier.values() for run, _ in history.runs_with(history.current))
        await changed_files.load(context.services.files, job.owner, [*specs, *(run.spec for run in runs)])
        kept = plan_edits(plan, specs, needs, changed_files, body.start_from)
        notes.extend(as_advice(f"{name} keeps its results, although {reason}") for name, reason in kept.items())
        notes.extend(map(as_advice, _describe_remaining_files(plan)))
        if changed_files.new_files:
            text = "finished tasks are not repeated for these new files (if a step reads them, use --from)"
            notes.append(as_advice(f"{text}: {abbreviate(sorted(changed_files.new_files))}"))
        final = [step.spec for step in plan.steps]
        if not home.machine.version.allows(11):
            _require_same_steps(home, plan, needs)
            final = [replace(spec, own_variables=None) for spec in final]
        submitted = await _submit(context, body, plan, [keeping_output(spec) for spec in final])
        if submitted.ids and home.on_submitted is not None:
            await home.on_submitted(final)
        return submitted._replace(removed=list(_removed_tasks(plan)))

    if body.workflow is not None:
        submitted, warnings = await admit_steps(context, body.workflow, requested, commit)
    else:
        submitter = body.job.submitter if body.job is not None else None
        submitted, warnings = await admit(context, Work.JOB, requested[0], commit, submitter=submitter)
    return submitted, [*warnings, *notes]


def _new_definitions(
    context: RequestContext, body: RerunBody, plan: Plan, job: Job
) -> tuple[list[JobSpec], Mapping[str, tuple[str, ...]]]:
    """Return the specs of a request with the indices of their known rows, and the needs of each step."""
    if context.principal.name != job.owner:
        raise NotPermitted(f"Cannot change the definition of job {job.id}. Only its owner can do that.")
    has_changes = body.memory_bytes is not None or body.time_limit_s is not None or body.new_ids is not None
    if not body.failed or has_changes or body.tasks or body.requeue or body.hold or body.uploads:
        raise InvalidValue("failed", body.failed, "Use a new definition with `failed`, and without other changes.")
    if job.spec.workflow and body.job is not None:
        raise Conflict(f"Cannot rerun job {job.id} with a command, because it is part of a workflow. Use --file.")
    if not job.spec.workflow and body.workflow is not None:
        raise Conflict(f"Cannot rerun job {job.id} with a workflow file, because it is not part of a workflow.")
    if body.workflow is not None:
        specs, needs = step_specs(body.workflow, job.spec.workflow)
    else:
        assert body.job is not None
        name = plan.earlier[""].latest.name if body.job.name == JobBody().name else body.job.name
        specs, needs = [job_spec(replace(body.job, name=name), prefix="")], {"": ()}
        if specs[0].kind is not JobKind.BATCH:
            raise InvalidValue("kind", specs[0].kind.value, "A rerun must be a batch job.")
    for spec in specs:
        try:
            check_rows(spec)
        except InvalidSpec as error:
            raise InvalidValue(with_step_name(f"[0].{error.field}", [spec]), error.value, error.expected) from None
    return [with_known_rows(spec, plan.earlier.get(step_name(spec))) for spec in specs], needs


def _removed_tasks(plan: Plan) -> Iterator[PlannedTasksDocument]:
    for step in plan.steps:
        history = plan.earlier.get(step_name(step.spec))
        if history is not None and (removed := subtract_ranges(history.whole, step.whole or ())):
            tasks = format_ranges(removed) if step.whole else ""
            yield PlannedTasksDocument(step=step.spec.name, tasks=tasks, count=size(removed), resumed=0, reason="")


def _describe_remaining_files(plan: Plan) -> Iterator[str]:
    """Yield a warning for each step whose removed tasks have written files that later steps can still read."""
    for step in plan.steps:
        history = plan.earlier.get(step_name(step.spec))
        if history is None or history.latest.spec.files.has_work_directory:
            continue
        removed = subtract_ranges(history.whole, step.whole or ())
        has_results = any(index not in history.failures for index in sequence_of(removed))
        if has_results and history.latest.spec.writes_lasting_files:
            yield f"removed tasks of {step.spec.name} have left their files. Delete those that later steps would read"


def _with_own_variables(spec: JobSpec, inherited: Sequence[str]) -> JobSpec:
    """Mark the variables that a script's submitter has set. The client has merged them with those of its shell."""
    if not spec.is_batch_script:
        return spec
    names = dict(spec.env).keys() - inherited
    return replace(spec, own_variables=tuple(sorted(name for name in names if not name.startswith("SLURM_"))))


def _require_same_steps(home: HomeService, plan: Plan, needs: Mapping[str, tuple[str, ...]]) -> None:
    """Raise VersionTooLow for changes that a home of release 0.10 would not see after a failover."""
    for step in plan.steps:
        history = plan.earlier.get(name := step_name(step.spec))
        if history is None or history.whole != step.whole or plan.needs_of(history.latest) != list(needs[name]):
            home.machine.version.require(11, "a rerun with other rows, steps or needs")
