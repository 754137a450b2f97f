"""Submit the jobs of a service's new instances, with the constraints that spread them and follow their volumes."""

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.rollout import (
    RolloutInstance,
)
from scheduler.home.dependencies import after_exits
from scheduler.home.job_constraints import with_memory_need
from scheduler.model.errors import SchedulerError
from scheduler.model.events import SubmitJob
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.service import Service
from scheduler.model.task import TaskRecord
from scheduler.placement.requirements import requirements
from scheduler.services.instance_spec import (
    fits_in_place_of,
    instance_spec,
    is_unplaced,
    must_wait_for,
    spread_over,
)
from scheduler.services.instances import InstanceTable
from scheduler.services.progress import (
    ServiceProgress,
    conflicting_versions,
)
from scheduler.settings.gpu_sharing import with_gpu_request
from scheduler.settings.job_policy import PRIORITY_MAX
from scheduler.settings.shared import Component, Shared
from scheduler.sites.site_state import HomeJobs

START_BACKOFF_S = 5.0
"""Delay before the next start after an instance could not be submitted or failed permanently."""


class InstanceStarter(Component):
    def __init__(self, shared: Shared, jobs: HomeJobs, table: InstanceTable) -> None:
        super().__init__(shared)
        self._table = table
        self._jobs = jobs

    def as_placed(self, owner: str, spec: JobSpec) -> JobSpec:
        """Return the spec with the request and the constraints that an instance gets when it is submitted."""
        spec = with_gpu_request(self._settings, owner, spec)
        constraints = (*spec.constraints, *self._job_policy.partition_constraints(spec))
        return self._job_policy.pin_to_volumes(owner, replace(spec, constraints=constraints))

    def start(
        self, fx: Effects, service: Service, progress: ServiceProgress, count: int, existing: list[RolloutInstance]
    ) -> None:
        spec = service.spec_of(service.version)
        assert spec is not None
        current_instances = [
            instance for instance in existing if instance.version == service.version and not instance.leaving
        ]
        nodes = [instance.node for instance in current_instances if instance.node]
        earlier_versions = {service.proven, *(instance.version for instance in existing)}
        fits_in_place = any(
            fits_in_place_of(spec, service.spec_of(earlier_version)) for earlier_version in earlier_versions
        )
        jobs = (self._jobs.get(instance.job) for instance in current_instances)
        unplaced = next((job for job in jobs if job is not None and is_unplaced(job)), None)
        for number in range(len(current_instances), len(current_instances) + count):
            is_replacement = number < progress.placed_peak
            if unplaced is not None and must_wait_for(
                unplaced, spec, self._view, fx.now, is_replacement=is_replacement
            ):
                return
            constraints = spread_over(self.as_placed(service.owner, spec), self._view, nodes)
            if spec.files.has_writable_volume:
                constraints += self._volume_affinity(progress.vacated_nodes, service, constraints)
            elif spec.deploy.private_paths:
                constraints += self._volume_affinity([], service, constraints)
            apart = conflicting_versions(service, existing)
            is_concurrent = is_replacement and max(count, service.at_once) > 1
            job_spec = instance_spec(service, service.version, constraints, apart, is_concurrent=is_concurrent)
            if predecessors := self._predecessors(service, spec):
                job_spec = after_exits(job_spec, predecessors, self._jobs.get, self._number)
            unix_s = self._wall.unix_s(fx.now)
            if fits_in_place and is_replacement:  # No other job may take the capacity that was freed for it.
                job_spec = replace(job_spec, priority=PRIORITY_MAX)
            try:
                submission = SubmitJob(service.owner, job_spec, unix_s, is_replacement=is_replacement)
                job_id = self._jobs.submit(fx, submission)
            except SchedulerError as error:
                progress.activity = f"cannot start an instance: {error}"
                progress.pause_until_s = fx.now + START_BACKOFF_S
                return
            progress.jobs[job_id] = None
            job = self._jobs.get(job_id)
            nodes.append(job.task(0).node if job is not None else "")
            if unplaced is None and job is not None and is_unplaced(job):
                unplaced = job

    def _predecessors(self, service: Service, spec: JobSpec) -> list[int]:
        """Return the jobs of a sole writer's instances on failed hosts. Only their homes can revoke their leases."""
        if service.replicas > 1 or not spec.has_write_lease:
            return []
        responding = {instance.id for _, instance in self._table.of_service(service.key)}
        return [
            instance.id.job
            for node, instance in self._table.last_known(service.key)
            if instance.id not in responding and node not in self._view.removed
        ]

    def _volume_affinity(
        self, vacated_nodes: list[str], service: Service, constraints: list[Constraint]
    ) -> list[Constraint]:
        """Return a soft constraint that keeps an instance with a writable volume on one node, preferably its
        predecessor's.
        """
        spec = with_gpu_request(self._settings, service.owner, instance_spec(service, service.version, constraints))
        required = with_memory_need(spec, [TaskRecord()], requirements(spec))
        if vacated_nodes:
            nodes = [vacated_nodes.pop(0)]
        else:
            nodes = [*self._view.place(spec.request, required, count=1, seed=0)]
        if not nodes:
            return []
        return [Constraint("node", Operator.IN, tuple(nodes), soft=True)]
