"""Handle users' requests to deploy, scale, roll back and remove services.

Requests run on the service's current or future controller. Each returns a proposal, whose answer is the service's
new status. A plan (dry run) changes nothing and reports what would happen to each instance.
"""

from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.rollout import pick_surplus
from scheduler.home.known_homes import UNAVAILABLE_REASONS
from scheduler.model.errors import InvalidSpec, OperationNotAllowed, SchedulerError
from scheduler.model.events import (
    DeployService,
    PinServiceAddress,
    RemoveService,
    RollBackService,
    ScaleService,
    SubmitJob,
)
from scheduler.model.formatting import format_count
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningText, as_advice, as_delay
from scheduler.model.messages import Draws
from scheduler.model.notice import NoticeKind
from scheduler.model.service import (
    REPLICAS_MAX,
    VERSION_HISTORY_MAX,
    InstanceView,
    Service,
    ServiceState,
    ServiceVersion,
    ServiceView,
    check_service,
    service_key,
)
from scheduler.model.spec.part import require
from scheduler.model.spec_size import OBJECT_BYTES_MAX, SERVICE_BYTES_MAX, check_total_size
from scheduler.placement.node import Membership
from scheduler.services.controller import ServiceController
from scheduler.services.events import emit_service_event
from scheduler.services.global_mode import ignored_replicas, replicas_for_request
from scheduler.services.instance_spec import instance_spec, share_files, shared_node_warnings
from scheduler.services.instances import SILENCE_S_MAX
from scheduler.services.limits import exceeded_limit
from scheduler.services.observation import is_exposed
from scheduler.services.progress import conflicting_versions
from scheduler.services.projects import (
    alias_conflicts,
    belongs_to_other_project,
    differs_only_in_marks,
    inherit_project,
    matching_names,
    name_to_deploy,
    resolve_in_project,
    untagged,
)
from scheduler.services.shared_volumes import check_other_writers, check_writers, noting_replicas
from scheduler.settings import user_bounds
from scheduler.settings.job_policy import OWNER_SUSPENDED
from scheduler.settings.objects import Proposal
from scheduler.settings.shared import Component, Shared

WARNINGS_MAX = 5
REQUEST_KEYS_MAX = 8


