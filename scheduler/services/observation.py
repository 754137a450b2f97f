"""List a service's instances for its controller, both local jobs and containers with other home nodes.

Readiness comes from the nodes' announcements, which also drive DNS and published ports. An instance without a health
check is ready after a short warm-up. Its own node must confirm that, because a busy node reports an exit late. The
warm-up is also timed here.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from math import inf

from msgspec import structs

from scheduler.core.rollout import FAILURES_MAX, RolloutInstance
from scheduler.home.explain import describe_excluded
from scheduler.home.jobs import Job
from scheduler.home.unfit_nodes import describe_unfit
from scheduler.model.condition import NO_CONDITION, HealthState
from scheduler.model.formatting import pluralize
from scheduler.model.job import JobSpec, State
from scheduler.model.service import Instance, InstanceState, InstanceView, Service
from scheduler.model.task import AllocationId
from scheduler.placement.after_boot import hosts_after_boot
from scheduler.services.instances import WARM_UP_S, InstanceTable
from scheduler.settings.shared import Component, Shared
from scheduler.sites.site_state import HomeJobs

UNSCHEDULABLE_AFTER_S = 5.0
"""Time after which an instance that fits on no node is unschedulable. New nodes report their capacity sooner."""
REASON_CHARS_MAX = 200


class ServiceObserver(Component):
    """Derives the state of instances. It stores only how long each has been ready or without capacity."""

    def __init__(self, shared: Shared, table: InstanceTable, jobs: HomeJobs) -> None:
        super().__init__(shared)
        self._table = table
        self._jobs = jobs
        self._ready_s: dict[AllocationId, float] = {}
        self._no_capacity_since_s: dict[int, float] = {}
        self._booting_s: dict[int, float] = {}
        """The last time at which each instance could expect a standby host. It lacks capacity only from then on."""

    def instances(self, service: Service, local: Iterable[Job], now: float) -> list[RolloutInstance]:
        """Return all instances that are running, starting or leaving."""
        announced = list(self._table.of_service(service.key))
        ready = self._ready(announced, service.version, now)
        jobs = {job.id: job for job in local}
        instances = [self._rollout_instance(job, ready, now) for job in jobs.values()]
        instances += (
            RolloutInstance(
                instance.id.job,
                instance.version,
                instance.id.job in ready,
                node,
                why=instance.why,
                must_replace=self._needs_new_home(service, instance),
                may_be_cancelled=self._table.has_just_returned(node, now),
            )
            for node, instance in self._remote_instances(announced, jobs, service)
        )
        unhealthy_jobs = _unhealthy(announced)
        serving_jobs = {instance.id.job for _, instance in self._table.serving(service.key, service.version)}
        serving_jobs.update(instance.id.job for _, instance in announced if instance.is_reserve)
        routed_by = self.routed_by_silent_nodes(service, now)
        for index, observed in enumerate(instances):
            job_id = observed.job
            if job_id in routed_by or (job_id in serving_jobs and not observed.ready):
                instances[index] = replace(observed, serves=True, routed_by=routed_by.get(job_id, ""))
            if job_id in unhealthy_jobs:
                # Without a rollback target, unhealthy instances continue, as in Docker.
                failures = FAILURES_MAX if service.proven else observed.failures
                instances[index] = replace(instances[index], unhealthy=True, failures=failures, was_lost=False)
        staying = {instance.job for instance in instances}
        leaving = {instance.id.job: (node, instance) for node, instance in announced if instance.id.job not in staying}
        for job_id, (node, instance) in leaving.items():
            instances.append(RolloutInstance(job_id, instance.version, ready=False, node=node, leaving=True))
        return instances

    def routed_by_silent_nodes(self, service: Service, now: float) -> dict[int, str]:
        """Return the outdated instances to which a silent node leads outside clients, each with that node."""
        nodes = {}
        for silent_node, routed in self._table.silent_nodes(now).items():
            for node, instance in self._table.of_service(service.key):
                is_outdated = instance.version != service.version and instance.state is not InstanceState.LEAVING
                is_in_use = instance.id in routed and is_exposed(service.spec_of(instance.version), instance)
                if is_outdated and is_in_use and self._view.alive(node):
                    nodes[instance.id.job] = silent_node
        return nodes

    def views(self, service: Service, local: Iterable[Job], now: float) -> list[InstanceView]:
        announced = list(self._table.of_service(service.key))
        jobs = {job.id: job for job in local}
        views = [self._instance_view(job, announced, now) for job in jobs.values()]
        for node, instance in self._remote_instances(announced, jobs, service):
            views.append(
                InstanceView(
                    job=instance.id.job,
                    index=instance.id.index,
                    node=node,
                    state=State.RUNNING,
                    version=instance.version,
                    ready=instance.is_healthy,
                    addresses=instance.addresses,
                    why=instance.why,
                )
            )
        unhealthy_jobs = _unhealthy(announced)
        views = [structs.replace(view, unhealthy=view.job in unhealthy_jobs) for view in views]
        return sorted(views, key=lambda view: view.job)

    def forget(self, job: int) -> None:
        self._ready_s = {id_: since_s for id_, since_s in self._ready_s.items() if id_.job != job}
        self._no_capacity_since_s.pop(job, None)
        self._booting_s.pop(job, None)

    # --- Internals

    def _needs_new_home(self, service: Service, instance: Instance) -> bool:
        """Return whether to replace an instance so that the failover agent of its removed home node can stop.

        An instance that writes to files is not replaced, because it would have to stop before its successor starts.
        """
        if instance.home not in self._view.removed or not self._view.alive(instance.home):
            return False
        spec = service.spec_of(instance.version)
        return spec is not None and not (
            spec.is_sole_writer or spec.files.has_writable_volume or spec.deploy.private_paths
        )

    def _ready(self, announced: Iterable[tuple[str, Instance]], version: int, now: float) -> set[int]:
        """Return the IDs of the jobs whose container is ready and has completed any warm-up.

        An instance that is outdated when it is first seen needs none. Otherwise a controller that restarts or takes
        over during an update would consider all old instances idle, and stop them at once.
        """
        ready = set()
        for _, instance in announced:
            if instance.state is InstanceState.READY:
                since_s = self._ready_s.setdefault(instance.id, now if instance.version == version else -inf)
                if instance.is_healthy and (instance.checked or now - since_s >= WARM_UP_S):
                    ready.add(instance.id.job)
            else:
                self._ready_s.pop(instance.id, None)
        return ready

    def _rollout_instance(self, job: Job, ready: set[int], now: float) -> RolloutInstance:
        assert job.spec.service is not None
        task = job.task(0)
        is_ready = job.id in ready
        waits_s = None
        unschedulable = False
        is_behind_others = False
        reason = ""
        if not is_ready and job.waiting and not task.tries:
            explained = self._jobs.explain(job.id)
            constraints = self._job_policy.constraints(job.spec, now)
            if not explained.quota and hosts_after_boot(self._view, job.spec.request, constraints):
                self._booting_s[job.id] = now
            waits_s = now - max(job.since_s, self._booting_s.get(job.id, -inf))
            is_behind_others = explained.position > 0 and not job.queue_status.is_uncontested
            reason = explained.causes or explained.summary
            unschedulable = waits_s >= UNSCHEDULABLE_AFTER_S and explained.fits_no_node
            if unschedulable and job.spec.placement.near:
                unschedulable = not any(node.report.lacks_tags for node in self._view.nodes() if node.report)
        elif not is_ready:
            waits_s = self._no_capacity_s(job, now)
            # Omit the remaining seconds, which would count as a change each time.
            unfit = describe_unfit(job, inf) if job.waiting else []
            reason = self._describe_absence(job, inf) or "; ".join(unfit) or self._describe_status(job)
        unhealthy = any(attempt.result is not None and bool(attempt.result.unhealthy) for attempt in task.previous)
        failures = max(task.tries, FAILURES_MAX if unhealthy else 0)
        version = job.spec.service.version
        return RolloutInstance(
            job.id,
            version,
            is_ready,
            task.node,
            waits_s,
            unschedulable=unschedulable,
            failures=failures,
            was_lost=job.last_failure is None or job.last_failure.result is None or job.last_failure.result.lost,
            why=reason,
            behind_others=is_behind_others,
            may_be_running=task.state is State.RUNNING or bool(job.missing or job.resumed),
        )

    def _no_capacity_s(self, job: Job, now: float) -> float | None:
        """Return how long an exited instance has lacked capacity to restart, or None.

        Another job may have taken its capacity.
        """
        if not job.waiting or not job.placeable or self._jobs.explain(job.id).fitting:
            self._no_capacity_since_s.pop(job.id, None)
            return None
        return now - self._no_capacity_since_s.setdefault(job.id, now)

    def _remote_instances(
        self, announced: Iterable[tuple[str, Instance]], local: dict[int, Job], service: Service
    ) -> Iterator[tuple[str, Instance]]:
        """Yield (node, instance) for each announced instance of a service that has no job record on this node.

        Such an instance has another home node, or its record was lost with this node's ledger. Instances that are
        stopping are omitted, as are outdated instances on unreachable nodes, which get no requests and are stopped when
        the node returns.
        """
        seen = set(local)
        for node, instance in announced:
            has_job = instance.home == self._me and self._jobs.get(instance.id.job) is not None
            if has_job or instance.state is InstanceState.LEAVING or instance.born != service.born:
                continue
            if self._table.is_stranded(node, instance, service.version):
                continue
            if instance.id.job not in seen:
                seen.add(instance.id.job)
                yield node, instance

    def _instance_view(self, job: Job, announced: Iterable[tuple[str, Instance]], now: float) -> InstanceView:
        assert job.spec.service is not None
        healthy_jobs = {instance.id.job for _, instance in announced if instance.is_healthy}
        rollout_instance = self._rollout_instance(job, healthy_jobs, now)
        task = job.task(0)
        endpoint = job.endpoints.get(0)
        addresses = endpoint.addresses if endpoint is not None else ()
        times = f"{task.tries} {pluralize('time', task.tries)}"
        if task.tries:
            restart_text = f"restarted {times}, most recently after: {self._describe_status(job)}"
        else:
            restart_text = ""
        reason = self._describe_absence(job, now) or rollout_instance.why or restart_text
        if job.id in self._no_capacity_since_s:
            reason = f"{reason}; {self._describe_unplaced(job)} (run `fofoca job explain {job.id}`)"
        paused = job.conditions.get(0, NO_CONDITION).frozen
        return InstanceView(
            job=job.id,
            index=0,
            node=task.node,
            state=task.state,
            version=rollout_instance.version,
            ready=rollout_instance.ready,
            addresses=addresses,
            why=reason,
            paused=paused,
        )

    def _describe_unplaced(self, job: Job) -> str:
        """Describe why an exited instance cannot restart: capacity is insufficient, or no node is eligible."""
        explained = self._jobs.explain(job.id)
        causes = [describe_excluded(count, text) for text, count in explained.constraints]
        causes += map(str, explained.disabled)
        if explained.short or not causes:
            return "no node has the capacity to restart it"
        return f"no node is eligible to restart it: {'; '.join(causes)}"

    def _describe_absence(self, job: Job, now: float) -> str:
        """Describe why an instance's node is not responding and what happens next, or return "" if it responds."""
        node = job.task(0).node
        absence = self._jobs.absence(job, node, now) if node and not job.waiting else ""
        return f"its node {absence}" if absence else ""

    @staticmethod
    def _describe_status(job: Job) -> str:
        """Describe the current activity or last failure of an instance that has been placed."""
        condition = job.conditions.get(0, NO_CONDITION)
        failure = job.last_failure
        if condition.frozen:
            return "paused"
        if failure is not None:
            if failure.result is not None:
                last_line = failure.result.last_lines.strip().rpartition("\n")[2]
            else:
                last_line = ""
            if not last_line:
                return failure.reason
            return f"{failure.reason}: {last_line}"[:REASON_CHARS_MAX]
        return condition.why or condition.activity or "starting"


def is_exposed(spec: JobSpec | None, instance: Instance) -> bool:
    """Return whether other nodes forward connections from outside the cluster to an instance without their agents."""
    has_ingress = spec is not None and bool(spec.deploy.ingress)
    return has_ingress or any(not (port.local or port.loopback) for port in instance.ports)


def _unhealthy(announced: Iterable[tuple[str, Instance]]) -> set[int]:
    """Return the IDs of the jobs whose containers failed their health checks but continue to run."""
    return {instance.id.job for _, instance in announced if instance.reported is HealthState.UNHEALTHY}
