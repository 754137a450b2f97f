"""Rules for jobs that use user volumes: the constraint that pins them, and the helper jobs that copy a volume."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from scheduler.model.job import Constraint, JobKind, JobSpec, Operator
from scheduler.model.volume_helper import CPU_LIMIT_MILLI, CPU_MILLI, EXPORT_LABEL, IMPORT_LABEL, MEMORY_BYTES

_VOLUME = "volume:"


def volume_pin(node: str, volumes: Iterable[str]) -> Constraint:
    """Return the constraint that pins a job to the node of its volumes.

    The volumes are listed as further values, which match no node. They distinguish the pin from a user's constraint in
    a form that earlier releases store and evaluate correctly.
    """
    return Constraint("node", Operator.IN, (node, *(_VOLUME + name for name in volumes)))


def pinned_volumes(constraint: Constraint) -> list[str]:
    """Return the volume names in a constraint that `volume_pin` created, or an empty list for any other constraint."""
    values = constraint.values[1:] if (constraint.label, constraint.operator) == ("node", Operator.IN) else ()
    return [each.removeprefix(_VOLUME) for each in values if each.startswith(_VOLUME)]


def without_volume_names(constraint: Constraint) -> Constraint:
    """Return a constraint without the volume names that `volume_pin` adds, as a user would write it."""
    return replace(constraint, values=constraint.values[:1]) if pinned_volumes(constraint) else constraint


def pinned_node(spec: JobSpec) -> str:
    """Return the node to which a job's volumes pin it, or "" if they do not exist yet."""
    return next((each.values[0] for each in spec.constraints if pinned_volumes(each)), "")


def is_volume_helper(spec: JobSpec) -> bool:
    """Return whether a job is a helper that exports or imports a volume.

    A helper may start on a node that is full or drained. Any user can set the label, so the job must also be tiny.
    """
    labels, request, limit = spec.placement.labels, spec.request, spec.limit
    return (
        (EXPORT_LABEL in labels or IMPORT_LABEL in labels)
        and bool(spec.files.personal_volumes)
        and spec.kind is JobKind.BATCH
        and not (spec.array is not None or spec.gang is not None or request.extra or spec.queueing.licences)
        and request.cpu_milli <= CPU_MILLI
        and 0 < limit.cpu_milli <= CPU_LIMIT_MILLI
        and max(request.memory_bytes, limit.memory_bytes) <= MEMORY_BYTES
    )