class ServiceRequests(Component):
    """The request handlers for services.

    `check` receives an instance's job, and raises the errors of its submission.
    """

    def __init__(self, shared: Shared, controller: ServiceController, check: Callable[[SubmitJob], object]) -> None:
        super().__init__(shared)
        self._controller = controller
        self._definitions = controller.definitions
        self._quotas = controller.quotas
        self._check = check

    # --- Requests

    def on_deploy(self, fx: Effects, event: DeployService) -> Proposal:
        """Create or update a service.

        Instances are replaced only if the specification changes or a restart is requested.
        """
        key = service_key(event.owner, event.name)
        old = self._definitions.get(key)
        if old is not None and not old.proven and self._is_serving(old, fx.now):
            # This version never had all of its instances ready, but it is the only rollback target.
            old = old.with_proven_version(old.version)
        if old is not None:
            event = replace(event, spec=inherit_project(old, event.spec))
        replicas = replicas_after_deployment(old, event.spec, event.replicas)
        if event.at_once is not None:
            at_once = event.at_once
        else:
            at_once = old.at_once if old else 1
        check_service(event.name, event.spec, replicas, at_once)
        if old is not None and belongs_to_other_project(old, event.spec):
            project = event.spec.project
            raise OperationNotAllowed(
                f"Service {event.name} already exists and does not belong to project {project}. "
                "Remove that service, or use another project name."
            )
        self._check_ports(key, event)
        new = noting_replicas(old, self._with_spec(fx, old, event, replicas, at_once))
        check_writers(old, new, allowed=event.shared_volumes)
        if not event.shared_volumes:
            check_other_writers(old, new, self._definitions.all(new.owner))
        self._check_instances(old, new, event.unix_s)
        warnings = (
            *self._warnings(old, new),
            *self._route_warnings(old, new, fx.now),
            *ignored_replicas(event.spec, event.replicas),
        )
        if event.plan:
            return Proposal(self._definitions, None, lambda now: replace(self._plan(old, new, now), warnings=warnings))
        return self._propose(fx, old, new, event.by, warnings, event.request_key)

    def on_scale(self, fx: Effects, event: ScaleService) -> Proposal:
        old = self._definitions.require(event.key)
        require(
            0 <= event.replicas <= REPLICAS_MAX,
            "replicas",
            event.replicas,
            f"The value must be between 0 and {REPLICAS_MAX}.",
        )
        new = replace(old, replicas=replicas_for_request(old.spec_of(old.version), event.replicas, old.replicas))
        check_writers(old, new, allowed=event.shared_volumes)
        if not event.shared_volumes:
            check_other_writers(old, new, self._definitions.all(new.owner))
        if new.replicas > old.replicas:
            self._check_instances(old, new, self._job_policy.wall.unix_s(fx.now))
        return self._propose(fx, old, new, event.by, ignored_replicas(old.spec_of(old.version), event.replicas))

    def on_roll_back(self, fx: Effects, event: RollBackService) -> Proposal:
        old = self._definitions.require(event.key)
        version = event.version or old.previous
        stored = ", ".join(str(stored.number) for stored in old.versions)
        if not version and len(old.versions) == 1:
            raise OperationNotAllowed(f"Cannot roll back {old.name}: version {stored} is its only version.")
        if not version:
            raise OperationNotAllowed(
                f"Cannot roll back {old.name}: no earlier version was healthy and has a different specification. "
                f"The stored versions are {stored}."
            )
        if old.spec_of(version) is None:
            raise InvalidSpec("version", version, f"Use one of the stored versions: {stored}.")
        new = replace(old, version=version)
        if new.replicas:
            self._check_instances(old, new, self._job_policy.wall.unix_s(fx.now))
        return self._propose(fx, old, new, event.by, request_key=event.request_key)

    def on_remove(self, fx: Effects, event: RemoveService) -> Proposal:
        """Remove a service and stop its instances. Return its last status."""
        view = self.view(event.key, fx.now)
        emit_service_event(fx, view.service, NoticeKind.SERVICE_REMOVED, "removed", event.by)
        return self._definitions.propose(fx, event.key, None, lambda _: view)

    def on_pin_address(self, fx: Effects, event: PinServiceAddress) -> None:
        """Store which alternative address a service uses after an address collision.

        The service then retains that address when the older service that caused the collision is removed.
        """
        service = self._definitions.get(event.key)
        if service is not None and service.keeper == self._me and event.step > service.address_step:
            self._definitions.write(fx, event.key, replace(service, address_step=event.step), status_only=True)

    # --- Queries

    def view(self, key: str, now: float) -> ServiceView:
        """Return the status of a service as seen from this node. Raises UnknownService if it does not exist."""
        service = self._definitions.require(key)
        controller = self._controller
        progress = controller.progress(key)
        instances = tuple(controller.observer.views(service, controller.local_jobs(key), now))
        is_rolled_out = service.version == service.proven and service.replicas
        retained = controller.observer.routed_by_silent_nodes(service, now) if is_rolled_out else {}
        instances = tuple(instance for instance in instances if instance.job not in retained)
        announced = [instance for _, instance in controller.table.of_service(key) if instance.born == service.born]
        leaving = len({instance.id.job for instance in announced} - {instance.job for instance in instances})
        is_controller = service.keeper == self._me
        absence = UNAVAILABLE_REASONS.get(self._view.membership(service.keeper))
        activity = progress.activity if is_controller else ""
        state = _state_of(service, instances)
        if absence and not is_controller:
            activity = f"its controller, {service.keeper}, {absence}; another node will take over"
        elif state is ServiceState.HEALTHY and retained:
            activity = f"old instances serve the ports of {min(retained.values())}, whose agent is not running"
        elif state is ServiceState.HEALTHY:
            activity = "" if service.replicas else "no instances to run"
        elif not service.replicas:
            activity = "stopping all instances"
        if service.owner in self._job_policy.suspended:
            activity = OWNER_SUSPENDED
        warnings = shared_node_warnings(service, [instance.node for instance in instances if instance.node], self._view)
        routed = controller.table.with_last_resort(service, controller.table.serving(key, service.version))
        confirmed_ids = {instance.id for _, instance in controller.table.of_service(key)}
        unconfirmed = sum(instance.id not in confirmed_ids for _, instance in routed)
        return ServiceView(
            service, state, instances, leaving, activity, progress.revision, warnings=warnings, unconfirmed=unconfirmed
        )

    def views(self, owner: str, now: float) -> list[ServiceView]:
        """Return the status of `owner`'s services, or of all services if `owner` is empty, sorted by key."""
        keys = sorted(service.key for service in self._definitions.all(owner))
        return [self.view(key, now) for key in keys]

    def refused(self, unix_s: float) -> dict[str, str]:
        """Return the services for which the current settings refuse new instances, with the reasons."""
        reasons = {}
        for service in self._definitions.all():
            try:
                self._check_instances(service, service, unix_s)
            except SchedulerError as error:
                reasons[service.key] = error.expected if isinstance(error, InvalidSpec) else str(error)
                continue
            if limit := exceeded_limit(self._job_policy, service, unix_s):
                reasons[service.key] = f"For each instance, {limit}"
        return reasons

    def growth(self, key: str, spec: JobSpec, replicas: int | None) -> Draws:
        """Return what a request would add to the limits on unfinished jobs."""
        old = self._definitions.get(key)
        owner, _, _ = key.rpartition("/")
        return self._quotas.service_growth(old, owner, spec, replicas_after_deployment(old, spec, replicas))

    def matching_names(self, owner: str, name: str, image: str = "") -> list[str]:
        """Return the user's services that `name` can refer to, optionally narrowed to those that run `image`."""
        if self._get(owner, name) is not None:
            return [name]
        return matching_names(partial(self._definitions.all, owner), name, image)

    def resolve_in_project(self, owner: str, name: str, project: str) -> str:
        """Return the service that `name` resolves to for containers in a user's project, or ""."""
        return resolve_in_project(partial(self._get, owner), partial(self._definitions.all, owner), name, project)

    def name_to_deploy(self, owner: str, name: str, spec: JobSpec) -> str:
        """Return the name under which to deploy the user's service `name`.

        If `spec` belongs to a project, the name is usually qualified with that project.
        """
        return name_to_deploy(partial(self._get, owner), name, spec)

    # --- Internals

    def _get(self, owner: str, name: str) -> Service | None:
        return self._definitions.get(service_key(owner, name))

    def _check_instances(self, old: Service | None, new: Service, unix_s: float) -> None:
        """Apply the current settings to the instances that a change would start, even those of a stored version."""
        spec = new.spec_of(new.version)
        if spec is not None:
            self._check(SubmitJob(new.owner, instance_spec(new, new.version), unix_s))
            self._quotas.check_unfinished(self._quotas.service_growth(old, new.owner, spec, new.replicas))

    def _is_serving(self, service: Service, now: float) -> bool:
        return any(
            instance.ready and instance.version == service.version for instance in self.view(service.key, now).instances
        )

    def _propose(
        self,
        fx: Effects,
        old: Service | None,
        new: Service,
        by: str,
        warnings: tuple[WarningText, ...] = (),
        request_key: str = "",
    ) -> Proposal:
        def answer(now: float) -> ServiceView:
            exists = self._definitions.get(new.key) is not None  # A later request may have removed it already.
            view = self.view(new.key, now) if exists else ServiceView(new, ServiceState.UPDATING, instances=())
            return replace(view, warnings=warnings)

        if new == old:
            return Proposal(self._definitions, entry=None, answer=answer)
        if old is not None:
            stopped_replicas = 0 if new.replicas else old.replicas or old.stopped_replicas
            new = replace(new, fallback_replicas=self._fallback_replicas(old, new), stopped_replicas=stopped_replicas)
            is_same_update = (new.version, new.deploy) == (old.version, old.deploy)
            new = replace(new, final_failure="", update_failure=old.update_failure if is_same_update else "")
        if request_key:
            new = replace(new, request_keys=(*new.request_keys, request_key)[-REQUEST_KEYS_MAX:])
        emit_change_event(fx, old, new, by)
        return self._definitions.propose(fx, new.key, new, answer)

    def _fallback_replicas(self, old: Service, new: Service) -> int | None:
        """Return the most instances that an automatic rollback may run, or None for any number.

        Admission checks only the new version, so a failed rollout must not multiply a version that the policy forbids.
        It must not repeat finished instances either, such as a migration.
        """
        fallback = new.spec_of(new.fallback)
        if fallback is None or not new.may_roll_back:
            return None
        if old.fallback_replicas is not None:
            return old.fallback_replicas
        has_finished = bool(old.finished_jobs) and fallback.deploy.can_finish
        is_forbidden = user_bounds.exceeds(self._job_policy.settings.policy, fallback)
        if new.replicas > old.replicas and (has_finished or is_forbidden):
            return old.replicas
        return None

    def _with_spec(
        self, fx: Effects, old: Service | None, event: DeployService, replicas: int, at_once: int
    ) -> Service:
        """Return the service with the requested specification as a new version, unless it already runs that one."""
        # Earlier releases accepted a larger script, if all versions together were small enough.
        script_bytes = len(event.spec.script.text.encode()) if event.spec.script is not None else 0
        check_total_size(event.spec, SERVICE_BYTES_MAX + script_bytes, "A service")
        if old is None:
            created_ms = self._definitions.creation_time(fx, service_key(event.owner, event.name))
            first = ServiceVersion(1, event.spec)
            return Service(
                owner=event.owner,
                name=event.name,
                born=created_ms,
                keeper=self._me,
                versions=(first,),
                version=1,
                replicas=replicas,
                at_once=at_once,
            )
        current_spec = old.spec_of(old.version)
        if differs_only_in_marks(current_spec, event.spec):
            marked = (
                replace(version, spec=event.spec) if version.number == old.version else version
                for version in old.versions
            )
            return replace(old, versions=tuple(marked), replicas=replicas, at_once=at_once)
        if current_spec == event.spec and not event.force_restart:
            return replace(old, replicas=replicas, at_once=at_once)
        number = max(old.version, old.failed, *(version.number for version in old.versions)) + 1
        needed_numbers = (old.version, old.proven, replace(old, version=number).most_trusted, event.retained)
        needed = [version for version in old.versions if version.number in needed_numbers]
        optional = [version for version in old.versions if version not in needed and version.spec != event.spec]
        free_slots = max(0, VERSION_HISTORY_MAX - 1 - len(needed))
        stored = sorted([*needed, *optional[len(optional) - free_slots :]], key=lambda version: version.number)
        versions = (*stored, ServiceVersion(number, event.spec))
        stored_bytes = sum(len(msgspec.msgpack.encode(version.spec)) for version in stored)
        check_total_size(event.spec, OBJECT_BYTES_MAX, "The stored versions of a service", stored_bytes)
        return replace(old, versions=versions, version=number, replicas=replicas, at_once=at_once)

    def _check_ports(self, key: str, event: DeployService) -> None:
        requested_ports = {(port.protocol, port.host_port) for port in event.spec.networking.publish}
        for service in self._definitions.all() if requested_ports else ():
            if service.key == key:
                continue
            for version in service.versions:
                if version.number != service.version:
                    continue
                for port in version.spec.networking.publish:
                    if (port.protocol, port.host_port) in requested_ports:
                        raise OperationNotAllowed(
                            f"Port {port.host_port}/{port.protocol.value} is already published by "
                            f"{_as_visible_to(event, service)}. Choose another with --publish PORT:CONTAINER_PORT, "
                            "or under `ports` in a Compose file."
                        )

    def _warnings(self, old: Service | None, service: Service) -> tuple[WarningText, ...]:
        """Return warnings about a changed image, ineffective aliases, and files shared with another project.

        Docker Compose gives each project its own volumes, so users do not expect shared files.
        """
        old_spec = old.spec_of(old.version) if old is not None else None
        new_spec = service.spec_of(service.version)
        warnings = self._shared_file_warnings(service)
        if new_spec is not None and new_spec.deploy.aliases and not new_spec.project:
            warnings = (as_advice("aliases have no effect outside a project; add --project"), *warnings)
        elif new_spec is not None:
            warnings = (*alias_conflicts(service, self._definitions.all(service.owner))[:WARNINGS_MAX], *warnings)
        if old_spec is not None and new_spec is not None and untagged(old_spec.image) != untagged(new_spec.image):
            rollback_hint = f"run `fofoca service rollback {service.name}` to restore it"
            text = f"{service.name} previously ran {old_spec.image or 'no image'}; {rollback_hint}"
            warnings = (as_advice(text), *warnings)
        return warnings

    def _route_warnings(self, old: Service | None, new: Service, now: float) -> tuple[WarningText, ...]:
        """Return a warning for each node whose published ports an update may break, because it cannot be notified."""
        table = self._controller.table
        if old is None or old.version == new.version:
            return ()
        if not any(is_exposed(old.spec_of(instance.version), instance) for _, instance in table.of_service(old.key)):
            return ()
        silent_nodes = table.silent_nodes(now)
        warnings = []
        for node in self._view.nodes():
            if node.alive or node.power.may_be_off or node.name in self._view.removed:
                continue
            if node.name not in silent_nodes:
                warnings.append(
                    as_delay(f"{node.name} is unreachable; if its host is running, its ports will miss this update")
                )
            elif node.membership is Membership.LEFT:
                warnings.append(
                    as_delay(
                        f"the agent of {node.name} was stopped; old instances serve its ports for at most "
                        f"{SILENCE_S_MAX[Membership.LEFT] / 60:g} minutes after that"
                    )
                )
        return tuple(warnings[:WARNINGS_MAX])

    def _shared_file_warnings(self, service: Service) -> tuple[WarningText, ...]:
        spec = service.versions[-1].spec
        project = spec.project
        others = self._definitions.all(service.owner) if project else []
        warnings = []
        for other in others:
            other_spec = other.versions[-1].spec
            if other_spec.project not in ("", project) and share_files(spec, other_spec):
                warnings.append(
                    as_advice(
                        f"{other.name} in project {other_spec.project} uses the same files in a volume; "
                        f"give this project its own directory, such as {spec.files.volumes[0].name}/{project}"
                    )
                )
        return tuple(warnings[:WARNINGS_MAX])

    def _plan(self, old: Service | None, new: Service, now: float) -> ServiceView:
        """Return a status that shows what the deployment would do to each instance."""
        if old is None:
            return ServiceView(new, ServiceState.UPDATING, (), starts=new.replicas)
        controller = self._controller
        instances = controller.observer.instances(old, controller.local_jobs(old.key), now)
        unchanged = [instance for instance in instances if instance.version == new.version and not instance.leaving]
        surplus = {instance.job for instance in pick_surplus(unchanged, len(unchanged) - new.replicas)}
        outdated_jobs = [
            instance.job for instance in instances if instance.version != new.version and not instance.leaving
        ]
        missing_count = max(0, new.replicas - len(unchanged))
        actions = {}
        for instance in unchanged:
            actions[instance.job] = "stop" if instance.job in surplus else "keep"
        for position, job_id in enumerate(outdated_jobs):
            actions[job_id] = "replace" if position < missing_count else "stop"
        existing = self.view(old.key, now).instances
        planned = tuple(replace(instance, action=actions.get(instance.job, "stop")) for instance in existing)
        starts = max(0, missing_count - len(outdated_jobs))
        old_spec = old.spec_of(old.version)
        new_spec = new.spec_of(new.version)
        changes = tuple(
            name for name in JobSpec.__struct_fields__ if getattr(old_spec, name, None) != getattr(new_spec, name, None)
        )
        order_note = (
            "each old instance stops before its replacement starts, because both would write to the same volumes"
        )
        activity = order_note if missing_count and outdated_jobs and conflicting_versions(new, instances) else ""
        return ServiceView(new, ServiceState.UPDATING, planned, doing=activity, starts=starts, changes=changes)


