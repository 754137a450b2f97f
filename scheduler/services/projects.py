"""Projects: namespaces for the services of a Compose file, which are deployed together as `PROJECT-SERVICE`.

As in Docker Compose, a service is reachable by its short name inside its project and by its qualified name everywhere.
`JobSpec.project` records the membership.
"""

import re
from collections.abc import Callable, Iterable
from hashlib import blake2b

from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningText, as_advice
from scheduler.model.service import Service, is_service_name
from scheduler.model.spec.deploy import Pull
from scheduler.services.segments import share_network

PROJECT_LENGTH_MAX = 50
NAME_LENGTH_MAX = 63
ServiceLookup = Callable[[str], Service | None]
"""Returns one owner's service by name."""
ServiceLister = Callable[[], Iterable[Service]]
"""Returns all services of one owner."""
_VERSION = re.compile(r"(:[^:/]*)?(@[^/]*)?$")
"""Matches the `:TAG` and `@DIGEST` at the end of an image name, but not a registry's port."""


def qualified_name(project: str, name: str) -> str:
    """Return the cluster-wide name of a project's service. Every node computes the same name."""
    qualified = f"{project}-{name}".replace("_", "-")
    if not is_service_name(qualified[:NAME_LENGTH_MAX].rstrip("-")):
        # A service name must start with a letter, and must not look like the name of a task.
        qualified = f"p{qualified}"
    return truncate_with_hash(qualified, NAME_LENGTH_MAX)


def truncate_with_hash(text: str, length_max: int) -> str:
    """Truncate `text` to `length_max` characters, adding a hash so that different texts stay distinct."""
    digest = blake2b(text.encode(), digest_size=3).hexdigest()
    if len(text) <= length_max:
        return text
    suffix = f"-{digest}"
    return text[: length_max - len(suffix)].rstrip("-") + suffix


def name_to_deploy(get: ServiceLookup, name: str, spec: JobSpec) -> str:
    """Return the name under which to deploy the service `name`.

    If `spec` belongs to a project, this is the project-qualified name, unless the project's service already exists only
    under the plain name.
    """
    project = spec.project
    if not project:
        return name
    qualified = qualified_name(project, name)
    if get(qualified) is not None:
        return qualified
    unqualified_service = get(name)
    if unqualified_service is None or belongs_to_other_project(unqualified_service, spec):
        return qualified
    return name


def belongs_to_other_project(service: Service, spec: JobSpec) -> bool:
    """Return whether deploying a project's `spec` would replace a service that is not part of that project."""
    return spec.project not in ("", project_of(service))


def resolve_in_project(get: ServiceLookup, services: ServiceLister, name: str, project: str) -> str:
    """Return the owner's service that `name` resolves to inside `project`, or "".

    The project's own service takes precedence. A service of another project requires its qualified name, so that the
    name of a service that does not exist yet never resolves to another project.
    """
    for candidate in (qualified_name(project, name), name):
        service = get(candidate)
        if service is None:
            continue
        service_project = project_of(service)
        if service_project in (project, "") or candidate.startswith(qualified_name(service_project, "")):
            return candidate
    for other in services():
        if _has_legacy_name(other, name) or _has_alias(other, name, project):
            return other.name
    return ""


def _has_alias(service: Service, name: str, project: str) -> bool:
    spec = service.spec_of(service.version) or service.versions[-1].spec  # After a rollback, these differ.
    return project_of(service) == project and name in spec.deploy.aliases


def alias_conflicts(service: Service, others: Iterable[Service]) -> list[WarningText]:
    """Return a warning for each alias that is also the name or an alias of another service in the project."""
    spec = service.spec_of(service.version) or service.versions[-1].spec
    warnings = []
    for peer in others:
        for alias in spec.deploy.aliases:
            if peer.key == service.key:
                continue
            if peer.name == qualified_name(spec.project, alias) or _has_alias(peer, alias, spec.project):
                warnings.append(
                    as_advice(
                        f"the alias {alias} is also a name of {peer.name}, and resolves to only one of the two services"
                    )
                )
    return warnings


def matching_names(services: ServiceLister, name: str, image: str = "") -> list[str]:
    """Return the project services that an unqualified name can refer to.

    If `image` is given, only services that run that image, with any tag, are returned.
    """
    specs_by_name = {service.name: service.versions[-1].spec for service in services() if _is_short_for(name, service)}
    specs_by_name = specs_by_name or {
        service.name: service.versions[-1].spec for service in services() if _has_legacy_name(service, name)
    }
    return sorted(
        service_name
        for service_name, spec in specs_by_name.items()
        if not image or untagged(image) == untagged(spec.image)
    )


def possible_names(service: Service, project: str) -> set[str]:
    """Return the names that may refer to a service inside `project`, which is "" outside any project."""
    own_project = project_of(service)
    names = {service.name}
    if not own_project:
        return names
    prefix = qualified_name(own_project, "")
    if not service.name.startswith(prefix):
        names.add(qualified_name(own_project, service.name))
    if project in ("", own_project):
        names.add(service.name.removeprefix(prefix))
        names.update(alias for version in service.versions for alias in version.spec.deploy.aliases)
    return names


def names_on_shared_network(service: Service, client: JobSpec) -> set[str]:
    """Return the names of a service for a client that shares a network with it. As in Docker, short names count."""
    spec = service.spec_of(service.version) or service.versions[-1].spec
    if not share_network(client, spec):
        return set()
    return {service.name.removeprefix(qualified_name(spec.project, "")), *spec.deploy.aliases}


def _is_short_for(name: str, service: Service) -> bool:
    if not service.name.endswith(name):
        return False
    project = project_of(service)
    return project != "" and service.name == qualified_name(project, name)


def _has_legacy_name(service: Service, name: str) -> bool:
    """Return whether `name` is the qualified name of a service that an earlier release deployed under its short
    name.
    """
    if not name.endswith(service.name):
        return False
    project = project_of(service)
    return project != "" and name == qualified_name(project, service.name)


def inherit_project(service: Service, spec: JobSpec) -> JobSpec:
    """Return `spec` with the service's current project, unless it already names a project."""
    return replace(spec, project=spec.project or project_of(service))


def differs_only_in_marks(old: JobSpec | None, new: JobSpec) -> bool:
    """Return whether two specifications differ only in marks, such as the project, completion and monitoring.

    A service that was deployed before these fields existed gains them without a restart.
    """
    return old is not None and old != new and _unmarked(old) == _unmarked(new)


def _unmarked(spec: JobSpec) -> JobSpec:
    deploy = replace(spec.deploy, may_complete=False, monitor_s=None, failure_action=None, pull=Pull.ALWAYS)
    files = replace(spec.files, external_volumes=())
    return replace(spec, project="", deploy=deploy, files=files.without_secret_sources())


def project_of(service: Service) -> str:
    for version in reversed(service.versions):
        if version.spec.project:
            return version.spec.project
    return ""


def untagged(image: str) -> str:
    return _VERSION.sub("", image)
