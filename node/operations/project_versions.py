"""The stored versions of a project, and the plan of a rollback. This module is pure.

A version of a project refers to one stored version of each service. Those own their images, directories and secrets.
"""

import hashlib
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from node.operations.program import Plan, Program, Step, problem, progress, warning
from node.operations.projects import Dependencies, RecordProject, stages_of
from node.operations.services import AwaitServices, RemoveService, RollBack, Scale
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import as_advice
from scheduler.model.service import VERSION_HISTORY_MAX, Service


class Member(msgspec.Struct, frozen=True):
    """A service in one version of its project."""

    born: int
    version: int
    fingerprint: bytes
    """Identifies the definition among later versions, because a restart repeats it under a new number."""
    replicas: int
    depends_on: tuple[str, ...] = ()

    def stored_version(self, service: Service | None) -> int:
        """Return the number of the service's version with this definition, or 0 if it is no longer stored."""
        if service is None or service.born != self.born:
            return 0
        numbers = [
            version.number
            for version in service.versions
            if version.number >= self.version and self._matches(version.number, version.spec)
        ]
        return min(numbers, default=0)

    def _matches(self, number: int, spec: JobSpec) -> bool:
        return number == self.version or _fingerprint(spec) == self.fingerprint

    def has_failed(self, service: Service | None) -> bool:
        """Return whether the rollout failed after it was recorded, in a detached deployment or its monitoring."""
        if service is None or service.born != self.born or service.version == self.version:
            return False
        stored = [version for version in service.versions if version.number == self.version]
        if any(version.well for version in stored):
            return False
        has_failed = self.version <= service.failed or any(version.on_trial for version in stored)
        return has_failed and bool(self.stored_version(service))

    def is_proved(self, service: Service | None) -> bool:
        number = self.stored_version(service)
        versions = service.versions if service is not None else ()
        return any(version.well and not version.on_trial for version in versions if version.number == number)

    def is_current(self, service: Service | None) -> bool:
        number = self.stored_version(service)
        return service is not None and bool(number) and service.spec_of(number) == service.spec_of(service.version)


class ProjectVersion(msgspec.Struct, frozen=True):
    """The services of a project after a successful deployment, by their full names."""

    number: int
    unix_s: float
    members: dict[str, Member]

    def is_current(self, services: Mapping[str, Service]) -> bool:
        same_names = self.members.keys() == services.keys()
        return same_names and all(member.is_current(services[name]) for name, member in self.members.items())

    def has_failed(self, services: Mapping[str, Service]) -> bool:
        return any(member.has_failed(services.get(name)) for name, member in self.members.items())

    @property
    def depends_on(self) -> dict[str, list[str]]:
        return {name: list(member.depends_on) for name, member in self.members.items()}


class Project(msgspec.Struct, frozen=True):
    """The stored versions of a project, oldest first."""

    versions: tuple[ProjectVersion, ...]
    has_failed: bool = False
    """Whether a deployment has failed or was refused since the last successful deployment or rollback."""


def _fingerprint(spec: JobSpec) -> bytes:
    files = spec.files  # A key rotation changes the encrypted contents.
    paths = [secret.path for secret in files.secrets] + [config.path for config in files.configs]
    stable_spec = replace(spec, files=replace(files, secrets=(), configs=()))
    return hashlib.blake2b(msgspec.msgpack.encode((stable_spec, paths)), digest_size=16).digest()


def recorded(
    project: Project | None, services: Mapping[str, Service], depends_on: Dependencies, unix_s: float
) -> Project | None:
    """Return the project with the current state of its services as its newest version, or None if it has none."""
    versions = list(project.versions) if project is not None else []
    last = versions[-1] if versions else ProjectVersion(number=0, unix_s=0.0, members={})
    dependencies = {**last.depends_on, **depends_on}
    members = {}
    for name, service in services.items():
        spec = service.spec_of(service.version) or service.versions[-1].spec
        # A service that this deployment did not include may be stopped.
        if name in depends_on or name not in last.members:
            replicas = service.replicas
        else:
            replicas = last.members[name].replicas
        needed = tuple(dependencies.get(name, ()))
        members[name] = Member(service.born, service.version, _fingerprint(spec), replicas, needed)
    if versions and last.is_current(services):
        versions[-1] = replace(last, members=members)
    else:
        versions.append(ProjectVersion(last.number + 1, unix_s, members))
    if not services:
        return None
    proved = [
        version
        for version in versions
        if all(member.is_proved(services.get(name)) for name, member in version.members.items())
    ]
    recent = versions[-VERSION_HISTORY_MAX:]
    if proved and proved[-1] not in recent:
        recent[0] = proved[-1]
    return Project(tuple(recent))


def _default_target(project: Project, services: Mapping[str, Service]) -> ProjectVersion | None:
    """Return the last good version after a failed deployment, and otherwise the newest good one that differs."""
    undoes_failure = project.has_failed or project.versions[-1].has_failed(services)
    for version in reversed(project.versions):
        if not version.has_failed(services) and (undoes_failure or not version.is_current(services)):
            return version
    return None


def plan_no_rollback(name: str) -> Program[Plan]:
    """Plan the rollback of a failed deployment that a later one has replaced."""
    yield warning(
        as_advice(
            f"Nothing was rolled back, because a later deployment of {name} has replaced the failed "
            "one. To undo the later "
            "one, roll back again. In a pipeline, use `fofoca compose up --rollback-on-failure`."
        )
    )
    return Plan([], project=name)


def plan_rollback(
    name: str, owner: str, project: Project | None, services: Mapping[str, Service], number: int
) -> Program[Plan]:
    """Plan the return to a version, or with 0 to the default one. Raises ApiProblem if it is incomplete."""
    versions = project.versions if project is not None else ()
    target = next((version for version in versions if version.number == number), None)
    if project is not None and not number:
        target = _default_target(project, services)
    if target is None:
        stored = ", ".join(str(version.number) for version in versions) or "none"
        missing = f"version {number}" if number else "other version"
        raise problem(f"Cannot roll back project {name}: it has no {missing}. The stored versions are: {stored}.")
    numbers = {key: member.stored_version(services.get(key)) for key, member in target.members.items()}
    if unrestorable := [key for key, stored_number in numbers.items() if not stored_number]:
        raise problem(
            f"Cannot roll back project {name} to version {target.number}: that version of "
            f"{', '.join(unrestorable[:10])} is no longer stored. Deploy the earlier file instead. Nothing was changed."
        )
    added = [key for key in services if key not in target.members]
    # They may have the ports of other services.
    steps: list[Step] = [Scale(key, replicas=0, owner=owner) for key in added]
    if added:
        steps.append(AwaitServices(tuple(added), owner=owner))
    steps += [RemoveService(key, owner=owner) for key in added]
    for stage in stages_of(target.members, target.depends_on):
        for key in stage:
            if not target.members[key].is_current(services[key]):
                steps.append(RollBack(key, numbers[key], owner=owner))
            steps.append(Scale(key, target.members[key].replicas, shared=True, owner=owner))
        steps.append(AwaitServices(tuple(stage), only_started=True, owner=owner))
    steps += [AwaitServices(tuple(target.members), owner=owner), RecordProject(name, target.depends_on, owner=owner)]
    if not number and target.is_current(services):
        yield progress(
            f"The last deployment failed, and {name} still runs version {target.number}. "
            "To return to an earlier version, roll back again."
        )
    return Plan(steps, list(services), project=name)
