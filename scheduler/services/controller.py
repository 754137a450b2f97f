"""The controller of services: keeps the wanted number of instances of the right version running.

It runs beside the home whose jobs the instances are. Every node has all definitions and hears of all instances, but
only the node that a definition names as keeper acts on it. When that node is gone, another one takes over with the
running instances. These keep their homes, and only the new keeper starts further ones. Decides when steps are taken;
`rollout.py` decides which.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.rollout import FAILURES_MAX, RolloutGoal, RolloutInstance, are_on_distinct_nodes, next_step
from scheduler.executor.executor import Executor
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.model.actions import ServiceChanged
from scheduler.model.errors import SchedulerError
from scheduler.model.events import SubmitJob
from scheduler.model.job import Constraint, Operator, State
from scheduler.model.messages import StopInstance
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.service import Instance, Service, service_key
from scheduler.model.task import Allocation
from scheduler.placement.node import Membership
from scheduler.placement.requirements import requirements
from scheduler.services.completion import may_complete
from scheduler.services.definitions import SERVICE_KIND, Definitions
from scheduler.services.instance_spec import fits_in_place_of, instance_spec, share_files, spread_over
from scheduler.services.instances import InstanceTable
from scheduler.services.observation import ServiceObserver
from scheduler.settings.job_policy import OWNER_SUSPENDED, PRIORITY_MAX
from scheduler.settings.shared import Component, Shared
from scheduler.sites.site_state import HomeJobs

RECONCILE_INTERVAL_S = 0.5
"""How often a service is looked at while something is to be done for it."""
START_BACKOFF_S = 5.0
"""After an instance could not be submitted, or ended for good."""
ROUNDS_MAX = 4


@dataclass(slots=True)
class ServiceProgress:
    """What this node remembers of a service. `jobs`: those of its own home; `failures`: of such as are no more.

    `ended`: how many have done their work and are counted as wanted still; `served`: how many instances have been ready
    at once since `version` is wanted; `reached`: how many of that version, and since when; `places`: how many instances
    have had room at once, of those still wanted; `left`: nodes whose instance ended to make room for one that takes
    over its files. `doing` is told to users, and `revision` that there is something new to tell.
    """

    version: int = 0
    ready_peak: int = 0
    reached: int = 0
    reached_s: float = 0.0
    placed_peak: int = 0
    vacated_nodes: list[str] = field(default_factory=list)
    jobs: dict[int, None] = field(default_factory=dict)
    failures: dict[int, int] = field(default_factory=dict)
    completed: int = 0
    failure_reason: str = ""
    pause_until_s: float = 0.0
    activity: str = ""
    reported_activity: str = ""
    revision: int = 0


class ServiceController(Component):
    def __init__(self, shared: Shared, jobs: HomeJobs, executor: Executor) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._executor = executor
        self.definitions: Definitions[Service] = Definitions(SERVICE_KIND, shared)
        self.table = InstanceTable(shared)
        self.observer = ServiceObserver(shared, self.table, jobs)
        self._progress: dict[str, ServiceProgress] = {}
        self._dirty: dict[str, bool] = {}
        """Those to look at, and whether there is anything new to tell of them."""
        executor.instances.peers = self.definitions.peers
        self._timers.handle(service=self.on_timer, service_keeper=self.on_failover_timer)
        self._timers.handle(instances_settled=self.on_settled_timer)

    def restore(self, fx: Effects, jobs: Iterable[Job]) -> None:
        """Take over the instances that are jobs of this home."""
        for job in jobs:
            if job.spec.service is not None and not job.finished:
                self.progress(service_key(job.record.owner, job.spec.service.name)).jobs[job.id] = None
        self.table.start(fx.now)

    def progress(self, key: str) -> ServiceProgress:
        progress = self._progress.get(key)
        if progress is None:
            progress = self._progress[key] = ServiceProgress()
        return progress

    def local_jobs(self, key: str) -> list[Job]:
        """Return the instances that are jobs of this home and are wanted still."""
        if key not in self._progress:
            return []
        jobs = (self._jobs.get(id_) for id_ in self._progress[key].jobs)
        return [job for job in jobs if job is not None and not job.finished and not job.record.cancelled]

    def serving(self, key: str) -> list[tuple[str, Instance]]:
        """Return the instances that requests go to, with their nodes."""
        service = self.definitions.get(key)
        return self.table.serving(key, service.version if service is not None else 0)

    # --- what happens

    def on_job(self, job_id: int) -> None:
        job = self._jobs.get(job_id)
        if job is None or job.spec.service is None:
            return
        key = service_key(job.record.owner, job.spec.service.name)
        progress = self._progress.get(key)
        if progress is not None and job_id in progress.jobs:
            self._dirty[key] = True
            if job.finished:
                self._on_job_finished(progress, job)

    def on_up(self, node: str, boot_epoch: int) -> None:
        if self.definitions.on_up(node, boot_epoch):
            self._executor.instances.on_forgotten(node)
        self.on_peer(node)

    def on_peer(self, node: str) -> None:
        """Another node can be told of instances, from now on or again."""
        if self.definitions.is_supported_by(node):
            self._executor.instances.on_peer(node)

    def on_member(self, fx: Effects, node: str) -> None:
        self.table.on_member(node)
        self.definitions.on_member(fx, node)

    def on_forgotten(self, node: str) -> None:
        self.definitions.on_forgotten(node)
        self.table.on_forgotten(node)
        self._executor.instances.on_forgotten(node)

    def on_suspensions(self, fx: Effects, users: frozenset[str]) -> None:
        """Review the services of users who were suspended or resumed."""
        for service in self.definitions.all():
            if service.owner in users:
                self._dirty[service.key] = True
                # Instances stopped for a suspension must not count as a failed or stuck rollout.
                progress = self.progress(service.key)
                progress.ready_peak, progress.reached, progress.pause_until_s = 0, 0, 0.0
                progress.reached_s = fx.now

    def on_failover_timer(self, fx: Effects, key: str) -> None:
        """A service's keeper has been away for long enough: another one takes its place."""
        if text := self.definitions.take_over(fx, key):
            service = self.definitions.get(key)
            assert service is not None
            emit_service_event(fx, service, NoticeKind.SERVICE_STEP, text)

    def on_timer(self, fx: Effects, key: str) -> None:
        self._dirty.setdefault(key, False)

    def on_settled_timer(self, fx: Effects) -> None:
        """Some time after the start all instances are known, and this node begins to act."""
        self.table.on_settled_timer(fx.now, self.definitions.peers())
        if self.table.settled:
            self._dirty.update({each.key: True for each in self.definitions.all()})

    def on_stop_instance(self, fx: Effects, sender: str, directive: StopInstance) -> None:
        """Its keeper needs a container no more."""
        service = self.definitions.get(directive.service)
        if service is not None and service.keeper == sender:
            self._executor.stop_instances(fx, directive.service, directive.reason, lambda each: each.id == directive.id)

    def flush(self, fx: Effects) -> None:
        """At the end of an event: do what follows for every service that something changed of."""
        for _ in range(ROUNDS_MAX):
            changes = dict.fromkeys((*self.definitions.changed, *self.table.changed), True)
            keys, self._dirty = {**self._dirty, **changes}, {}
            self.definitions.changed.clear()
            self.table.changed.clear()
            for key, has_changed in keys.items():
                progress = self.progress(key)
                before = progress.activity
                self._reconcile(fx, key)
                if has_changed or progress.activity != before:
                    progress.revision += 1
                    fx.act(ServiceChanged(key))
                if self.definitions.get(key) is None and not progress.jobs:
                    del self._progress[key]
            if not keys:
                return

    # --- inside

    def _reconcile(self, fx: Effects, key: str) -> None:
        definitions, service = self.definitions, self.definitions.get(key)

        def is_gone(each: Allocation) -> bool:
            return each.spec.service is not None and definitions.is_removed(key, each.spec.service.born)

        self._executor.stop_instances(fx, key, "its service was removed", is_gone)
        local = self.local_jobs(key)
        gone = [job for job in local if job.spec.service and definitions.is_removed(key, job.spec.service.born)]
        self._jobs.cancel_unfinished(fx, *(job.id for job in gone))
        if service is None:
            return
        if service.keeper != self._me:
            # Only the keeper starts instances: those of this home that have no container are not tried again.
            self._jobs.cancel_unfinished(fx, *(job.id for job in local if phase_of(job.task(0)) is Phase.WAITING))
            self.definitions.schedule_failover(fx, service)
        elif service.owner in self._job_policy.suspended:
            self._stop_all(fx, service)
        elif self.table.settled:
            self._advance_rollout(fx, service)

    def _stop_all(self, fx: Effects, service: Service) -> None:
        """Stop every instance of a suspended user's service. The definition does not change."""
        progress = self.progress(service.key)
        instances = self.observer.instances(service, self.local_jobs(service.key), fx.now)
        self._stop(fx, service, [each for each in instances if not each.leaving], OWNER_SUSPENDED)
        progress.vacated_nodes = list(dict.fromkeys(progress.vacated_nodes))
        if instances:
            self._timers.set(("service", service.key), fx.now + RECONCILE_INTERVAL_S)

    def _advance_rollout(self, fx: Effects, service: Service) -> None:
        key, progress = service.key, self.progress(service.key)
        if progress.completed:
            fewer, progress.completed = replace(service, replicas=max(0, service.replicas - progress.completed)), 0
            self.definitions.write(fx, key, fewer, status_only=True)
            emit_service_event(
                fx, service, NoticeKind.SERVICE_STEP, "an instance completed successfully and will not be restarted"
            )
            return
        # Other homes' instances on a node that knows services no more are plain jobs, until it is upgraded again.
        legacy_nodes = self.definitions.legacy_nodes(fx.now)
        known = self.observer.instances(service, self.local_jobs(key), fx.now)
        instances = [each for each in known if each.node not in legacy_nodes or each.job in progress.jobs]
        if progress.version != service.version:
            progress.version, progress.ready_peak, progress.vacated_nodes = service.version, 0, []
            progress.reached, progress.reached_s = 0, fx.now
        progress.ready_peak = max(progress.ready_peak, sum(each.ready for each in instances))
        placed = sum(each.waits_s is None and not each.leaving for each in instances)
        progress.placed_peak = min(max(progress.placed_peak, placed), service.replicas if service.version else 0)
        in_place = bool(conflicting_versions(service, instances))
        instances = self._mark_unusable_nodes(fx, service, instances, in_place=in_place)
        reached = sum(each.ready and each.version == service.version for each in instances)
        if reached > progress.reached:
            progress.reached, progress.reached_s = reached, fx.now
        goal = RolloutGoal(
            version=service.version,
            replicas=service.replicas if service.version else 0,
            at_once=service.at_once,
            proven=service.version == service.proven,
            served=progress.ready_peak,
            failures=progress.failures.get(service.version, 0),
            in_place=in_place,
            stuck_s=fx.now - progress.reached_s if service.proven else 0.0,
        )
        step = next_step(goal, instances)
        progress.activity = step.activity
        if step.abort_reason:
            reason = progress.failure_reason or step.abort_reason
            self.definitions.write(
                fx, key, replace(service, version=service.proven, failed=service.version, why=reason), status_only=True
            )
            rollback = f"; rolling back to version {service.proven}" if service.proven else ""
            failed = f"deployment of version {service.version} failed: {reason}{rollback}"
            emit_service_event(fx, service, NoticeKind.SERVICE_FAILED, failed)
            return
        if (step.start or step.stop) and step.activity != progress.reported_activity:
            progress.reported_activity = step.activity
            emit_service_event(fx, service, NoticeKind.SERVICE_STEP, step.activity)
        self._stop(fx, service, [each for each in instances if each.job in step.stop])
        if step.start and self._nodes_may_return(fx.now):
            progress.activity = "waiting for nodes that may return with their instances"
        elif step.start and fx.now >= progress.pause_until_s:
            self._start(fx, service, progress, step.start, instances)
        if step.done and not goal.proven:
            progress.failures.clear()
            self.definitions.write(fx, key, service.with_proven_version(service.version), status_only=True)
            healthy_text = f"all instances of version {service.version} are running"
            emit_service_event(fx, service, NoticeKind.SERVICE_HEALTHY, healthy_text)
        if not step.done:
            self._timers.set(("service", key), fx.now + RECONCILE_INTERVAL_S)

    def _mark_unusable_nodes(
        self, fx: Effects, service: Service, instances: list[RolloutInstance], *, in_place: bool
    ) -> list[RolloutInstance]:
        """Mark the old instances that would be ended in vain: where they are, the wanted version could not start.

        Such as on a node that takes nothing new, or is reserved. One that only has to end before may start anywhere.
        """
        spec = service.spec_of(service.version)
        if spec is None or all(each.version == service.version for each in instances):
            return instances
        spec = self._job_policy.pin_to_volumes(service.owner, spec)
        required = self._job_policy.constraints(spec, fx.now)
        anywhere = in_place and self._view.is_feasible(spec.request, required)
        return [
            each
            if each.version == service.version
            or anywhere
            or self._view.is_feasible_on(each.node, spec.request, required)
            else dataclasses.replace(each, frees_capacity=False)
            for each in instances
        ]

    def _nodes_may_return(self, now: float) -> bool:
        """Whether nodes that were there before this agent's start have had no time to tell what they run."""
        unheard = any(each.membership is Membership.UNHEARD for each in self._view.nodes())
        return unheard and now - self.table.started_s < self._config.lost_grace_s

    def _start(
        self, fx: Effects, service: Service, progress: ServiceProgress, count: int, existing: list[RolloutInstance]
    ) -> None:
        spec = service.spec_of(service.version)
        assert spec is not None
        same = [each for each in existing if each.version == service.version and not each.leaving]
        nodes = [each.node for each in same if each.node]
        earlier_versions = {service.proven, *(each.version for each in existing)}
        fits_in_place = any(fits_in_place_of(spec, service.spec_of(each)) for each in earlier_versions)
        for number in range(len(same), len(same) + count):
            constraints = spread_over(self._job_policy.pin_to_volumes(service.owner, spec), self._view, nodes)
            if spec.files.has_writable_volume:
                constraints += self._volume_affinity(progress, service, constraints)
            job_spec = instance_spec(service, service.version, constraints, conflicting_versions(service, existing))
            if fits_in_place and number < progress.placed_peak:  # what makes room for it does so for no other job
                job_spec = replace(job_spec, priority=PRIORITY_MAX)
            try:
                job_id = self._jobs.submit(fx, SubmitJob(service.owner, job_spec, self._wall.unix_s(fx.now)))
            except SchedulerError as error:
                progress.activity, progress.pause_until_s = (
                    f"cannot start an instance: {error}",
                    fx.now + START_BACKOFF_S,
                )
                return
            progress.jobs[job_id] = None
            job = self._jobs.get(job_id)
            nodes.append(job.task(0).node if job is not None else "")

    def _volume_affinity(
        self, progress: ServiceProgress, service: Service, constraints: list[Constraint]
    ) -> list[Constraint]:
        """Have an instance that writes to a volume start where one ended for it, and stay on a node as it can."""
        spec = instance_spec(service, service.version, constraints)
        nodes = (
            [progress.vacated_nodes.pop(0)]
            if progress.vacated_nodes
            else [*self._view.place(spec.request, requirements(spec), 1, 0)]
        )
        return [Constraint("node", Operator.IN, tuple(nodes), soft=True)] if nodes else []

    def _stop(self, fx: Effects, service: Service, chosen: list[RolloutInstance], reason: str = "") -> None:
        announced = {each.id.job: (node, each.id) for node, each in self.table.of_service(service.key)}
        progress = self.progress(service.key)
        local = progress.jobs
        for each in chosen:
            if each.node:
                progress.vacated_nodes.append(each.node)
            if each.job in local:
                self._jobs.cancel_unfinished(fx, each.job)
            elif each.job in announced and self.definitions.is_supported_by(announced[each.job][0]):
                node, id_ = announced[each.job]
                fx.send(
                    node, StopInstance(service.key, id_, reason or f"its service now runs version {service.version}")
                )

    def _on_job_finished(self, progress: ServiceProgress, job: Job) -> None:
        """An instance's job is over. One that was not cancelled has failed for good."""
        progress.jobs.pop(job.id, None)
        self.observer.forget(job.id)
        if job.record.cancelled or job.spec.service is None:
            return
        if job.task(0).state is State.SUCCEEDED:
            progress.completed += may_complete(job.spec.placement.labels)
        else:
            version = job.spec.service.version
            progress.failures[version] = progress.failures.get(version, 0) + FAILURES_MAX
            progress.failure_reason = job.task(0).reason


def conflicting_versions(service: Service, instances: Sequence[RolloutInstance]) -> set[int]:
    """Return the versions beside which no instance of the wanted one may run: both would write to the same files."""
    spec = service.spec_of(service.version)
    if spec is None or not are_on_distinct_nodes(instances):
        return set()
    others = {each.version for each in instances if each.version != service.version}
    return {each for each in others if share_files(spec, service.spec_of(each))}


def emit_service_event(fx: Effects, service: Service, kind: NoticeKind, text: str, by: str = "") -> None:
    fx.notify(Notice(kind, format_notice_text(text), owner=service.owner, service=service.name, by=by))
