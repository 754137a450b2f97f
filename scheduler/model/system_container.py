"""The names that make a service and its volumes a system container. The command line imports this module."""

_PREFIX = "container."
ROOT_LAYER = "rootfs"
"""The directory of a root volume that holds the changes to the image. LXC uses `work` beside it."""
EMPTY_IMAGE = "fofoca-empty"
"""The image of containers whose volume holds their whole root file system. Agents create it on demand."""
POWEROFF_EXIT_CODE = 251
"""The exit code with which a system container stops, instead of being restarted."""


def root_volume_name(container: str) -> str:
    """Return the name of the volume that holds a container's files. `--volume` cannot create such a name by
    accident."""
    return _PREFIX + container


def snapshot_volume_name(container: str, snapshot: str) -> str:
    return f"{root_volume_name(container)}.{snapshot}"


def container_of(volume: str) -> str:
    """Return the container whose files or snapshot a volume stores, or ""."""
    if not volume.startswith(_PREFIX):
        return ""
    return volume.removeprefix(_PREFIX).partition(".")[0]


def describe_volume(name: str) -> str:
    """Describe a volume as the container or snapshot that it stores, or else as a volume."""
    if not name.startswith(_PREFIX):
        return f"volume {name}"
    container, _, snapshot = name.removeprefix(_PREFIX).partition(".")
    if snapshot:
        return f"snapshot {snapshot} of container {container}"
    return f"container {container}"
