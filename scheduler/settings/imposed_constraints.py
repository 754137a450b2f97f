"""Distinguish the constraints that settings have added to a job from those that its owner requested."""

from __future__ import annotations

from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.settings import Partition, Reservation
from scheduler.settings.job_policy import NODE
from scheduler.settings.store import ClusterSettings


def imposed_constraints(settings: ClusterSettings, spec: JobSpec) -> tuple[int, ...]:
    """Return the positions of the constraints that equal those of the job's partition and reservation."""
    if not spec.constraints:
        return ()
    partition = settings.get(Partition, spec.queueing.partition)
    imposed = list(partition.constraints) if partition is not None else []
    if (reservation := settings.get(Reservation, spec.queueing.reservation)) is not None:
        imposed.append(Constraint(NODE, Operator.IN, reservation.nodes))
    positions = []
    for position, constraint in enumerate(spec.constraints):
        if constraint in imposed:
            imposed.remove(constraint)  # An equal constraint of the owner must remain.
            positions.append(position)
    return tuple(positions)
