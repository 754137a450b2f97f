"""Decide whether the name in a mount refers to a host volume or to a user volume."""

from collections.abc import Callable, Collection, Iterator
from itertools import chain

from msgspec.structs import replace

from node.base.errors import InvalidValue
from node.host.mounts.volumes import NAME
from scheduler.model.job import JobSpec
from scheduler.model.site import SITE_VARIABLE
from scheduler.model.spec.files import HOMES, PERSONAL_VOLUMES_ROOT, UNAVAILABLE_LABEL, Volume
from scheduler.scheduler import Scheduler


def resolve_names(machine: Scheduler, spec: JobSpec, defined: Collection[str]) -> JobSpec:
    """Return `spec` with the volumes that no operator defined rewritten as user volumes. May raise InvalidValue.

    A host volume keeps its name even if no node offers it, so that its tasks wait instead of starting without their
    data. That includes the `homes` of a site, and the names in `defined`.
    """
    offered = set(chain(*_offers(machine).values(), *_offers(machine, UNAVAILABLE_LABEL).values(), defined))
    if any(name == SITE_VARIABLE for name, _ in spec.env):
        offered.add(HOMES)
    if PERSONAL_VOLUMES_ROOT not in offered or all(volume.name in offered for volume in spec.files.volumes):
        return spec
    project = spec.project
    volumes = []
    for volume in spec.files.volumes:
        if volume.name in offered:
            volumes.append(volume)
        else:
            volumes.append(_as_user_volume(volume, project))
    return replace(spec, files=replace(spec.files, volumes=tuple(volumes)))


def unoffered_volumes(machine: Scheduler, defined: Collection[str]) -> list[str]:
    """Return those of the `defined` host volumes that no live node offers."""
    alive = set(machine.alive_nodes())
    return sorted(set(defined).difference(*(names for node, names in _offers(machine).items() if node in alive)))


def ambiguous_names(
    machine: Scheduler, spec: JobSpec, defined: Collection[str], has_user_volume: Callable[[str], bool]
) -> Iterator[str]:
    """Yield a warning for each mount that may get the other kind of volume than its user expects."""
    for volume, resolved in zip(spec.files.volumes, resolve_names(machine, spec, defined).files.volumes, strict=True):
        name = volume.name
        own_name = _user_volume_name(volume, spec.project)
        own_path = f"{PERSONAL_VOLUMES_ROOT}/{own_name}"
        unavailable = [node for node, names in _offers(machine, UNAVAILABLE_LABEL).items() if name in names]
        if unavailable and not any(name in names for names in _offers(machine).values()):
            yield (
                f"the host volume {name} is unavailable on {min(unavailable)}. Jobs wait for it, but a service's "
                "deployment fails and must be repeated. Ask an operator to run `fofoca node check` there. "
                f"To mount your own volume with that name, write {own_path}"
            )
        elif resolved.name != PERSONAL_VOLUMES_ROOT and has_user_volume(own_name):
            yield f"{name} refers to a host volume. To mount your own volume with that name, write {own_path}"


def _offers(machine: Scheduler, label: str = "volumes") -> dict[str, set[str]]:
    """Return the names of the volumes in a label of each node."""
    reports = (node.report for node in machine.nodes())
    return {report.node: set(dict(report.labels).get(label, "").split(",")) for report in reports if report is not None}


def user_volume_nodes(machine: Scheduler) -> list[str]:
    """Return the nodes that can store users' volumes."""
    return sorted(node for node, names in _offers(machine).items() if PERSONAL_VOLUMES_ROOT in names)


def _as_user_volume(volume: Volume, project: str) -> Volume:
    """Return a volume as a subdirectory of the user's volumes, prefixed with its Compose project.

    May raise InvalidValue.
    """
    if NAME.fullmatch(volume.name) is None:
        expected = "Use 1 to 32 lowercase letters, digits, underscores or hyphens, such as data."
        raise InvalidValue("files.volumes.name", volume.name, expected)
    name = _user_volume_name(volume, project)
    return replace(volume, name=PERSONAL_VOLUMES_ROOT, folder="/".join(filter(None, (name, volume.folder))))


def _user_volume_name(volume: Volume, project: str) -> str:
    return f"{project}_{volume.name}" if project else volume.name
