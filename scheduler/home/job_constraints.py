"""The constraints on a job's next task that follow from its other tasks and its earlier attempts."""

from __future__ import annotations

from itertools import islice

from scheduler.home.jobs import Job
from scheduler.home.topology_spread import TopologySpread
from scheduler.home.unfit_nodes import EXCLUDED_MAX, exclude_unfit_nodes
from scheduler.model.job import Constraint, JobKind, Operator
from scheduler.placement.cluster_view import ClusterView


def next_task_constraints(job: Job, of_spec: tuple[Constraint, ...], view: ClusterView) -> tuple[Constraint, ...]:
    """Return all constraints on a job's next task, given those of its spec. Earlier preferences take precedence."""
    exclusions = exclude_unfit_nodes(job)
    constraints = (*of_spec, *exclusions)
    handled = {node for exclusion in exclusions for node in exclusion.values}
    if job.has_retries or job.streaks is not None:
        failed = _nodes_with_failures(job)
        constraints = (*_prefer_others(failed - handled), *constraints)
        handled |= failed
    if job.spec.placement.depends_on_siblings:
        constraints += TopologySpread(job, view).constraints()
    # The failures of other jobs do not override this job's own preferences.
    return (*constraints, *_prefer_others(set(job.failing_nodes) - handled))


def _prefer_others(nodes: set[str]) -> tuple[Constraint, ...]:
    return (Constraint("node", Operator.NOT_IN, tuple(sorted(nodes)), soft=True),) if nodes else ()


def _nodes_with_failures(job: Job) -> set[str]:
    """Return the nodes on which the next retries have failed, or on which the job fails repeatedly.

    A service restarts wherever its own rules prefer, because its files may be on its previous node.
    """
    if job.spec.kind is not JobKind.BATCH:
        return set()
    nodes: set[str] = set()
    if job.streaks is not None:
        nodes.update(islice(job.streaks.long, EXCLUDED_MAX))
    for record in job.next_retries(EXCLUDED_MAX):
        nodes.update(attempt.node for attempt in record.previous if attempt.result and attempt.result.failed)
    return nodes
