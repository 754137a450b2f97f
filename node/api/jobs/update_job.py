"""Update the limits and health checks of an active job (PATCH), for both running and future tasks.

The options marked `live` in scheduler/model/options.py can be changed, and the request schema is derived from them.
Omitted fields keep their values.
"""

from functools import partial
from typing import Any, get_args

import msgspec
import trio
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from node.api.framework.forward import at_home, get_visible_job
from node.api.framework.parameters import TASKS, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.jobs.admission import Work, admit
from node.api.schema.documents import TasksChangedDocument
from node.api.schema.job_schema import JobBody, decode, job_spec, with_base_resources
from node.api.schema.partial_spec import changed_spec
from node.api.schema.syntax import TASK_INDEX_MAX
from node.base.errors import InvalidValue
from scheduler.home.updates import UpdateStatus
from scheduler.model.errors import JobBusy, UpdateRefused
from scheduler.model.events import UpdateJob
from scheduler.model.job import JobSpec, State
from scheduler.model.job_warning import WarningText, warning_fields
from scheduler.model.options import OPTIONS
from scheduler.model.ranges import Ranges
from scheduler.model.resize import resized
from scheduler.settings.change import job_update
from scheduler.settings.imposed_constraints import with_own_constraints

BUSY_WAIT_S = 10.0
BUSY_POLL_S = 0.1
"""How long an update waits for starting tasks and for other updates of the same job, and how often it checks."""
WAIT_S = BUSY_WAIT_S + 20.0
"""The extra time allowed for the home node, which includes twice its timeout for executing nodes."""
_LIVE = frozenset(option.field for option in OPTIONS if option.live)
_PARTS = ("limit", "limits", "life", "queueing", "gang", "script", "sizing")
_NULLABLE = ("time_limit_s", "health")
"""Fields for which null clears the value. For other fields, null means no change."""
_NO_DEPENDENCIES = {"after": (), "after_any": False, "singleton": False}
"""These fields are replaced together."""


def _live(kind: type[msgspec.Struct], name: str, prefix: str = "") -> type[msgspec.Struct]:
    """Define a struct with only the fields that can be updated, all of them optional."""
    fields: list[tuple[str, Any, Any]] = []
    for field in msgspec.structs.fields(kind):
        path = prefix + field.name
        if path in _LIVE:
            fields.append((field.name, field.type | None | UnsetType, UNSET))
        elif any(live_path.startswith(f"{path}.") for live_path in _LIVE):
            part, *_ = get_args(field.type) or (field.type,)  # unwrap an optional section
            fields.append((field.name, _live(part, f"{field.name.title()}Change", f"{path}.") | UnsetType, UNSET))
    if not prefix:
        fields.append(("at_once", int | None | UnsetType, UNSET))
    return msgspec.defstruct(name, fields, frozen=True, kw_only=True, forbid_unknown_fields=True)


UpdateBody = _live(JobBody, "UpdateBody")
"""The body of PATCH /v1/jobs/ID. `at_once` is the maximum number of array tasks that run at a time, or 0 for no
limit.
"""
_decode = msgspec.json.Decoder(UpdateBody).decode


@route(
    "PATCH /v1/jobs/{id}",
    TASKS,
    Parameter("task", "integer", "change only this running task, until it finishes", TASK_INDEX_MAX),
    at=partial(at_home, wait_s=WAIT_S),
    body_type=UpdateBody,
)
async def update_job(context: RequestContext) -> TasksChangedDocument:
    """Change the limits of an active job. With `tasks`, change only the selected tasks."""
    change = decode(_decode, await context.body(), UpdateBody)
    job_id = context.job.id
    selected_tasks = context.tasks
    if "task" in context.request.query_params:  # the form that first-release nodes accept
        index = context.integer("task")
        single_task = ((index, index),)
        if selected_tasks and selected_tasks != single_task:
            context.refuse("task", because="the request already selects other tasks")
        selected_tasks = single_task
    # The elements of an array often update themselves as their first step, all at once and before their nodes have
    # reported that they started.
    deadline_s = trio.current_time() + BUSY_WAIT_S
    while True:
        try:
            outcome, warnings = await _update_once(context, change, selected_tasks)
            break
        except JobBusy:
            if trio.current_time() >= deadline_s:
                raise
        await trio.sleep(BUSY_POLL_S)
    if outcome.refusals:
        reasons = "; ".join(outcome.refusals).rstrip(".")
        raise UpdateRefused(f"Cannot update job {job_id}: {reasons}.", outcome.refused_by)
    return TasksChangedDocument(job_id, outcome.tasks, **warning_fields(warnings))


