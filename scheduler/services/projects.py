"""Projects keep services of one name apart: those of a Compose file are deployed together, as `PROJECT-SERVICE`.

As in Docker Compose a service goes by its own name inside its project, and by its whole name everywhere. A spec's label
`compose=PROJECT` says that it is of one, which nodes of every release keep. What earlier releases deployed from a file
has neither label nor whole name: it is the project's own if it does what the file says, and stays where it is.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from hashlib import blake2b

from msgspec.structs import replace

from scheduler.model.job import JobSpec
from scheduler.model.service import Service, is_service_name
from scheduler.services import completion
from scheduler.services.aliases import aliases_of

LABEL = "compose="
PROJECT_LENGTH_MAX = 50
"""The most characters of a project's name, which has to fit into a label."""
NAME_LENGTH_MAX = 63
ServiceLookup = Callable[[str], Service | None]
"""Returns an owner's service by its name."""
ServiceLister = Callable[[], Iterable[Service]]
"""Returns all that an owner has."""
_VERSION = re.compile(r"(:[^:/]*)?(@[^/]*)?$")


def project_of(spec: JobSpec) -> str:
    """Return the project that a service is of, "" for none."""
    return next((each.removeprefix(LABEL) for each in spec.placement.labels if each.startswith(LABEL)), "")


def qualified_name(project: str, name: str) -> str:
    """Return what a project's service is called in the cluster: the same on every node."""
    qualified = f"{project}-{name}".replace("_", "-")
    return truncate_with_hash(
        qualified if is_service_name(qualified[:NAME_LENGTH_MAX].rstrip("-")) else f"p{qualified}", NAME_LENGTH_MAX
    )


def truncate_with_hash(text: str, length_max: int) -> str:
    """Return a text that is not too long, and another one for each."""
    digest = blake2b(text.encode(), digest_size=3).hexdigest()
    return text if len(text) <= length_max else f"{text[: length_max - 7].rstrip('-')}-{digest}"


def name_to_deploy(get: ServiceLookup, name: str, spec: JobSpec) -> str:
    """Return which of its owner's services `name` means, when it is to run this spec."""
    project = project_of(spec)
    if not project or get(qualified := qualified_name(project, name)) is not None:
        return qualified if project else name
    plain = get(name)
    return qualified if plain is None or belongs_to_other_project(plain, spec) else name


def belongs_to_other_project(service: Service, spec: JobSpec) -> bool:
    """Whether a project's spec would replace a service of another project."""
    service_project, project = _project(service), project_of(spec)
    return (
        bool(project)
        and service_project != project
        and (bool(service_project) or not _is_similar(service.versions[-1].spec, spec))
    )


def resolve_in_project(get: ServiceLookup, services: ServiceLister, name: str, project: str) -> str:
    """Return which of its owner's services a name means inside a project, "" for none.

    The project's own comes first. A service of another project needs its whole name, so that a name whose own service
    does not exist yet never leads to another project's.
    """
    for each in (qualified_name(project, name), name):
        service = get(each)
        if service is not None and (
            (service_project := _project(service)) in (project, "")
            or each.startswith(qualified_name(service_project, ""))
        ):
            return each
    return next(
        (each.name for each in services() if _has_legacy_name(each, name) or _has_alias(each, name, project)), ""
    )


def _has_alias(service: Service, name: str, project: str) -> bool:
    return _project(service) == project and name in aliases_of(service.versions[-1].spec.placement.labels)


def matching_names(services: ServiceLister, name: str, image: str = "") -> list[str]:
    """Return which projects' services a name without its project can mean; `image`: those that run it, any tag."""
    named = {each.name: each.versions[-1].spec for each in services() if _is_short_for(name, each)}
    named = named or {each.name: each.versions[-1].spec for each in services() if _has_legacy_name(each, name)}
    return sorted(each for each, spec in named.items() if not image or untagged(image) == untagged(spec.image))


def _is_short_for(name: str, service: Service) -> bool:
    return (
        service.name.endswith(name)
        and (service_project := _project(service)) != ""
        and service.name == qualified_name(service_project, name)
    )


def _has_legacy_name(service: Service, name: str) -> bool:
    """Whether a service would have this whole name, had no earlier release given it its plain one."""
    return (
        name.endswith(service.name)
        and (service_project := _project(service)) != ""
        and name == qualified_name(service_project, service.name)
    )


def inherit_project(service: Service, spec: JobSpec) -> JobSpec:
    """Return what a service is to run, still of its project where that is not said."""
    service_project = _project(service)
    if not service_project or project_of(spec):
        return spec
    return replace(spec, placement=replace(spec.placement, labels=(*spec.placement.labels, LABEL + service_project)))


def differs_only_in_marks(old: JobSpec | None, new: JobSpec) -> bool:
    """Whether two specs differ in nothing but that the new one says of which project it is, or that it may end: earlier
    releases did not know that."""
    return old is not None and old != new and _unmarked(old) == _unmarked(new)


def _unmarked(spec: JobSpec) -> JobSpec:
    labels = tuple(each for each in spec.placement.labels if not each.startswith((LABEL, completion.LABEL)))
    return replace(spec, placement=replace(spec.placement, labels=labels))


def _project(service: Service) -> str:
    return next((project for each in reversed(service.versions) if (project := project_of(each.spec))), "")


def untagged(image: str) -> str:
    return _VERSION.sub("", image)


def _is_similar(old: JobSpec, new: JobSpec) -> bool:
    """Whether one is the other after an edit: more than half of what tells programs apart is the same."""
    old_traits, new_traits = _traits(old), _traits(new)
    return 2 * len(old_traits & new_traits) > len(old_traits | new_traits)


def _traits(spec: JobSpec) -> set[object]:
    return {
        untagged(spec.image),
        *([spec.words] if spec.words else []),
        *spec.env,
        *((each.protocol, each.host_port or each.port) for each in spec.networking.publish),
        *((each.name, each.folder, each.target) for each in spec.files.volumes),
        *(each.target for each in spec.files.configs),
    }
