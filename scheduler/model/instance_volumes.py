"""Mark the paths at which each instance of a service has a private volume, which survives its restarts.

The paths are stored in environment variables, which all releases preserve.
"""

from __future__ import annotations

from collections.abc import Iterable

ANONYMOUS_VARIABLE = "FOFOCA_ANONYMOUS_VOLUMES"
"""The anonymous volumes of a Compose service, separated by colons."""
IMAGE_VARIABLE = "FOFOCA_IMAGE_VOLUMES"
"""The image's `VOLUME` paths, separated by colons. Each deploy sets this variable again."""
LIFETIME = "Its files survive restarts on a node with a volume quota, but not an update or a move to another node"


def instance_volume_paths(env: Iterable[tuple[str, str]]) -> list[str]:
    lists = (value for name, value in env if name in (ANONYMOUS_VARIABLE, IMAGE_VARIABLE))
    return sorted({path for each in lists for path in each.split(":") if path})
