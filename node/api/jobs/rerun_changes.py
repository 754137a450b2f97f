"""Give a rerun another memory request or time limit, as if it had been submitted with it."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from node.api.schema.resized_script import with_new_amounts
from node.base.errors import Conflict, InvalidValue
from node.base.notation import job_components
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.model.formatting import format_duration, format_size
from scheduler.model.job import JobSpec

MEMORY_VARIABLE_PREFIX = "SLURM_MEM_PER_"


def with_memory(spec: JobSpec, memory_bytes: int) -> JobSpec:
    """Return the spec with this memory for each container. For a script, that is Slurm's --mem. Raises InvalidValue."""
    if memory_bytes <= 0:
        raise InvalidValue("memory_bytes", memory_bytes, "Use a positive size, such as 2G.")
    env = dict(spec.env)
    if job_components.VARIABLE in env:
        expected = "Each component of a heterogeneous job has its own memory. Submit the job again."
        raise InvalidValue("memory_bytes", memory_bytes, expected)
    spec = with_new_amounts(spec, ("memory_bytes",), per_task=None)
    if spec.gang is not None:
        components = tuple(replace(component, memory_bytes=memory_bytes) for component in spec.gang.components)
        spec = replace(spec, gang=replace(spec.gang, components=components))
    if spec.script is not None:  # srun and many scripts size their work by these variables.
        env = {name: value for name, value in env.items() if not name.startswith(MEMORY_VARIABLE_PREFIX)}
        env[f"{MEMORY_VARIABLE_PREFIX}NODE"] = str(memory_bytes >> 20)
        spec = replace(spec, env=tuple(sorted(env.items())))
    limit = spec.limit
    if limit.memory_bytes == spec.request.memory_bytes or 0 < limit.memory_bytes < memory_bytes:
        limit = replace(limit, memory_bytes=memory_bytes)
    return replace(spec, request=replace(spec.request, memory_bytes=memory_bytes), limit=limit, unused_shape=None)


def with_changes(
    specs: list[JobSpec], original: JobSpec, *, memory_bytes: int | None, time_limit_s: float | None
) -> list[JobSpec]:
    """Return the specs of a rerun, with changes only to the one that repeats `original`.

    Raises InvalidValue for an invalid amount, and Conflict if no spec repeats `original`.
    """
    if memory_bytes is None and time_limit_s is None:
        return specs
    names = [spec.name for spec in specs]
    if original.name not in names:
        raise Conflict(
            f"Cannot change the step {original.name}, because it is not repeated. "
            f"Use the job ID of a repeated step, such as {names[0]}."
        )
    position = names.index(original.name)
    spec = specs[position]
    if memory_bytes is not None:
        spec = with_memory(spec, memory_bytes)
    if time_limit_s is not None:
        spec = replace(spec, time_limit_s=time_limit_s)
    return [*specs[:position], spec, *specs[position + 1 :]]


def describe_lost_increases(jobs: JobTable, job: Job, planned: list[JobSpec], changed: list[JobSpec]) -> Iterator[str]:
    """Yield a warning for each new job that gets less memory or time than the latest rerun, unless by request.

    `planned` has the specs that repeat `job` or its workflow, and `changed` has them with the caller's changes.
    """
    if job.spec.workflow:
        runs = [run for run in jobs.values() if run.spec.workflow == job.spec.workflow]
    else:
        runs = jobs.reruns_of(job)
    latest_runs = {run.spec.name: run for run in sorted(runs, key=lambda run: run.id)}
    for before, spec in zip(planned, changed, strict=True):
        latest = latest_runs.pop(spec.name, None)
        if latest is None:
            continue
        options = []
        if before.request.memory_bytes == spec.request.memory_bytes < latest.spec.request.memory_bytes:
            options.append(f"--memory {format_size(latest.spec.request.memory_bytes)}")
        latest_limit_s = latest.spec.time_limit_s or 0
        is_time_unchanged = spec.time_limit_s in (None, before.time_limit_s)
        if is_time_unchanged and before.time_limit_s and before.time_limit_s < latest_limit_s:
            options.append(f"--time {format_duration(latest_limit_s)}")
        if options:
            yield (
                f"{spec.name} has its original request again, although job {latest.id} had {' '.join(options)} "
                "(if it needs that much, cancel the new job and pass those amounts to the rerun)"
            )