async def _update_once(
    context: RequestContext, change: msgspec.Struct, selected_tasks: Ranges
) -> tuple[UpdateStatus, list[WarningText]]:
    """Apply the change to the job's current spec, which another update may have replaced since the request arrived."""
    job_id = context.job.id
    job = get_visible_job(context.services, context.principal, job_id)
    sets_time_limit = getattr(change, "time_limit_s", UNSET) is not UNSET
    caller = context.principal

    async def commit(specs: list[JobSpec]) -> UpdateStatus:
        if not caller.operator:
            await context.services.jobs.limits.check_resize(job_id, specs[0])
        event = UpdateJob(
            job_id, specs[0], selected_tasks, caller.name, sets_time_limit=sets_time_limit, operator=caller.operator
        )
        return await context.services.jobs.update_job(event)

    is_running = job.state is not State.PENDING
    update = job_update(job.spec, apply_update(job.spec, change, is_running=is_running), is_running=is_running)
    return await admit(context, Work.JOB, update, commit, owner=job.owner)


def apply_update(spec: JobSpec, change: msgspec.Struct, *, is_running: bool = False) -> JobSpec:
    """Return the spec with the changes applied. Raises InvalidValue or InvalidSpec for an invalid field."""
    fields = _without_nulls(msgspec.to_builtins(change))
    fields = {name: value for name, value in fields.items() if value != {}}
    at_once = fields.pop("at_once", None)
    if _NO_DEPENDENCIES.keys() & fields.get("queueing", {}):
        fields["queueing"] = _NO_DEPENDENCIES | fields["queueing"]
    if "partition" in fields.get("queueing", {}):
        fields["queueing"]["partitions"] = ()
    if spec.script is None and "script" in fields:
        raise InvalidValue("script", fields["script"], "This field applies only to jobs with a batch script.")
    if "sizing" in fields and "memory_bytes" not in fields:
        raise InvalidValue("sizing", fields["sizing"], "Set memory_bytes too.")
    body = msgspec.convert(fields, JobBody)
    requested_spec = job_spec(body, prefix="")
    gang = fields.pop("gang", {})
    spec = resized(
        spec,
        nodes=gang.get("nodes"),
        nodes_max=gang.get("nodes_max"),
        tasks=fields.get("script", {}).get("tasks"),
        extra=dict(with_base_resources(fields.pop("extra", {}))),
        per_task=body.gang.per_task if body.gang is not None else None,
        cpu_milli=fields.pop("cpu_milli", None),
        memory_bytes=fields.pop("memory_bytes", None),
        memory_per=body.sizing.memory_per if fields.pop("sizing", None) and body.sizing else None,
        has_started=is_running,
    )
    if fields.pop("constraints", None) is not None:
        spec = with_own_constraints(spec, requested_spec.constraints)
    updated = changed_spec(spec, requested_spec, fields)
    if at_once is None:
        return updated
    if spec.array is None:
        raise InvalidValue("at_once", at_once, "This field applies only to job arrays.")
    return replace(updated, array=replace(spec.array, throttle=at_once))


def _without_nulls(fields: dict[str, Any]) -> dict[str, Any]:
    return {
        name: _without_nulls(value) if name in _PARTS else value
        for name, value in fields.items()
        if value is not None or name in _NULLABLE
    }
