"""The constraints on a job's next task that follow from its other tasks and its earlier attempts."""

from __future__ import annotations

from scheduler.home.jobs import Job
from scheduler.home.topology_spread import TopologySpread
from scheduler.home.unfit_nodes import exclude_unfit_nodes
from scheduler.model.job import Constraint
from scheduler.placement.cluster_view import ClusterView


def next_task_constraints(job: Job, of_spec: tuple[Constraint, ...], view: ClusterView) -> tuple[Constraint, ...]:
    """Return all constraints on a job's next task, given those of its spec. Earlier preferences take precedence."""
    constraints = (*of_spec, *exclude_unfit_nodes(job))
    if job.spec.placement.depends_on_siblings:
        constraints += TopologySpread(job, view).constraints()
    return constraints
