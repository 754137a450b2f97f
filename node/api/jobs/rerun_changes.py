"""Give a rerun another memory request or time limit, as if it had been submitted with it."""

from __future__ import annotations

from msgspec.structs import replace

from node.api.schema.resized_script import with_new_amounts
from node.base.errors import InvalidValue
from node.base.notation import job_components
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
    """Return the specs of a rerun, with changes only to the one that repeats `original`. Raises InvalidValue."""
    if memory_bytes is None and time_limit_s is None:
        return specs
    names = [spec.name for spec in specs]
    if original.name not in names:
        expected = f"The step {original.name} is not repeated. Use the job ID of the step that you want to change."
        if memory_bytes is None:
            raise InvalidValue("time_limit_s", time_limit_s, expected)
        raise InvalidValue("memory_bytes", memory_bytes, expected)
    position = names.index(original.name)
    spec = specs[position]
    if memory_bytes is not None:
        spec = with_memory(spec, memory_bytes)
    if time_limit_s is not None:
        spec = replace(spec, time_limit_s=time_limit_s)
    return [*specs[:position], spec, *specs[position + 1 :]]
