"""Rules for jobs that use user volumes: the constraint that pins them to the volumes' node."""

from collections.abc import Iterable

from scheduler.model.job import Constraint, JobSpec, Operator


def volume_pin(node: str, volumes: Iterable[str]) -> Constraint:
    """Return the constraint that pins a job to the node of its volumes."""
    return Constraint("node", Operator.STORES, (node, *volumes))


def pinned_volumes(constraint: Constraint) -> tuple[str, ...]:
    """Return the volume names in a constraint that `volume_pin` created, or () for any other constraint."""
    if constraint.operator is not Operator.STORES:
        return ()
    return constraint.values[1:]


def pinned_node(spec: JobSpec) -> str:
    """Return the node to which a job's volumes pin it, or "" if they do not exist yet."""
    for constraint in spec.constraints:
        if pinned_volumes(constraint):
            node, *_volumes = constraint.values
            return node
    return ""
