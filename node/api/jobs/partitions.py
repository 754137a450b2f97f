"""Check a job's partition against the caller's Unix groups, and reduce a list of partitions to the usable ones."""

import trio
from msgspec.structs import replace

from node.api.jobs.admission_checks import Request
from node.host.accounts import is_in_groups
from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.job_warning import (
    WarningCode,
    WarningText,
    as_advice,
    warning_code,
)
from scheduler.model.spec.part import require
from scheduler.model.spec.queueing import check_partitions
from scheduler.settings.job_policy import NOT_A_MEMBER

_WOULD_NOT_START = (WarningCode.NO_SUCH_NODE, WarningCode.BEYOND_LIMIT)


async def admit_partitions(
    request: Request, spec: JobSpec, queued: JobSpec | None
) -> tuple[JobSpec, list[WarningText]]:
    """Return the spec with the listed partitions that accept it, and a warning for each of the others.

    `queued` is the current spec of a job that is being updated. If no partition accepts the job, the error of the first
    one is raised.
    """
    names = spec.queueing.listed_partitions
    check_partitions(spec.queueing)
    if len(names) == 1:
        spec = _in_partitions(spec, names[0], ())
        await _check_groups(request, spec)
        return spec, []
    is_batch = spec.kind is JobKind.BATCH and not request.is_service and not request.is_site
    require(is_batch, "queueing.partition", ",".join(names), "Only a batch job can list several partitions.")
    warnings = []
    preferences: dict[str, tuple[bool, int]] = {}
    errors: list[Exception] = []
    for name in names:
        try:
            preferences[name] = await _preference(request, _in_partitions(spec, name, ()), queued)
        except (InvalidSpec, OperationNotAllowed) as error:
            errors.append(error)
            reason = error.expected if isinstance(error, InvalidSpec) else str(error)
            warnings.append(_warning(f"the job cannot use partition {name}. {reason}"))
    if not preferences:
        raise errors[0]
    preferred_name = min(preferences, key=lambda name: preferences[name])
    usable_names = tuple(preferences) if len(preferences) > 1 else ()
    return _in_partitions(spec, preferred_name, usable_names), warnings


async def _preference(request: Request, spec: JobSpec, queued: JobSpec | None) -> tuple[bool, int]:
    """Return a sort key for the job's partition, where the smallest is tried first. Raises if it refuses the job."""
    await _check_groups(request, spec)
    jobs = request.services.jobs
    tier = jobs.machine.admitted_tier(request.owner, spec, queued)
    warnings = jobs.warnings(request.owner, spec) if queued is None else ()
    would_not_start = any(warning_code(warning) in _WOULD_NOT_START for warning in warnings)
    return would_not_start, -tier


def _warning(text: str) -> WarningText:
    return as_advice(text, WarningCode.PARTITION_IGNORED)


def _in_partitions(spec: JobSpec, first: str, names: tuple[str, ...]) -> JobSpec:
    if (spec.queueing.partition, spec.queueing.partitions) == (first, names):
        return spec
    return replace(spec, queueing=replace(spec.queueing, partition=first, partitions=names))


async def _check_groups(request: Request, spec: JobSpec) -> None:
    if not request.is_regular_user:
        return
    name, groups = request.services.jobs.machine.partition_groups(spec)
    if groups and not await trio.to_thread.run_sync(is_in_groups, request.owner, groups):
        expected = f"Only members of these groups may use this partition: {', '.join(groups)}."
        raise InvalidSpec("queueing.partition", name, expected, code=NOT_A_MEMBER)
