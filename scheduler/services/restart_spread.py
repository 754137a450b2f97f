"""Spread the instances that restart after a host failure.

An instance's spec prefers the nodes that had the fewest instances at its submission. Those counts are out of date by
the time it restarts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from scheduler.home.jobs import Job
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.service import Service
from scheduler.placement.cluster_view import ClusterView
from scheduler.services.instance_spec import spread_over


def has_lost_its_node(instance: Job) -> bool:
    """Return whether an instance waits for a node because its last attempt was lost."""
    previous = instance.task(0).previous
    if not instance.waiting or not previous:
        return False
    result = previous[-1].result
    return result is None or result.lost


def choose_restart_nodes(
    service: Service,
    lost: Iterable[Job],
    occupied: Iterable[str],
    view: ClusterView,
    constraints_of: Callable[[JobSpec], tuple[Constraint, ...]],
) -> dict[int, str]:
    """Return a node for each lost instance that fits somewhere, by job ID. `occupied` has the others' nodes."""
    definition = service.spec_of(service.version)
    if definition is None:
        return {}
    nodes = list(occupied)
    chosen = {}
    for job in lost:
        rules = tuple(rule for rule in job.spec.constraints if not _is_spread_preference(rule, definition))
        spread = spread_over(replace(definition, constraints=rules), view, nodes)
        required = constraints_of(replace(job.spec, constraints=(*rules, *spread)))
        for node in view.best(job.spec.request, required, job.id, count=1):
            chosen[job.id] = node
            nodes.append(node)
    return chosen


def _is_spread_preference(rule: Constraint, definition: JobSpec) -> bool:
    return rule.soft and rule.operator is Operator.NOT_IN and rule not in definition.constraints
