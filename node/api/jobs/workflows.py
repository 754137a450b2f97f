"""The endpoint to submit a workflow, which accepts all of its steps or none."""

import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from graphlib import CycleError, TopologicalSorter

import msgspec
from msgspec.structs import replace

from node.api.framework.parameters import STRICT, YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.jobs.admission import Work, admit
from node.api.jobs.admission_context import Submitter
from node.api.jobs.job_routes import idempotency_key
from node.api.jobs.submission_home import HOME, KEY, at_requested_home
from node.api.jobs.warnings import WARNINGS_MAX
from node.api.schema.job_schema import JobBody, job_spec
from node.base.errors import InvalidValue
from node.base.notation.task_ranges import format_ranges
from scheduler.home.workflows import Step
from scheduler.model.formatting import did_you_mean
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.job_warning import WarningText, warning_fields
from scheduler.model.ranges import index_ranges, positions_in, size
from scheduler.model.spec.queueing import DEPENDENCIES_MAX, Unmet
from scheduler.model.workflow_id import NEW_WORKFLOW, workflow_id

STEPS_MAX = 10_000


class StepBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One step of a workflow. It starts after the steps in `needs` have succeeded, with their artifacts."""

    job: JobBody
    needs: tuple[str, ...] = ()


class WorkflowBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The steps of a workflow by name. Each job is named after its step."""

    jobs: dict[str, StepBody]
    submitter: Submitter | None = None


class PlannedTasksDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks of one step that run for the same reason.

    `tasks` has their indices, such as `2,5-9`, and is empty outside an array. `resumed` is the number of those that
    continue from a checkpoint.
    """

    step: str
    tasks: str
    count: int
    resumed: int
    reason: str


class NamedJobsDocument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The IDs of accepted jobs by name, in dependency order.

    `dependents` has the new IDs of the jobs outside a workflow that the repeated job's failure had cancelled.
    `workflow` is the ID of the jobs' workflow, unless release 0.10 or an earlier one has accepted that.
    `plan` has the tasks that a rerun or a test runs. Outside a workflow, `id` and `name` select the job with its runs.
    `removed` has the tasks that a rerun's new definition lacks.
    """

    jobs: dict[str, int]
    home: str
    workflow: int = 0
    id: int = 0
    name: str = ""
    plan: list[PlannedTasksDocument] = []
    removed: list[PlannedTasksDocument] = []
    dependents: list[int] = []
    warnings: list[WarningText] = []
    warning_codes: list[str] = []


@route(
    "POST /v1/workflows",
    Parameter("test_only", YES, "check the steps and list them in `plan`, without submitting them"),
    STRICT,
    HOME,
    KEY,
    at=at_requested_home,
    status=201,
)
async def submit_workflow(context: RequestContext, body: WorkflowBody) -> NamedJobsDocument:
    """Submit a workflow. If a step does not succeed, the steps that depend on it are cancelled."""
    home, owner = context.services.jobs, context.principal.name
    requested, needs = step_specs(body, NEW_WORKFLOW)
    positions = {name: position for position, name in enumerate(needs)}
    links = [tuple(positions[name] for name in needed) for needed in needs.values()]

    async def commit(specs: list[JobSpec]) -> list[int]:
        steps = list(map(Step, specs, links))
        if not context.flag("test_only"):
            return await home.submit_all(owner, specs, idempotency_key(context), steps)
        home.check_steps(owner, list(map(Step, await home.resolve_all(owner, specs, {}), links)))
        return []

    ids, warnings = await admit_steps(context, body, requested, commit)
    accepted = NamedJobsDocument(jobs={}, home=context.services.node, **warning_fields(warnings[:WARNINGS_MAX]))
    if not ids:
        steps = [Step(spec, reasons=(("new", tuple(index_ranges(spec.indices()))),)) for spec in requested]
        return replace(accepted, plan=planned_tasks(steps))
    first_job = await home.find(ids[0])
    jobs = dict(zip(needs, ids, strict=True))
    return replace(accepted, jobs=jobs, workflow=workflow_id(first_job.spec.workflow, first_job.id))


def step_specs(body: WorkflowBody, workflow: str) -> tuple[list[JobSpec], dict[str, tuple[str, ...]]]:
    """Return the specs of a workflow's steps and their needs by name, both in dependency order. Raises InvalidValue."""
    names = _dependency_order(body.jobs)
    specs = [_step_spec(name, body.jobs[name], workflow) for name in names]
    return specs, {name: tuple(dict.fromkeys(body.jobs[name].needs)) for name in names}


async def admit_steps[Result](
    context: RequestContext,
    body: WorkflowBody,
    requested: list[JobSpec],
    commit: Callable[[list[JobSpec]], Awaitable[Result]],
) -> tuple[Result, list[WarningText]]:
    """Like `admit`, for new or edited steps."""

    async def commit_steps(specs: list[JobSpec]) -> Result:
        for position, step in enumerate(requested):
            # A step that receives artifacts starts in its work directory, and not in the submitter's.
            if step.script is None and any(body.jobs[name].job.files.artifacts for name in body.jobs[step.name].needs):
                specs[position] = replace(specs[position], script=None)
        return await commit(specs)

    try:
        return await admit(context, Work.JOB, requested, commit_steps, submitter=body.submitter)
    except InvalidValue as error:
        raise error.for_field(with_step_name(error.field, requested)) from None


def with_step_name(field: str, specs: Sequence[JobSpec]) -> str:
    """Replace the position in a field such as `[2].image` with the name that the request has."""

    def prefix(match: re.Match[str]) -> str:
        spec = specs[int(match[1])]
        return f"jobs.{spec.name}." if spec.workflow else ""

    return re.sub(r"^\[(\d+)]\.", prefix, field)


def planned_tasks(steps: Iterable[Step]) -> list[PlannedTasksDocument]:
    documents: list[PlannedTasksDocument] = []
    for step in steps:
        resumed = sorted(subset.first for subset in step.spec.files.subsets if subset.is_checkpoint)
        documents += (
            PlannedTasksDocument(
                step=step.spec.name,
                tasks="" if step.spec.array is None else format_ranges(tasks),
                count=size(tasks),
                resumed=size(positions_in(resumed, tasks)),
                reason=reason,
            )
            for reason, tasks in step.reasons
        )
    return documents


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
