"""Keeps users' jobs to their own folders of the volume for homes where its operator did not part it by owner.

Whose a folder is its path then says, as for sites: one of its parts is the user's name. Any node may take a job for
any other, so the nodes with such a volume are known by their labels.
"""

from __future__ import annotations

from collections.abc import Collection

from node.api.framework.services import Services
from node.base.errors import InvalidValue
from node.base.host.mounts.volumes import HOMES, SHARED_HOMES
from scheduler.model.job import JobSpec
from scheduler.model.spec.files import Volume


def is_users_directory(path: str, user: str) -> bool:
    """Whether a path names this user's folder, or something in it."""
    return user in path.split("/")


def check_home_directories(services: Services, user: str, spec: JobSpec, granted: Collection[Volume] = ()) -> None:
    """Raise InvalidValue if a user's job would see others' homes; `granted`: volumes that it had before."""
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
