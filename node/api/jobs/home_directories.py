"""Restrict jobs to their owner's directories on a home directory volume that is not partitioned by owner.

As for sites, a directory belongs to a user if one of its path components is the user's name. Any node can accept a job
for any other node, so the nodes with such a volume are identified by their labels.
"""

from collections.abc import Collection

from node.api.framework.services import Services
from node.base.errors import InvalidValue
from node.host.mounts.volumes import SHARED_HOMES
from scheduler.model.job import JobSpec
from scheduler.model.spec.files import HOMES, Volume


def check_home_directories(
    services: Services, user: str, spec: JobSpec, granted: Collection[Volume] = (), *, is_site: bool = False
) -> None:
    """Raise InvalidValue if a job or site would mount another user's home directory.

    Volumes in `granted` are already allowed. A site needs an own directory unless this node partitions the volume.
    """
    for volume in spec.files.volumes:
        if volume.name != HOMES or user in volume.folder.split("/") or volume in granted:
            continue
        homes = services.host_config.homes()
        if is_site and not (homes is not None and homes.is_per_owner):
            raise InvalidValue("home", volume.folder, f"Use one of your own directories, such as pool/{user}/home.")
        # A job can wait for a volume that no node offers now, so the labels do not suffice.
        if not is_site and ((homes is not None and homes.shares_homes) or _are_shared(services)):
            expected = f"Use one of your own directories, such as {user} or pool/{user}/home."
            raise InvalidValue("files.volumes.folder", volume.folder, expected)


def _are_shared(services: Services) -> bool:
    for node in services.jobs.machine.nodes():
        if not node.report:
            continue
        volume_names = dict(node.report.labels).get("volumes", "").split(",")
        if SHARED_HOMES in volume_names:
            return True
    return False
