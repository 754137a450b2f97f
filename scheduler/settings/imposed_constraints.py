"""Distinguish the constraints that settings have added to a job from those that its owner requested."""

from __future__ import annotations

from scheduler.model.job import Constraint, JobSpec, Operator, format_constraint
from scheduler.model.settings import Reservation
from scheduler.settings.inherited import inherited_from, positions_of
from scheduler.settings.job_policy import NODE
from scheduler.settings.store import ClusterSettings


def imposed_constraints(settings: ClusterSettings, spec: JobSpec) -> tuple[int, ...]:
    """Return the positions of the constraints that equal those of the job's partition and reservation."""
    if not spec.constraints:
        return ()
    imposed = inherited_from(settings, spec, spec.queueing.partition).constraints
    reservation = settings.get(Reservation, spec.queueing.reservation)
    if reservation is not None:
        imposed += (format_constraint(Constraint(NODE, Operator.IN, reservation.nodes)),)
    return tuple(sorted(positions_of(imposed, spec)))
