"""Rules for jobs that use user volumes: the constraint that pins them to the volumes' node."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from scheduler.model.job import Constraint, JobSpec, Operator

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
