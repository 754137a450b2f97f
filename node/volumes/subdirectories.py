"""Detect mounts of a subdirectory that a user volume does not have, which usually means that its name is mistyped."""

import os
from pathlib import Path

from node.host.durable_file import closing_fd
from node.host.mounts.mount_calls import open_beneath
from scheduler.model.job import JobSpec
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Volume


def mounts(spec: JobSpec) -> list[Volume]:
    """Return a spec's mounts of directories inside user volumes."""
    user_volumes = (volume for volume in spec.files.volumes if volume.name == PERSONAL_VOLUMES_ROOT)
    return [volume for volume in user_volumes if "/" in volume.folder and volume.target not in spec.files.volume_files]


def may_create(spec: JobSpec) -> bool:
    """Return whether an absent subdirectory is created. Docker Compose also refuses an absent `subpath`."""
    return not spec.project


def is_absent(root: Path, owner: str, path: str) -> bool:
    """Return whether the volume in `VOLUME/DIRECTORY` exists below `root` and lacks that directory."""
    name, _, directory = path.partition("/")
    if not os.path.isdir(root / owner / name):
        return False
    try:
        with closing_fd(os.open(root / owner / name, os.O_PATH | os.O_CLOEXEC)) as volume:
            os.close(open_beneath(volume, directory))
    except OSError as error:  # other errors are reported when the directory is mounted
        return isinstance(error, FileNotFoundError)
    return False


def describe_absent(mount: Volume, spec: JobSpec) -> str:
    name, _, directory = mount.folder.partition("/")
    if may_create(spec):
        return f"the volume {name} has no directory {directory}, so {mount.target} will be a new, empty directory"
    return f"the volume {name} has no directory {directory} to mount at {mount.target}. Correct the path, or create it"
