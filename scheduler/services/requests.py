"""Handles owners' requests about services: deploy, scale, roll back, remove.

Carried out by the node that keeps the service, or will. Each answer is the service as it is from then on; a plan
changes nothing and says what would become of every instance.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.rollout import surplus_of
from scheduler.home.known_homes import ABSENCES
from scheduler.model.codec import MESSAGE_BYTES_MAX
from scheduler.model.errors import InvalidSpec, NotPossible
from scheduler.model.events import (
    DeployService,
    PinServiceAddress,
    RemoveService,
    RollBackService,
    ScaleService,
    SubmitJob,
)
from scheduler.model.job import JobSpec
from scheduler.model.notice import NoticeKind
from scheduler.model.service import (
    REPLICAS_MAX,
    VERSIONS_KEPT,
    InstanceView,
    Service,
    ServiceState,
    ServiceVersion,
    ServiceView,
    check_service,
    service_key,
)
from scheduler.model.spec.part import require
from scheduler.services.completion import may_end
from scheduler.services.controller import ServiceController, sharing_files, tell_service
from scheduler.services.instance_spec import instance_spec, share_files
from scheduler.services.projects import (
    in_same_project,
    is_marked_only,
    is_of_another,
    name_inside,
    name_to_deploy,
    names_meant,
    project_of,
    untagged,
)
from scheduler.settings.job_policy import OWNER_SUSPENDED
from scheduler.settings.shared import Part, Shared

WARNINGS_MAX = 5


class ServiceRequests(Part):
    """`check` raises what a submission would, of an instance as it would be submitted."""

    def __init__(self, shared: Shared, controller: ServiceController, check: Callable[[SubmitJob], JobSpec]) -> None:
        super().__init__(shared)
        self._controller = controller
        self._definitions = controller.definitions
        self._check = check

    # --- requests

    def on_deploy(self, fx: Effects, event: DeployService) -> ServiceView:
        """Have a service run this spec; what stays the same is not touched."""
        key = service_key(event.owner, event.name)
        old = self._definitions.get(key)
        if old is not None and not old.proven and self._serves(old, fx.now):
            # Never yet with all its instances, but it is what there is to go back to.
            old = old.proven_by(old.version)
        if old is not None:
            event = replace(event, spec=in_same_project(old, event.spec))
        replicas = event.replicas if event.replicas is not None else old.replicas if old else 1
        if event.replicas is None and may_end(event.spec.placement.labels):
            replicas = max(1, replicas)  # again, where they have done their work
        at_once = event.at_once if event.at_once is not None else old.at_once if old else 1
        check_service(event.name, event.spec, replicas, at_once)
        if old is not None and is_of_another(old, event.spec):
            project = project_of(event.spec)
            raise NotPossible(
                f"Service {event.name} already exists and does not belong to project {project}. "
                "Use another project name."
            )
        self._check_ports(key, event)
        new = self._with_spec(old, event, replicas, at_once)
        self._check(SubmitJob(event.owner, instance_spec(new, new.version), event.unix_s))
        if event.plan:
            return replace(self._plan(old, new, fx.now), warnings=self._warnings(old, new))
        return replace(self._write(fx, old, new, event.by), warnings=self._warnings(old, new))

    def on_scale(self, fx: Effects, event: ScaleService) -> ServiceView:
        old = self._definitions.known(event.key)
        require(
            0 <= event.replicas <= REPLICAS_MAX,
            "replicas",
            event.replicas,
            f"The value must be between 0 and {REPLICAS_MAX}.",
        )
        return self._write(fx, old, replace(old, replicas=event.replicas), event.by)

    def on_roll_back(self, fx: Effects, event: RollBackService) -> ServiceView:
        old = self._definitions.known(event.key)
        version = event.version or old.previous
        kept = ", ".join(str(each.number) for each in old.versions)
        if not version and len(old.versions) == 1:
            raise NotPossible(f"Cannot roll back {old.name}: version {kept} is its only version.")
        if not version:
            raise NotPossible(
                f"Cannot roll back {old.name}: no earlier version was healthy. The stored versions are {kept}."
            )
        if old.spec_of(version) is None:
            raise InvalidSpec("version", version, f"Use one of the stored versions: {kept}.")
        return self._write(fx, old, replace(old, version=version), event.by)

    def on_remove(self, fx: Effects, event: RemoveService) -> ServiceView:
        """End all instances, and forget the service; return what it was."""
        view = self.view(event.key, fx.now)
        self._definitions.write(fx, event.key, None)
        tell_service(fx, view.service, NoticeKind.SERVICE_REMOVED, "removed", event.by)
        return view

    def on_pin_address(self, fx: Effects, event: PinServiceAddress) -> None:
        """Store a service's choice of address, so that it outlasts the older service that caused the collision."""
        service = self._definitions.get(event.key)
        if service is not None and service.keeper == self._me and event.step > service.address_step:
            self._definitions.write(fx, event.key, replace(service, address_step=event.step), noted=True)

    # --- questions

    def view(self, key: str, now: float) -> ServiceView:
        """Return a service as this node sees it; raises UnknownService."""
        service, controller = self._definitions.known(key), self._controller
        progress = controller.progress(key)
        instances = tuple(controller.observer.views(service, controller.own_jobs(key), now))
        told = [each for _, each in controller.table.of_service(key) if each.born == service.born]
        leaving = len({each.id.job for each in told} - {each.job for each in instances})
        keeper = service.keeper == self._me
        away = ABSENCES.get(self._view.membership(service.keeper))
        keepers = f"{away}; another node will take over" if away else "has the details"
        doing = progress.doing if keeper else f"its controller, {service.keeper}, {keepers}"
        state = _state_of(service, instances)
        if keeper and state is ServiceState.HEALTHY:
            doing = "" if service.replicas else "no instances to run"
        if service.owner in self._job_policy.suspended:
            doing = OWNER_SUSPENDED
        return ServiceView(service, state, instances, leaving, doing, progress.revision)

    def views(self, owner: str, now: float) -> list[ServiceView]:
        """Return the services of a user ("": of all) by key."""
        keys = sorted(each.key for each in self._definitions.all(owner))
        return [self.view(key, now) for key in keys]

    def names_meant(self, owner: str, name: str, image: str = "") -> list[str]:
        """Return what services a user can mean by a name; `image`: what is to run, if that is said."""
        if self._of(owner, name) is not None:
            return [name]
        return names_meant(partial(self._definitions.all, owner), name, image)

    def name_inside(self, owner: str, name: str, project: str) -> str:
        """Return what service a name means to the containers of a user's project, "" for none."""
        return name_inside(partial(self._of, owner), partial(self._definitions.all, owner), name, project)

    def name_to_deploy(self, owner: str, name: str, spec: JobSpec) -> str:
        """Return the name of the service that a user means, who wants it to run this spec."""
        return name_to_deploy(partial(self._of, owner), name, spec)

    # --- inside

    def _of(self, owner: str, name: str) -> Service | None:
        return self._definitions.get(service_key(owner, name))

    def _serves(self, service: Service, now: float) -> bool:
        return any(each.ready and each.version == service.version for each in self.view(service.key, now).instances)

    def _write(self, fx: Effects, old: Service | None, new: Service, by: str) -> ServiceView:
        if new != old:
            self._definitions.write(fx, new.key, new)
            tell_wanted(fx, old, new, by)
        return self.view(new.key, fx.now)

    def _with_spec(self, old: Service | None, event: DeployService, replicas: int, at_once: int) -> Service:
        """Return the service with this spec: as a new version, unless it runs just that."""
        if old is None:
            born, first = int(event.unix_s * 1000), ServiceVersion(1, event.spec)
            return Service(event.owner, event.name, born, self._me, (first,), 1, replicas=replicas, at_once=at_once)
        present = old.spec_of(old.version)
        if is_marked_only(present, event.spec):
            marked = (replace(each, spec=event.spec) if each.number == old.version else each for each in old.versions)
            return replace(old, versions=tuple(marked), replicas=replicas, at_once=at_once)
        if present == event.spec and not event.again:
            return replace(old, replicas=replicas, at_once=at_once)
        number = max(old.version, old.failed, *(each.number for each in old.versions)) + 1
        needed = [each for each in old.versions if each.number in (old.version, old.proven)]
        others = [each for each in old.versions if each not in needed and each.spec != event.spec]
        room = VERSIONS_KEPT - 1 - len(needed)
        kept = sorted([*needed, *others[len(others) - room :]], key=lambda each: each.number)
        versions = (*kept, ServiceVersion(number, event.spec))
        size = len(msgspec.msgpack.encode(versions))
        most = MESSAGE_BYTES_MAX // 2
        require(
            size <= most,
            "spec",
            f"{size} bytes in {len(versions)} versions",
            f"The stored versions of a service may total at most {most} bytes.",
        )
        return replace(old, versions=versions, version=number, replicas=replicas, at_once=at_once)

    def _check_ports(self, key: str, event: DeployService) -> None:
        wanted = {(each.protocol, each.host_port) for each in event.spec.networking.publish}
        for other in self._definitions.all():
            for version in other.versions if other.key != key else ():
                for each in version.spec.networking.publish if version.number == other.version else ():
                    if (each.protocol, each.host_port) in wanted:
                        raise NotPossible(
                            f"port {each.host_port}/{each.protocol.value} is already published by "
                            f"{_as_visible_to(event, other)}; choose another with --publish PORT:CONTAINER_PORT"
                        )

    def _warnings(self, old: Service | None, service: Service) -> tuple[str, ...]:
        """Say what else ran under the name, and whose files a project's service would write to besides: Compose gives
        each project its own volumes."""
        before = old.spec_of(old.version) if old is not None else None
        after = service.spec_of(service.version)
        if before is not None and after is not None and untagged(before.image) != untagged(after.image):
            back = f"run `fofoca service rollback {service.name}` to restore it"
            return (f"{service.name} previously ran {before.image or 'no image'}; {back}", *self._sharing(service))
        return self._sharing(service)

    def _sharing(self, service: Service) -> tuple[str, ...]:
        spec = service.versions[-1].spec
        project = project_of(spec)
        others = self._definitions.all(service.owner) if project else []
        return tuple(
            f"{each.name} in project {own} uses the same files in a volume; give this project its own directory, such "
            f"as {spec.files.volumes[0].name}/{project}"
            for each in others
            if (own := project_of(each.versions[-1].spec)) not in ("", project)
            and share_files(spec, each.versions[-1].spec)
        )[:WARNINGS_MAX]

    def _plan(self, old: Service | None, new: Service, now: float) -> ServiceView:
        """Say what would become of each instance."""
        if old is None:
            return ServiceView(new, ServiceState.UPDATING, (), starts=new.replicas)
        controller = self._controller
        seen = controller.observer.instances(old, controller.own_jobs(old.key), now)
        stays = [each for each in seen if each.version == new.version and not each.leaving]
        surplus = {each.job for each in surplus_of(stays, len(stays) - new.replicas)}
        others = [each.job for each in seen if each.version != new.version and not each.leaving]
        replaced = max(0, new.replicas - len(stays))
        actions = {each.job: "stop" if each.job in surplus else "keep" for each in stays}
        actions |= {job: "replace" if place < replaced else "stop" for place, job in enumerate(others)}
        there = self.view(old.key, now).instances
        planned = tuple(replace(each, action=actions.get(each.job, "stop")) for each in there)
        starts = max(0, replaced - len(others))
        before, after = old.spec_of(old.version), new.spec_of(new.version)
        changes = tuple(
            name for name in JobSpec.__struct_fields__ if getattr(before, name, None) != getattr(after, name, None)
        )
        first = "each old instance stops before its replacement starts, because both would write to the same volumes"
        doing = first if replaced and others and sharing_files(new, seen) else ""
        return ServiceView(new, ServiceState.UPDATING, planned, doing=doing, starts=starts, changes=changes)


def _as_visible_to(event: DeployService, other: Service) -> str:
    """Describe a service without revealing another user's names to a regular user."""
    if other.owner == event.owner:
        return f"service {other.name}"
    return f"service {other.name} of user {other.owner}" if event.operator else "another user's service"


def _state_of(service: Service, instances: tuple[InstanceView, ...]) -> ServiceState:
    if not service.version:
        return ServiceState.FAILED
    right = [each for each in instances if each.version == service.version]
    if service.version != service.proven or len(right) != len(instances):
        return ServiceState.UPDATING
    whole = len(right) == service.replicas and all(each.ready for each in right)
    return ServiceState.HEALTHY if whole else ServiceState.DEGRADED


def tell_wanted(fx: Effects, old: Service | None, new: Service, by: str) -> None:
    """Record that a user wants another version, or more or fewer instances."""
    wanted = f"set to version {new.version} with {new.replicas} instance{'s' * (new.replicas != 1)}"
    before = f" (previously version {old.version} with {old.replicas})" if old is not None else ""
    tell_service(fx, new, NoticeKind.SERVICE_CHANGED, wanted + before, by)