def replicas_after_deployment(old: Service | None, spec: JobSpec, requested: int | None) -> int:
    """Return the number of replicas after a deployment."""
    if requested is None:
        # A deployment runs completed instances again.
        replicas_min = 1 if spec.deploy.can_finish else 0
        requested = max(old.replicas, replicas_min) if old else 1
    return replicas_for_request(spec, requested, old.replicas if old else 0)


def _as_visible_to(event: DeployService, other: Service) -> str:
    """Describe a service without revealing another user's names to a regular user."""
    if other.owner == event.owner:
        return f"service {other.name}"
    if event.operator:
        return f"service {other.name} of user {other.owner}"
    return "another user's service"


def _state_of(service: Service, instances: tuple[InstanceView, ...]) -> ServiceState:
    if not service.version:
        return ServiceState.FAILED
    current = [instance for instance in instances if instance.version == service.version]
    if service.version != service.proven or len(current) != len(instances):
        return ServiceState.UPDATING
    # A move adds an instance that is not ready yet. Once it is ready, the old one leaves.
    all_ready = sum(instance.ready for instance in current) == service.replicas
    return ServiceState.HEALTHY if all_ready else ServiceState.DEGRADED


def emit_change_event(fx: Effects, old: Service | None, new: Service, by: str) -> None:
    """Emit an event for a change of the desired version or number of instances."""
    new_text = f"set to version {new.version} with {format_count(new.replicas, 'instance')}"
    if old is not None:
        old_text = f" (previously version {old.version} with {old.replicas})"
    else:
        old_text = ""
    emit_service_event(fx, new, NoticeKind.SERVICE_CHANGED, new_text + old_text, by)
