"""Maintain the copy of a partition's constraints and priority in a job's spec.

The settings are the source of these values. The API's `asked` expects them in the spec.
"""

from functools import lru_cache

from msgspec.structs import replace

from scheduler.model.attempt_terms import AttemptTerms
from scheduler.model.job import Constraint, JobSpec, format_constraint
from scheduler.model.row_sizes import gpu_need_of
from scheduler.model.settings import Partition
from scheduler.model.spec.queueing import Inherited
from scheduler.settings.store import ClusterSettings


def inherit(spec: JobSpec, partition: Partition) -> JobSpec:
    """Return the spec with the partition's constraints and priority."""
    record = _record(partition.constraints, partition.priority)
    return replace(
        spec,
        priority=spec.priority + partition.priority,
        constraints=(*spec.constraints, *partition.constraints),  # Keep duplicates, which survive a move.
        queueing=replace(spec.queueing, inherited=record),
    )


def with_current_partition(settings: ClusterSettings, spec: JobSpec) -> JobSpec:
    """Return a queued spec with the current values of its partition. A deleted partition leaves its last ones."""
    partition = settings.get(Partition, spec.queueing.partition)
    if partition is None or spec.queueing.inherited == _record(partition.constraints, partition.priority):
        return spec
    inherited = inherited_from(settings, spec, spec.queueing.partition)
    if len(positions_of(inherited.constraints, spec)) < len(inherited.constraints):
        return spec  # A job of release 0.6 has older constraints, which cannot be distinguished from its owner's.
    return inherit(without_inherited(spec, inherited), partition)


def with_terms(spec: JobSpec, terms: AttemptTerms | None) -> JobSpec:
    """Return a job's spec for one attempt. In another partition, it lacks that partition's constraints."""
    if terms is None:
        return spec
    if terms.partition != spec.queueing.partition:
        spec = without_inherited(spec, spec.queueing.inherited or Inherited())
        spec = replace(spec, queueing=replace(spec.queueing, partition=terms.partition))
    element = terms.element
    if element is None:
        return spec
    return replace(
        spec,
        request=element.request,
        gpu=gpu_need_of(spec, element.request),
        limit=element.limit,
        time_limit_s=element.time_limit_s,
        security=replace(spec.security, sandbox=element.sandbox),
    )


def inherited_from(settings: ClusterSettings, spec: JobSpec, name: str) -> Inherited:
    """Return the values that a queued spec has from a partition. Without a record, assume the current ones."""
    if spec.queueing.inherited is not None:
        return spec.queueing.inherited
    partition = settings.get(Partition, name) or Partition()
    return _record(partition.constraints, partition.priority)


def positions_of(added: tuple[str, ...], spec: JobSpec) -> list[int]:
    """Return the positions of formatted constraints that a setting has added to the spec."""
    remaining = list(added)
    positions = []
    for position in reversed(range(len(spec.constraints))):  # The owner's constraints come first.
        text = format_constraint(spec.constraints[position])
        if text in remaining:
            remaining.remove(text)  # An equal constraint of the owner must remain.
            positions.append(position)
    return positions


def without_inherited(spec: JobSpec, inherited: Inherited) -> JobSpec:
    """Undo `inherit`."""
    positions = positions_of(inherited.constraints, spec)
    return replace(
        spec,
        priority=spec.priority - inherited.priority,
        constraints=tuple(
            constraint for position, constraint in enumerate(spec.constraints) if position not in positions
        ),
        queueing=replace(spec.queueing, inherited=None),
    )


@lru_cache(maxsize=256)  # The jobs of a partition share one record, which can list hundreds of nodes.
def _record(constraints: tuple[Constraint, ...], priority: int) -> Inherited:
    return Inherited(constraints=tuple(map(format_constraint, constraints)), priority=priority)
