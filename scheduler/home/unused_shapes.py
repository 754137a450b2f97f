"""Let waiting jobs use their flexible requests when `Policy.slurm_compatible` is switched on."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from scheduler.home.jobs import Job
from scheduler.model.job import JobSpec
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.requirements import requirements
from scheduler.settings.fixed_layouts import with_needed_nodes, with_unused_shape
from scheduler.settings.job_policy import JobPolicy


def restored_shapes(policy: JobPolicy, view: ClusterView, jobs: Iterable[Job]) -> Iterator[tuple[Job, JobSpec]]:
    """Yield each such job with its new spec. A job's set of tasks cannot change after its first placement."""
    if not policy.settings.policy.slurm_compatible:
        return
    for job in jobs:
        spec = None if job.tasks or job.ranges or job.finished else with_unused_shape(job.spec)
        if spec is not None:
            yield job, with_needed_nodes(spec, requirements(spec), view)
