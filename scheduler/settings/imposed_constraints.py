"""Distinguish the constraints that settings have added to a job from those that its owner requested."""

from msgspec.structs import replace

from scheduler.model.errors import OperationNotAllowed
from scheduler.model.job import Constraint, JobSpec, Operator, format_constraint
from scheduler.model.settings import Reservation
from scheduler.model.volume_jobs import pinned_volumes
from scheduler.placement.requirements import describe_missing
from scheduler.settings.inherited import inherited_from, positions_of
from scheduler.settings.job_policy import NODE
from scheduler.settings.store import ClusterSettings


def constraint_sources(spec: JobSpec) -> dict[int, str]:
    """Map the position of each imposed constraint to its source, such as "partition batch".

    This reads only the spec, so it also holds after the setting has changed.
    """
    queueing = spec.queueing
    inherited = positions_of(queueing.inherited.constraints, spec) if queueing.inherited is not None else []
    sources = dict.fromkeys(inherited, f"partition {queueing.partition}")
    node_lists = [
        position
        for position, constraint in enumerate(spec.constraints)
        if (constraint.label, constraint.operator) == (NODE, Operator.IN) and position not in sources
    ]
    if queueing.reservation and node_lists:  # The owner's constraints come first.
        sources[node_lists[-1]] = f"reservation {queueing.reservation}"
    return sources


def with_own_constraints(spec: JobSpec, own: tuple[Constraint, ...]) -> JobSpec:
    """Return a queued spec with other constraints of its owner. Raises OperationNotAllowed."""
    if spec.queueing.partition and spec.queueing.inherited is None:
        raise OperationNotAllowed("Cannot change the constraints of a job from release 0.6 or older. Submit it again.")
    sources = constraint_sources(spec)
    imposed = (rule for position, rule in enumerate(spec.constraints) if position in sources or pinned_volumes(rule))
    return replace(spec, constraints=(*own, *imposed))


def without_reserved_nodes(spec: JobSpec) -> JobSpec:
    """Return a queued spec without the constraint that its reservation has added."""
    source = f"reservation {spec.queueing.reservation}"
    sources = constraint_sources(spec)
    others = (rule for position, rule in enumerate(spec.constraints) if sources.get(position) != source)
    return replace(spec, constraints=tuple(others))


def named_exclusions(spec: JobSpec) -> dict[str, str]:
    """Map the result of `describe_missing` for each imposed constraint to a text that names its source."""
    sources = constraint_sources(spec)
    return {describe_missing(spec.constraints[position]): f"not in {source}" for position, source in sources.items()}


def imposed_constraints(settings: ClusterSettings, spec: JobSpec) -> tuple[int, ...]:
    """Return the positions of the constraints that equal those of the job's partition and reservation."""
    if not spec.constraints:
        return ()
    imposed = inherited_from(settings, spec, spec.queueing.partition).constraints
    reservation = settings.get(Reservation, spec.queueing.reservation)
    if reservation is not None:
        imposed += (format_constraint(Constraint(NODE, Operator.IN, reservation.nodes)),)
    return tuple(sorted(positions_of(imposed, spec)))
