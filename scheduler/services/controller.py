"""The service controller: keep the desired number of instances of the desired version running.

The controller runs next to the home role, and each instance is a job. Every node has all definitions and sees all
instances, but only the node that a definition names as its controller (the `keeper` field) acts on it.

If that node fails, another node takes over the running instances. They retain their home nodes, and only the new
controller starts more. This module decides when to act, and `rollout.py` decides which step to take.
"""

import dataclasses
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import SERVICES
from scheduler.core.rollout import (
    RolloutGoal,
    RolloutInstance,
)
from scheduler.core.versioned_map import VersionedMap
from scheduler.executor.executor import Executor
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.home.quota_reporter import QuotaReporter
from scheduler.model.actions import Publish, ServiceChanged
from scheduler.model.evictions import evictions
from scheduler.model.job import State
from scheduler.model.messages import Admit, StopInstance
from scheduler.model.notice import NoticeKind
from scheduler.model.service import REPLICAS_MAX, Instance, Service, service_key
from scheduler.model.task import Allocation
from scheduler.services.definitions import SERVICE_KIND, Definitions
from scheduler.services.events import emit_service_event
from scheduler.services.global_mode import RECOUNT_INTERVAL_S, is_cordoned, is_global, is_temporarily_unavailable
from scheduler.services.instance_spec import (
    instance_spec,
    share_files,
)
from scheduler.services.instances import InstanceTable
from scheduler.services.limits import exceeded_limit
from scheduler.services.monitoring import UpdateMonitor, is_paused
from scheduler.services.moves import InstanceMoves
from scheduler.services.observation import ServiceObserver
from scheduler.services.prefetch import step_after_fetch
from scheduler.services.progress import (
    ServiceProgress,
    conflicting_versions,
    has_powered_off,
    record_exit,
    replicas_now,
    stops_first,
)
from scheduler.services.restart_spread import choose_restart_nodes, needs_restart_node, update_ledger_wait
from scheduler.services.starts import InstanceStarter
from scheduler.settings.job_policy import OWNER_SUSPENDED
from scheduler.settings.shared import Component, Shared
from scheduler.sites.site_state import HomeJobs

RECONCILE_INTERVAL_S = 0.5
"""Interval between reconciliations of a service that has not reached its desired state."""
ROUNDS_MAX = 4
NO_SERVICES = VersionedMap(0).digest
SOME_SERVICES = b"some"


