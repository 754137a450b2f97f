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
Get = Callable[[str], Service | None]
"""Returns an owner's service by its name."""
Services = Callable[[], Iterable[Service]]
"""Returns all that an owner has."""
_VERSION = re.compile(r"(:[^:/]*)?(@[^/]*)?$")


def project_of(spec: JobSpec) -> str:
    """Return the project that a service is of, "" for none."""
    return next((each.removeprefix(LABEL) for each in spec.placement.labels if each.startswith(LABEL)), "")


def whole_name(project: str, name: str) -> str:
    """Return what a project's service is called in the cluster: the same on every node."""
    whole = f"{project}-{name}".replace("_", "-")
    return shortened(whole if is_service_name(whole[:NAME_LENGTH_MAX].rstrip("-")) else f"p{whole}", NAME_LENGTH_MAX)


def shortened(text: str, length_max: int) -> str:
    """Return a text that is not too long, and another one for each."""
    digest = blake2b(text.encode(), digest_size=3).hexdigest()
    return text if len(text) <= length_max else f"{text[: length_max - 7].rstrip('-')}-{digest}"


def name_to_deploy(get: Get, name: str, spec: JobSpec) -> str:
    """Return which of its owner's services `name` means, when it is to run this spec."""
    project = project_of(spec)
    if not project or get(whole := whole_name(project, name)) is not None:
        return whole if project else name
    plain = get(name)
    return whole if plain is None or is_of_another(plain, spec) else name


def is_of_another(service: Service, spec: JobSpec) -> bool:
    """Whether a project's spec would replace a service of another project."""
    own, project = _project(service), project_of(spec)
    return bool(project) and own != project and (bool(own) or not _does_the_same(service.versions[-1].spec, spec))


def name_inside(get: Get, services: Services, name: str, project: str) -> str:
    """Return which of its owner's services a name means inside a project, "" for none.

    The project's own comes first. A service of another project needs its whole name, so that a name whose own service
    does not exist yet never leads to another project's.
    """
    for each in (whole_name(project, name), name):
        service = get(each)
        if service is not None and (
            (own := _project(service)) in (project, "") or each.startswith(whole_name(own, ""))
        ):
            return each
    return next((each.name for each in services() if _is_plainly(each, name) or _has_alias(each, name, project)), "")


def _has_alias(service: Service, name: str, project: str) -> bool:
    return _project(service) == project and name in aliases_of(service.versions[-1].spec.placement.labels)


def names_meant(services: Services, name: str, image: str = "") -> list[str]:
    """Return which projects' services a name without its project can mean; `image`: those that run it, any tag."""
    named = {each.name: each.versions[-1].spec for each in services() if _is_short_for(name, each)}
    named = named or {each.name: each.versions[-1].spec for each in services() if _is_plainly(each, name)}
    return sorted(each for each, spec in named.items() if not image or untagged(image) == untagged(spec.image))


def _is_short_for(name: str, service: Service) -> bool:
    return service.name.endswith(name) and (own := _project(service)) != "" and service.name == whole_name(own, name)


def _is_plainly(service: Service, name: str) -> bool:
    """Whether a service would have this whole name, had no earlier release given it its plain one."""
    return name.endswith(service.name) and (own := _project(service)) != "" and name == whole_name(own, service.name)


def in_same_project(service: Service, spec: JobSpec) -> JobSpec:
    """Return what a service is to run, still of its project where that is not said."""
    own = _project(service)
    if not own or project_of(spec):
        return spec
    return replace(spec, placement=replace(spec.placement, labels=(*spec.placement.labels, LABEL + own)))


def is_marked_only(old: JobSpec | None, new: JobSpec) -> bool:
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


def _does_the_same(old: JobSpec, new: JobSpec) -> bool:
    """Whether one is the other after an edit: more than half of what tells programs apart is the same."""
    one, other = _traits(old), _traits(new)
    return 2 * len(one & other) > len(one | other)


def _traits(spec: JobSpec) -> set[object]:
    return {
        untagged(spec.image),
        *([spec.words] if spec.words else []),
        *spec.env,
        *((each.protocol, each.host_port or each.port) for each in spec.networking.publish),
        *((each.name, each.folder, each.target) for each in spec.files.volumes),
        *(each.target for each in spec.files.configs),
    }
