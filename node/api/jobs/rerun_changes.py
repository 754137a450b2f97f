"""Give a rerun another memory request, time limit or uploads, as if it had been submitted with them."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from fofoca.sync_manifest import manifest_digest
from node.base.errors import Conflict, InvalidValue
from node.files.exchange import FileExchange
from scheduler.core.clock import format_time
from scheduler.home.deadlines import latest_start_unix_s
from scheduler.home.workflows import History
from scheduler.model.array_rows import without_row_resource
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningText, as_advice
from scheduler.model.resize import resized

KILL_S = 2.0
"""The time that a node may need to kill a task after its stop grace period."""


def with_memory(spec: JobSpec, memory_bytes: int) -> JobSpec:
    """Return the spec with this memory for each container. For a script, that is Slurm's --mem. Raises InvalidValue."""
    if memory_bytes <= 0:
        raise InvalidValue("memory_bytes", memory_bytes, "Use a positive size, such as 2G.")
    if spec.sizing is not None and spec.sizing.is_heterogeneous:
        expected = "Each component of a heterogeneous job has its own memory. Submit the job again."
        raise InvalidValue("memory_bytes", memory_bytes, expected)
    if spec.limit.memory_bytes == spec.request.memory_bytes:  # A rerun has no option for the limit.
        spec = replace(spec, limit=replace(spec.limit, memory_bytes=memory_bytes))
    return resized(without_row_resource(spec, "memory"), memory_bytes=memory_bytes)


def with_uploads(spec: JobSpec, replacements: Mapping[str, tuple[str, ...]]) -> JobSpec:
    """Return a spec in which each upload is replaced with the digests that `replacements` has for it."""
    if not replacements or _has_old_copy(spec, replacements):  # Replacing a part of a copy would break it.
        return spec
    uploads = tuple(new for old in spec.files.uploads for new in replacements.get(old, (old,)))
    return replace(spec, files=replace(spec.files, uploads=uploads))


async def without_lost_checkpoints(files: FileExchange, owner: str, spec: JobSpec) -> JobSpec:
    """Return a rerun's spec without the checkpoints that have been evicted. Their tasks start from the beginning."""
    subsets = spec.files.subsets
    digests = [digest for subset in subsets if subset.is_checkpoint for digest in subset.uploads]
    if not digests:
        return spec
    missing = set(await files.missing(owner, digests))
    stored = tuple(subset for subset in subsets if not subset.is_checkpoint or missing.isdisjoint(subset.uploads))
    return replace(spec, files=replace(spec.files, subsets=stored))


def _has_old_copy(spec: JobSpec, replacements: Mapping[str, tuple[str, ...]]) -> bool:
    return manifest_digest(spec.files.uploads, spec.files.artifacts) not in ("", *replacements)


def describe_old_copies(specs: list[JobSpec], replacements: Mapping[str, tuple[str, ...]]) -> Iterator[str]:
    """Yield a warning for each job of a rerun that starts in its earlier copy of the submitter's directory."""
    for spec in specs:
        if _has_old_copy(spec, replacements):
            yield (
                f"{spec.name} runs in the old copy of its directory, without your later edits (to use the current "
                "files, run `fofoca job rerun` in that directory, with the ID of its latest job)"
            )


def without_missed_deadlines(specs: list[JobSpec], unix_s: float) -> tuple[list[JobSpec], list[WarningText]]:
    """Return the specs of a rerun without the deadlines that they can no longer meet, and a warning for each."""
    new_specs = []
    warnings = []
    for spec in specs:
        deadline_unix_s = spec.queueing.deadline_unix_s
        if deadline_unix_s and unix_s >= latest_start_unix_s(spec):
            deadline = format_time(deadline_unix_s)
            warnings.append(
                as_advice(f"{spec.name} now has no deadline, because it can no longer finish by {deadline}")
            )
            new_specs.append(replace(spec, queueing=replace(spec.queueing, deadline_unix_s=0.0, time_min_s=0.0)))
        else:
            new_specs.append(spec)
    return new_specs, warnings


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
        spec = replace(without_row_resource(spec, "time"), time_limit_s=time_limit_s)
    return [*specs[:position], spec, *specs[position + 1 :]]


def after_stopping_tasks(spec: JobSpec, history: History | None, unix_s: float) -> JobSpec:
    """Delay a rerun until the cancelled tasks of earlier runs have been killed, if they could write the same files."""
    stopping = [run.spec.stop_grace_s for run in history.runs if run.stopping] if history is not None else []
    if not (stopping and spec.is_sole_writer):
        return spec
    begin_unix_s = max(spec.queueing.begin_unix_s, unix_s + max(stopping) + KILL_S)
    return replace(spec, queueing=replace(spec.queueing, begin_unix_s=begin_unix_s))
