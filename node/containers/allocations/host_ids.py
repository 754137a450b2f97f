"""Choose the ids that a container's processes have in the container and on the host."""

from node.containers.allocations.services import RunnerServices
from node.host.user_ranges import HOST_SUFFIX, RangeTaken
from node.images.stack import ImageStack
from scheduler.model.job import JobSpec
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT
from scheduler.model.spec.user import HOST_IMAGE
from scheduler.model.task import Allocation


async def volume_owner(services: RunnerServices, allocation: Allocation) -> tuple[int, int] | None:
    """Return a task's `ContainerSpec.volume_owner`, and keep these ids out of the ranges of all owners."""
    ids = await services.grants.volume_owner(allocation, services.runtime.features)
    if ids is not None:
        try:
            await services.ranges.reserve(ids)
        except RangeTaken as error:
            mounts = (mount for mount in allocation.spec.files.volumes if mount.name != PERSONAL_VOLUMES_ROOT)
            paths = ", ".join(f"{mount.name}/{mount.folder}" for mount in mounts)
            raise RangeTaken(f"Cannot run as the owner of {paths}. {error}") from None
    return ids


async def user_base(services: RunnerServices, allocation: Allocation) -> int:
    """Return the first host id for a container, from its owner's range.

    A container on the host's file system uses a separate range. The host's files appear in it as owned by its root
    user, so user code must never run as that root, as it does in the owner's other containers.
    """
    ranges = services.ranges
    spec = allocation.spec
    if spec.user is not None:
        await ranges.reserve((spec.user.uid, spec.user.gid, *spec.user.groups))
    owner_base = await ranges.base(allocation.owner)
    if spec.image != HOST_IMAGE:
        return owner_base
    return await ranges.base(allocation.owner + HOST_SUFFIX)


def command_ids(spec: JobSpec, image: ImageStack | None) -> tuple[int, int]:
    """Return the (uid, gid) of a job's command in its container."""
    if spec.user is not None:
        return spec.user.uid, spec.user.gid
    user = image.user(spec.security.user) if image is not None else None
    if user is None:
        return 0, 0
    return user.uid, user.gid
