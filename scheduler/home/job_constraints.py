"""The constraints on a job's next task that follow from its other tasks and its earlier attempts."""

from collections.abc import Iterable
from itertools import islice

from scheduler.home.jobs import Job
from scheduler.home.topology_spread import TopologySpread
from scheduler.home.unfit_nodes import EXCLUDED_MAX, exclude_unfit_nodes
from scheduler.model.evictions import awaited_peak_bytes, bounded_memory_bytes, evicted_peak_bytes
from scheduler.model.job import Constraint, JobKind, JobSpec, Operator
from scheduler.model.task import TaskRecord
from scheduler.placement.affinity import address_constraints
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.flexible import with_node_range
from scheduler.placement.memory_need import await_peak, may_gain_headroom, prefer_headroom
from scheduler.placement.requirements import requirements
from scheduler.placement.site_room import prefer_site_room

PEAK_FACTOR = 2
"""An eviction interrupts a task's growth, so the next node should have headroom for this multiple of its peak."""


def within_limits(job: Job, of_spec: tuple[Constraint, ...]) -> tuple[Constraint, ...]:
    """Restrict a spec's constraints to the nodes, and the numbers of nodes, that the job may use."""
    constraints = (*of_spec, *exclude_unfit_nodes(job))
    if job.exclusive_demand.node_range is None:
        return constraints
    return with_node_range(constraints, *job.exclusive_demand.node_range)


def next_task_constraints(job: Job, of_spec: tuple[Constraint, ...], view: ClusterView) -> tuple[Constraint, ...]:
    """Return all constraints on a job's next task, given those of its spec. Earlier preferences take precedence."""
    constraints = within_limits(job, of_spec)
    if job.restart_node:
        constraints = (Constraint("node", Operator.IN, (job.restart_node,), soft=True), *constraints)
    if view.are_addresses_scarce():
        constraints += address_constraints(job.spec)
    handled = {node for exclusion in exclude_unfit_nodes(job) for node in exclusion.values}
    if job.has_retries or job.streaks is not None:
        failed = _nodes_with_failures(job)
        constraints = (*_prefer_others(failed - handled), *constraints)
        handled |= failed
    if job.spec.service is not None or (job.spec.gang is not None and job.spec.array is None):
        constraints = with_memory_need(job.spec, job.tasks.values() or [job.task(0)], constraints)
    elif job.has_retries:
        constraints = with_memory_need(job.spec, job.next_retries(EXCLUDED_MAX), constraints)
    if job.has_retries:
        constraints += _required_headroom(job)
    if job.spec.placement.depends_on_siblings:
        constraints += TopologySpread(job, view).constraints()
    if job.spec.site is not None:
        constraints += (prefer_site_room(job.spec.site.expected_bytes),)
    # The failures of other jobs do not override this job's own preferences.
    constraints += _prefer_others(set(job.failing_nodes) - handled)
    if job.input_node:
        constraints += (Constraint("node", Operator.IN, (job.input_node,), soft=True),)
    return constraints


def with_memory_need(
    spec: JobSpec, records: Iterable[TaskRecord], constraints: tuple[Constraint, ...]
) -> tuple[Constraint, ...]:
    """Add a preference for headroom if one of the tasks was evicted.

    It overrides the other preferences, which could return the task to the same node. The exception is a service whose
    preferred node stores its files.
    """
    peak_bytes = max((evicted_peak_bytes(spec, record) for record in records), default=0)
    if not peak_bytes:
        return constraints
    tasks_per_node = spec.gang.tasks_per_node if spec.gang is not None and spec.gang.per_task is None else 1
    preference = prefer_headroom(bounded_memory_bytes(spec, peak_bytes * PEAK_FACTOR) * tasks_per_node)
    if spec.kind is JobKind.SERVICE and (spec.files.has_writable_volume or spec.deploy.private_paths):
        return (*constraints, preference)
    return (preference, *constraints)


def _required_headroom(job: Job) -> tuple[Constraint, ...]:
    peak_bytes = max(awaited_peak_bytes(job.spec, record) for record in job.next_retries(EXCLUDED_MAX))
    gang = job.spec.gang
    # The peak of one component or layout does not apply to the others.
    if not peak_bytes or (gang is not None and (gang.components or gang.is_flexible)):
        return ()
    tasks_per_node = gang.tasks_per_node if gang is not None else 1
    return (await_peak(peak_bytes * tasks_per_node),)


def would_block_siblings(job: Job, index: int, view: ClusterView) -> bool:
    """Return whether an evicted task must let the rest of its array go first, because no node may cover its peak.

    The waiting tasks of a job share their constraints, so they would all wait for that headroom.
    """
    if job.spec.array is None or not (job.placeable or job.slots):
        return False
    peak_bytes = awaited_peak_bytes(job.spec, job.task(index))
    if not peak_bytes:
        return False
    request = job.spec.request
    required = requirements(job.spec)
    nodes = (node for node in view.nodes() if view.is_feasible_on(node.name, request, required))
    return not any(may_gain_headroom(request, peak_bytes, node) for node in nodes)


def _prefer_others(nodes: set[str]) -> tuple[Constraint, ...]:
    if not nodes:
        return ()
    return (Constraint("node", Operator.NOT_IN, tuple(sorted(nodes)), soft=True),)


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
