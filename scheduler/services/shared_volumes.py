"""Detect a second instance that would write to the same user volume, which destroys most databases."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from scheduler.model.errors import OperationNotAllowed
from scheduler.model.risk import Risk, RiskCode, RiskRefused
from scheduler.model.service import Service
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT
from scheduler.services.instance_spec import overlap

OPTION = "--shared-volumes"


def shared_volume_risks(old: Service | None, new: Service, services: Iterable[Service]) -> list[Risk]:
    """Return the second writers that a change would add. `services` are the owner's services."""
    return [*_own_writers(old, new), *_other_writers(old, new, services)]


def check_writers(old: Service | None, new: Service, *, allowed: bool) -> None:
    """Raise RiskRefused if a change makes several instances write to a volume that they did not share before.

    `allowed` is true if the user accepts shared access. Raises OperationNotAllowed for a shared root volume.
    """
    spec = new.spec_of(new.version)
    if spec is not None and spec.files.root_volume and new.replicas > 1:
        raise OperationNotAllowed(
            f"Cannot run {new.replicas} instances of {new.name}: only one can have the volume "
            f"{spec.files.root_volume} as its root file system."
        )
    if not allowed:
        for risk in _own_writers(old, new):
            raise RiskRefused([risk])


def check_other_writers(old: Service | None, new: Service, services: Iterable[Service]) -> None:
    """Raise RiskRefused if a service would begin to write to files to which another running service writes.

    `services` are the owner's services. Those of one Compose project may share volumes, because their file declares it.
    """
    for risk in _other_writers(old, new, services):
        raise RiskRefused([risk])


def noting_replicas(old: Service | None, new: Service) -> Service:
    """Return a changed service that records how its proven version ran, if the change begins to replace it."""
    if old is None or old.version != old.proven or new.version == old.version:
        return new
    alone = old.replicas <= 1
    versions = (
        replace(version, ran_alone=alone) if version.number == old.version else version for version in new.versions
    )
    return replace(new, versions=tuple(versions))


def rolled_back(service: Service) -> Service:
    """Return a service at its fallback version. No user is present to accept a second writer, so it gets none."""
    target = service.fallback
    reverted = replace(service, version=target, proven=target, fallback_replicas=None, update_failure="")
    if service.fallback_replicas is not None:
        reverted = replace(reverted, replicas=min(service.replicas, service.fallback_replicas))
    ran_alone = any(version.ran_alone for version in service.versions if version.number == target)
    if ran_alone and _shared(reverted) - _shared(service):
        return replace(reverted, replicas=1)
    return reverted


def _own_writers(old: Service | None, new: Service) -> Iterator[Risk]:
    for volume in sorted(_shared(new) - _shared(old)):
        danger = (
            f"All {new.replicas} instances of {new.name} write to the volume {volume}, which corrupts the files of "
            "most databases."
        )
        yield Risk(RiskCode.SHARED_VOLUME, danger, "Run one instance, or mount the volume with :ro.", OPTION)


def _other_writers(old: Service | None, new: Service, services: Iterable[Service]) -> Iterator[Risk]:
    added_paths = _written(new) - _written(old)
    project = _project(new)
    if added_paths:
        for other in services:
            if other.name == new.name or (project and project == _project(other)):
                continue
            for path in sorted(added_paths):
                if any(overlap(path, other_path) for other_path in _written(other)):
                    danger = (
                        f"The services {new.name} and {other.name} both write to the volume {path.partition('/')[0]}, "
                        "which corrupts the files of most databases."
                    )
                    yield Risk(
                        RiskCode.SHARED_VOLUME, danger, f"Stop {other.name}, or mount the volume with :ro.", OPTION
                    )


def _project(service: Service) -> str:
    spec = service.spec_of(service.version or service.failed)
    return spec.project if spec is not None else ""


def _written(service: Service | None) -> set[str]:
    """Return the directories in user volumes to which a service writes, unless it is stopped."""
    if service and service.replicas:
        spec = service.spec_of(service.version or service.failed)
    else:
        spec = None
    mounts = spec.files.volumes if spec is not None else ()
    return {volume.folder for volume in mounts if volume.name == PERSONAL_VOLUMES_ROOT and not volume.read_only}


def _shared(service: Service | None) -> set[str]:
    """Return the user volumes to which several instances of a service write."""
    if service and service.replicas > 1:
        return {path.partition("/")[0] for path in _written(service)}
    return set()
