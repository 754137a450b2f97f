"""Refuse a second instance that would write to the same user volume, which destroys most databases."""

from __future__ import annotations

from scheduler.model.errors import OperationNotAllowed
from scheduler.model.service import Service
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT


def check_writers(old: Service | None, new: Service, *, allowed: bool) -> None:
    """Raise OperationNotAllowed if a change makes several instances write to a volume that they did not share before.

    `allowed` is true if the user requested shared access. A root volume can never be shared.
    """
    spec = new.spec_of(new.version)
    if spec is not None and spec.files.root_volume and new.replicas > 1:
        raise OperationNotAllowed(
            f"Cannot run {new.replicas} instances of {new.name}: only one can have the volume "
            f"{spec.files.root_volume} as its root file system."
        )
    if not allowed and (added := sorted(_shared(new) - _shared(old))):
        raise OperationNotAllowed(
            f"Cannot run {new.replicas} instances of {new.name}: all of them would write to the volume {added[0]}, "
            "which corrupts the files of most databases. If the program supports that, add --shared-volumes."
        )


def _shared(service: Service | None) -> set[str]:
    """Return the user volumes to which several instances of a service write."""
    spec = service.spec_of(service.version or service.failed) if service and service.replicas > 1 else None
    mounts = spec.files.volumes if spec is not None else ()
    return {
        each.folder.partition("/")[0] for each in mounts if each.name == PERSONAL_VOLUMES_ROOT and not each.read_only
    }