class ServiceController(Component):
    def __init__(
        self,
        shared: Shared,
        jobs: HomeJobs,
        executor: Executor,
        quotas: QuotaReporter,
        set_parked: Callable[[Effects, Job, bool], None],
        set_restart_node: Callable[[Job, str], None],
    ) -> None:
        super().__init__(shared)
        self._set_parked = set_parked
        self._set_restart_node = set_restart_node
        self._jobs = jobs
        self._executor = executor
        self.quotas = quotas
        self.definitions: Definitions[Service] = Definitions(SERVICE_KIND, shared)
        self.table = InstanceTable(shared)
        self.observer = ServiceObserver(shared, self.table, jobs)
        self.moves = InstanceMoves(shared, jobs, self.definitions, self._adopt, self._stop)
        self._starter = InstanceStarter(shared, jobs, self.table)
        self._monitor = UpdateMonitor(shared, self.definitions)
        self._progress: dict[str, ServiceProgress] = {}
        self._dirty: dict[str, bool] = {}
        """The services to reconcile, and whether each has a change to publish."""
        self._digests: dict[str, bytes] = {}
        self._boots: dict[str, int] = {}
        self._published = b""
        self._timers.handle(service=self.on_timer, service_trial=self.on_timer, service_failover=self.on_failover_timer)
        executor.admission.is_second_writer = self._is_second_writer
        self._timers.handle(instances_settled=self.on_settled_timer)

    def restore(self, fx: Effects, jobs: Iterable[Job]) -> None:
        """Resume tracking the instances whose home is this node."""
        for job in jobs:
            if job.spec.service is not None and not job.finished:
                self.progress(service_key(job.record.owner, job.spec.service.name)).jobs[job.id] = None
        self.table.start(fx.now)

    def progress(self, key: str) -> ServiceProgress:
        progress = self._progress.get(key)
        if progress is None:
            progress = self._progress[key] = ServiceProgress()
        return progress

    def _adopt(self, key: str, job_id: int) -> None:
        self.progress(key).jobs[job_id] = None

    def local_jobs(self, key: str) -> list[Job]:
        """Return a service's jobs whose home is this node and that are neither finished nor cancelled."""
        if key not in self._progress:
            return []
        jobs = (self._jobs.get(id_) for id_ in self._progress[key].jobs)
        return [job for job in jobs if job is not None and not job.finished and not job.record.cancelled]

    def serving(self, key: str) -> list[tuple[str, Instance]]:
        """Return the instances that receive requests, with their nodes."""
        service = self.definitions.get(key)
        if service is None:
            return self.table.serving(key, version=0)
        return self.table.serving(key, service.version, service.replicas, service.proven)

    def upcoming_images(self, key: str) -> list[str]:
        """Return the image digests of a service's desired version, if this node runs an instance with other images."""
        service = self.definitions.get(key)
        allocations = self._executor.individual_allocations()
        if service is not None and service.replicas:
            spec = service.spec_of(service.version)
        else:
            spec = None
        local = (
            allocations[id_].allocation.spec for id_ in self._executor.instances.of_service(key) if id_ in allocations
        )
        if spec is None or all(local_spec.image_digest == spec.image_digest for local_spec in local):
            return []
        return [digest for digest in spec.image_digest.split(";") if digest]

    # --- Events

    def on_job(self, job_id: int) -> None:
        job = self._jobs.get(job_id)
        if job is None or job.spec.service is None:
            return
        key = service_key(job.record.owner, job.spec.service.name)
        progress = self._progress.get(key)
        if progress is not None and job_id in progress.jobs:
            self._dirty[key] = True
            if job.finished:
                self._on_job_finished(self.definitions.get(key), progress, job)

    def on_up(self, node: str, boot_epoch: int) -> None:
        if self._boots.get(node, boot_epoch) != boot_epoch:
            self.table.on_new_agent(node, self._boots[node])
            self._digests.pop(node, None)
            self._executor.instances.on_forgotten(node)
        self._boots[node] = boot_epoch
        self._announce_instances(node)

    def on_gossip(self, node: str, digest: bytes) -> None:
        """Record the digest of a node's services, which shows whether it has any."""
        is_first = node not in self._digests
        self._digests[node] = digest
        if is_first:
            self._announce_instances(node)

    def _announce_instances(self, node: str) -> None:
        """Announce the local instances to a node that has become reachable, once its digest has arrived.

        Two nodes without any service skip this exchange. It would be most of the work of starting a large cluster,
        because it needs a call between every pair of nodes.
        """
        if (
            self._digests.get(node) == self.definitions.map.digest == NO_SERVICES
            and not self._executor.instances.has_announced
        ):
            self.table.mark_synced(node)
        elif node in self._digests:
            self._executor.instances.on_peer(node)

    def on_member(self, fx: Effects, node: str) -> None:
        self.table.on_member(node)
        self.definitions.on_member(fx, node)

    def on_forgotten(self, node: str) -> None:
        self._digests.pop(node, None)
        self._boots.pop(node, None)
        self.table.on_forgotten(node)
        self._executor.instances.on_forgotten(node)

    def on_suspensions(self, fx: Effects, users: frozenset[str]) -> None:
        """Mark the services of suspended or resumed users for reconciliation, and reset their rollout progress."""
        for service in self.definitions.all():
            if service.owner in users:
                self._dirty[service.key] = True
                # Instances stopped for a suspension must not count as a failed or stuck rollout.
                progress = self.progress(service.key)
                progress.ready_peak = 0
                progress.reached = 0
                progress.pause_until_s = 0.0
                progress.reached_s = fx.now
                self._monitor.forget(service.key)

    def on_failover_timer(self, fx: Effects, key: str) -> None:
        """Take over a service whose controller has been unreachable for the grace period, if this node is next in
        line.
        """
        if text := self.definitions.take_over(fx, key):
            service = self.definitions.get(key)
            assert service is not None
            emit_service_event(fx, service, NoticeKind.SERVICE_STEP, text)

    def on_timer(self, fx: Effects, key: str) -> None:
        self._dirty.setdefault(key, False)

    def on_settled_timer(self, fx: Effects) -> None:
        """Start reconciling services once all instances are known after startup."""
        self.table.on_settled_timer(fx.now, self.definitions.peers(), self._executor.instances.services())
        if self.table.settled:
            self._dirty.update({service.key: True for service in self.definitions.all()})

    def on_stop_instance(self, fx: Effects, sender: str, directive: StopInstance) -> None:
        """Stop a local instance at the request of its service's controller."""
        service = self.definitions.get(directive.service)
        if service is not None and service.keeper == sender:
            self._executor.stop_instances(
                fx, directive.service, directive.reason, lambda allocation: allocation.id == directive.id
            )

    def flush(self, fx: Effects) -> None:
        """Reconcile every service that changed during the current event."""
        for _ in range(ROUNDS_MAX):
            changes = dict.fromkeys((*self.definitions.changed, *self.table.changed), True)
            keys = {**self._dirty, **changes}
            self._dirty = {}
            self.definitions.changed.clear()
            self.table.changed.clear()
            for key, has_changed in keys.items():
                progress = self.progress(key)
                old_activity = progress.activity
                self._reconcile(fx, key)
                if has_changed or progress.activity != old_activity:
                    progress.revision += 1
                    fx.act(ServiceChanged(key))
                if self.definitions.get(key) is None and not progress.jobs:
                    del self._progress[key]
            if not keys:
                return

    def publish(self, fx: Effects) -> None:
        """Gossip whether this node has services."""
        digest = NO_SERVICES if self.definitions.map.empty else SOME_SERVICES
        if digest != self._published:
            self._published = digest
            fx.act(Publish(SERVICES, digest))

    # --- Internals

    def _is_second_writer(self, request: Admit) -> bool:
        """Return whether an instance of a one-replica service would share its files with one that runs on this node.

        The controller cannot rule that out. It may have lost its ledger, or not have received this node's instances.
        """
        if request.spec.service is None or not request.spec.files.volumes:
            return False
        key = service_key(request.owner, request.spec.service.name)
        service = self.definitions.get(key)
        allocations = self._executor.individual_allocations()
        return (service is None or service.replicas <= 1) and any(
            share_files(request.spec, allocations[id_].allocation.spec)
            for id_ in self._executor.instances.of_service(key)
        )

    def _reconcile(self, fx: Effects, key: str) -> None:
        definitions = self.definitions
        service = self.definitions.get(key)
        is_controller = service is not None and service.keeper == self._me
        self.quotas.update_service(key, service if is_controller else None)

        def is_gone(allocation: Allocation) -> bool:
            return allocation.spec.service is not None and definitions.is_removed(key, allocation.spec.service.born)

        self._executor.stop_instances(fx, key, "its service was removed", is_gone)
        local = self.local_jobs(key)
        removed_jobs = [job for job in local if job.spec.service and definitions.is_removed(key, job.spec.service.born)]
        self._jobs.cancel_unfinished(fx, *(job.id for job in removed_jobs))
        if service is None or service.keeper != self._me:
            self.moves.forget(key)
            self._monitor.forget(key)
        if service is None:
            return
        for job in local:
            # Only the controller starts instances.
            must_not_start = not is_controller and phase_of(job.task(0)) is Phase.WAITING
            if must_not_start and not self._may_return(fx, service, job):
                self._jobs.cancel_unfinished(fx, job.id)
            elif not job.finished:
                awaits_ledger = update_ledger_wait(service, job, self._view, fx.now)
                self._set_parked(fx, job, must_not_start or awaits_ledger)
                if awaits_ledger or (must_not_start and job.spec.has_write_lease):
                    self._timers.set(("service", key), fx.now + RECONCILE_INTERVAL_S)
        if is_controller:
            self._spread_restarts(fx.now, service, local)
        if service.keeper != self._me:
            self.progress(key).finished.clear()
            self.definitions.schedule_failover(fx, service)
        elif service.owner in self._job_policy.suspended:
            self._stop_all(fx, service)
        elif self.table.settled and not self._config.is_failover_agent and not self._follow_node_count(fx, service):
            self._advance_rollout(fx, service)

    def _spread_restarts(self, now: float, service: Service, local: list[Job]) -> None:
        lost = [job for job in local if needs_restart_node(service, job)]
        chosen = {}
        if lost:
            instances = self.observer.instances(service, local, now)
            occupied = [instance.node for instance in instances if instance.node and not instance.leaving]
            chosen = choose_restart_nodes(
                service, lost, occupied, self._view, constraints_of=lambda spec: self._job_policy.constraints(spec, now)
            )
        for job in local:
            self._set_restart_node(job, chosen.get(job.id, ""))

    def _may_return(self, fx: Effects, service: Service, job: Job) -> bool:
        """Return whether an instance may still run on an unreachable host, and no other instance has replaced it."""
        if not job.missing or not self._view.removed.isdisjoint((self._me, job.task(0).previous[-1].node)):
            return False
        if job.spec.has_write_lease and service.replicas == 1 and self._can_be_replaced(fx, service):
            return False  # The controller's next instance waits until this job has finished.
        others = {instance.id.job for _, instance in self.table.of_service(service.key)} - {job.id}
        return len(others) < service.replicas

    def _can_be_replaced(self, fx: Effects, service: Service) -> bool:
        return service.spec_of(service.version) is not None and bool(self._eligible_nodes(fx, service))

    def _eligible_nodes(self, fx: Effects, service: Service) -> set[str]:
        """Return the usable nodes on which an instance of the desired version could run if they were idle."""
        spec = self._starter.as_placed(service.owner, instance_spec(service, service.version))
        required = self._job_policy.constraints(spec, fx.now)
        awake = (node.name for node in self._view.nodes() if node.usable)
        return {name for name in awake if self._view.is_feasible_on(name, spec.request, required)}

    def _follow_node_count(self, fx: Effects, service: Service) -> bool:
        """Give a global service one replica for each eligible node. Return whether its definition changed."""
        spec = service.spec_of(service.version)
        if spec is None or not service.replicas or not is_global(spec):
            return False
        self._timers.set(("service", service.key), fx.now + RECOUNT_INTERVAL_S)
        if self.table.may_be_incomplete(fx.now):
            return False
        eligible = self._eligible_nodes(fx, service)
        instances = self.observer.instances(service, self.local_jobs(service.key), fx.now)
        occupied = {instance.node for instance in instances if not instance.leaving}
        eligible |= {name for name in occupied if is_temporarily_unavailable(self._view, name)}
        # A cordon stops no instance. An update does, because its replacement cannot start on that node.
        current = (instance for instance in instances if instance.version == service.version and not instance.leaving)
        eligible |= {instance.node for instance in current if is_cordoned(self._view, instance.node)}
        replicas = min(max(1, len(eligible)), REPLICAS_MAX)
        if replicas == service.replicas:
            return False
        if eligible and replicas < service.replicas:
            misplaced = [
                instance
                for instance in instances
                if instance.node and instance.node not in eligible and not instance.leaving
            ]
            self._stop(fx, service, misplaced, "its node is no longer eligible for the global service")
        self.definitions.write(fx, service.key, replace(service, replicas=replicas), status_only=True)
        return True

    def _stop_all(self, fx: Effects, service: Service) -> None:
        """Stop every instance of a suspended user's service. The definition does not change."""
        progress = self.progress(service.key)
        instances = self.observer.instances(service, self.local_jobs(service.key), fx.now)
        self._stop(fx, service, [instance for instance in instances if not instance.leaving], OWNER_SUSPENDED)
        progress.vacated_nodes = list(dict.fromkeys(progress.vacated_nodes))
        if instances:
            self._timers.set(("service", service.key), fx.now + RECONCILE_INTERVAL_S)

    def _subtract_finished(self, fx: Effects, service: Service, progress: ServiceProgress) -> bool:
        """Lower the replicas by the instances that must stay stopped. Return whether the definition changed."""
        for job in self.local_jobs(service.key):
            if has_powered_off(job):
                self._jobs.cancel_unfinished(fx, job.id)
                progress.finished[job.id] = ""
        for exit_ in self.table.take_exits(service):
            if self._jobs.get(exit_.id.job) is None:
                record_exit(service, progress, exit_.id.job, exit_.version, exit_.failure)
        new_jobs = sorted(progress.finished.keys() - service.finished_jobs)
        failures = [progress.finished[job_id] for job_id in new_jobs if progress.finished[job_id]]
        failure = failures[0] if failures else ""
        progress.finished.clear()
        if not new_jobs:
            return False
        scaled_down = replace(
            service,
            replicas=max(0, service.replicas - len(new_jobs)),
            final_failure=failure or service.final_failure,
            finished_jobs=(*service.finished_jobs, *new_jobs)[-REPLICAS_MAX:],
        )
        self.definitions.write(fx, service.key, scaled_down, status_only=True)
        kind = NoticeKind.SERVICE_FAILED if failure else NoticeKind.SERVICE_STEP
        emit_service_event(fx, service, kind, failure or "an instance completed successfully and will not be restarted")
        return True

    def _record_peak(self, fx: Effects, service: Service) -> bool:
        """Store an evicted instance's peak in the definition, which outlives it. Return whether the peak rose."""
        evicted = (eviction for job in self.local_jobs(service.key) for eviction in evictions(job.task(0)))
        peak_bytes = max((eviction.memory_peak_bytes for eviction in evicted), default=0)
        if peak_bytes <= service.memory_peak_bytes:
            return False
        self.definitions.write(fx, service.key, replace(service, memory_peak_bytes=peak_bytes), status_only=True)
        return True

    def _advance_rollout(self, fx: Effects, service: Service) -> None:
        key = service.key
        progress = self.progress(service.key)
        if self._subtract_finished(fx, service, progress) or self._record_peak(fx, service):
            return
        instances = self.observer.instances(service, self.local_jobs(key), fx.now)
        instances = self.moves.advance(fx, service, instances)
        final_failure = progress.failure_reason if progress.failures.pop(service.proven, 0) else ""
        if self._monitor.advance(fx, service, instances, final_failure):
            return
        if progress.version != service.version:
            progress.version = service.version
            progress.ready_peak = 0
            progress.vacated_nodes = []
            progress.reached = 0
            progress.reached_s = fx.now
        progress.ready_peak = max(progress.ready_peak, sum(instance.ready or instance.serves for instance in instances))
        placed = sum(instance.waits_s is None and not instance.leaving for instance in instances)
        progress.placed_peak = min(max(progress.placed_peak, placed), service.replicas if service.version else 0)
        shares_files = bool(conflicting_versions(service, instances))
        stop_first = stops_first(service, instances)
        in_place = shares_files or stop_first
        instances = self._mark_unusable_nodes(fx, service, instances, in_place=in_place)
        reached = sum(instance.ready and instance.version == service.version for instance in instances)
        if reached > progress.reached:
            progress.reached = reached
            progress.reached_s = fx.now
        has_old = any(instance.version != service.version or instance.must_replace for instance in instances)
        goal = RolloutGoal(
            version=service.version,
            replicas=replicas_now(service, in_place=shares_files),
            at_once=service.at_once,
            proven=service.version == service.proven or bool(service.update_failure),
            paused=is_paused(service),
            served=progress.ready_peak,
            failures=progress.failures.get(service.version, 0),
            in_place=in_place,
            stop_first=stop_first,
            stuck_s=fx.now - progress.reached_s if service.proven else 0.0,
            exceeded_limit=exceeded_limit(self._job_policy, service, self._wall.unix_s(fx.now)) if has_old else "",
        )
        step = step_after_fetch(self._view, service, goal, instances, fx.now - progress.reached_s)
        if not (step.start and fx.now < progress.pause_until_s):  # During the pause, the reason for it stays visible.
            progress.activity = step.activity
        if step.abort_reason:
            self._monitor.fail_update(fx, service, progress.failure_reason or step.abort_reason)
            return
        if (step.start or step.stop) and step.activity != progress.reported_activity:
            progress.reported_activity = step.activity
            emit_service_event(fx, service, NoticeKind.SERVICE_STEP, step.activity)
        self._stop(fx, service, [instance for instance in instances if instance.job in step.stop])
        if step.start and self.table.may_be_incomplete(fx.now):
            progress.activity = "waiting for nodes that may return with their instances"
        elif step.start and fx.now >= progress.pause_until_s:
            self._starter.start(fx, service, progress, step.start, instances)
        if step.done and service.version != service.proven:
            progress.failures.clear()
            self.definitions.write(fx, key, service.with_proven_version(service.version), status_only=True)
            healthy_text = f"all instances of version {service.version} are running"
            emit_service_event(fx, service, NoticeKind.SERVICE_HEALTHY, healthy_text)
        if not step.done or has_old:
            self._timers.set(("service", key), fx.now + RECONCILE_INTERVAL_S)

    def _mark_unusable_nodes(
        self, fx: Effects, service: Service, instances: list[RolloutInstance], *, in_place: bool
    ) -> list[RolloutInstance]:
        """Return the instances, marking each outdated one whose node cannot run the service's desired version.

        The mark is `frees_capacity=False`. Such a node may be cordoned or reserved, so stopping the old instance would
        not let a new one start. With `in_place`, no instance is marked if any node can run the desired version,
        unless that node must boot first.
        """
        spec = service.spec_of(service.version)
        if spec is None or all(instance.version == service.version for instance in instances):
            return instances
        spec = self._starter.as_placed(service.owner, spec)
        required = self._job_policy.constraints(spec, fx.now)
        anywhere = in_place and self._view.is_feasible(spec.request, required)
        needs_other_host = not any(self._view.is_feasible_on(old.node, spec.request, required) for old in instances)
        if anywhere and needs_other_host and not self._view.best(spec.request, required, seed=0, count=1):
            anywhere = not self._wake_for(fx, spec.request, required)
        marked = []
        for instance in instances:
            is_current = instance.version == service.version
            if is_current or anywhere or self._view.is_feasible_on(instance.node, spec.request, required):
                marked.append(instance)
            else:
                marked.append(dataclasses.replace(instance, frees_capacity=False))
        return marked

    def _stop(self, fx: Effects, service: Service, chosen: list[RolloutInstance], reason: str = "") -> None:
        progress = self.progress(service.key)
        remote = {instance.job for instance in chosen} - progress.jobs.keys()
        for instance in chosen:
            if instance.node:
                progress.vacated_nodes.append(instance.node)
            if instance.job not in remote:
                self._jobs.cancel_unfinished(fx, instance.job)
        reason = reason or f"its service now runs version {service.version}"
        # A job has two containers while it migrates, and keeps both if its home node fails meanwhile.
        if remote:
            for node, announced in self.table.of_service(service.key):
                if announced.id.job in remote:
                    fx.send(node, StopInstance(service.key, announced.id, reason))

    def _on_job_finished(self, service: Service | None, progress: ServiceProgress, job: Job) -> None:
        """Record that an instance's job has finished.

        Unless it was cancelled or succeeded, it has failed permanently.
        """
        progress.jobs.pop(job.id, None)
        self.observer.forget(job.id)
        if job.record.cancelled or job.spec.service is None:
            return
        task = job.task(0)
        if task.state is not State.SUCCEEDED:
            record_exit(service, progress, job.id, job.spec.service.version, task.reason or task.state.value)
        elif job.spec.deploy.can_finish:
            progress.finished[job.id] = ""
