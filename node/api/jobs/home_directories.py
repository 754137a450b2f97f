"""Restrict jobs to their owner's directories on a home directory volume that is not partitioned by owner.

As for sites, a directory belongs to a user if one of its path components is the user's name. Any node can accept a job
for any other node, so the nodes with such a volume are identified by their labels.
"""

from __future__ import annotations

from collections.abc import Collection

from node.api.framework.services import Services
from node.base.errors import InvalidValue
from node.base.host.mounts.volumes import HOMES, SHARED_HOMES
from scheduler.model.job import JobSpec
from scheduler.model.spec.files import Volume


def is_users_directory(path: str, user: str) -> bool:
    """Return whether the path is in one of this user's directories."""
    return user in path.split("/")


def check_home_directories(services: Services, user: str, spec: JobSpec, granted: Collection[Volume] = ()) -> None:
    """Raise InvalidValue if a job would mount another user's home directory.

    Volumes in `granted` are already allowed.
    """
    for each in spec.files.volumes:
        if (
            each.name == HOMES
            and not is_users_directory(each.folder, user)
            and each not in granted
            and _are_shared(services)
        ):
            expected = f"Use one of your own directories, such as {user} or pool/{user}/home."
            raise InvalidValue("files.volumes.folder", each.folder, expected)


def _are_shared(services: Services) -> bool:
    reports = (node.report for node in services.jobs.machine.nodes())
    return any(SHARED_HOMES in dict(report.labels).get("volumes", "").split(",") for report in reports if report)
