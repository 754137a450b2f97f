"""Initialize a new user volume with the image's files at the mount path, as Docker does.

File owners are preserved, so a program that runs as the image's user finds the files that it expects and can write
there. This module also creates the mount points for other mounts inside such a volume.
"""

import os
import shutil
import stat
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from node.host.durable_file import closing_fd
from node.host.mounts.mount_points import MountPointError
from node.host.mounts.volumes import VolumeRoot, open_directory
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT

MODE = 0o755


def is_missing(root: VolumeRoot, owner: str, directory: str) -> bool:
    """Return whether the path names a whole user volume that does not exist yet."""
    return (
        root.name == PERSONAL_VOLUMES_ROOT
        and directory != ""
        and "/" not in directory
        and not (root.path / owner / directory).exists()
    )


def initialize_volume(
    root: VolumeRoot, owner: str, directory: str, image: Sequence[Path], owner_ids: tuple[int, int]
) -> None:
    """Create a user volume if it does not exist yet.

    `image` lists the image layers' directories at the mount path, topmost first. If there are none, the volume belongs
    to `owner_ids` (uid, gid). The caller must prevent concurrent creation. Raises OSError on failure.
    """
    if not is_missing(root, owner, directory):
        return
    destination = root.path / owner / directory
    destination.parent.mkdir(mode=0o700, exist_ok=True)
    temporary = destination.with_name(f".new-{directory}")  # same directory, because the owner may have a quota
    shutil.rmtree(temporary, ignore_errors=True)  # left by an interrupted agent
    temporary.mkdir()
    os.chown(temporary, *(root.first_id + owner_id for owner_id in owner_ids))
    temporary.chmod(MODE)
    for source in reversed(image):
        _copy(source, temporary, root.first_id)
    temporary.rename(destination)


def make_points(root: VolumeRoot, owner: str, directory: str, points: Mapping[str, bool]) -> None:
    """Create the missing mount points in a user volume. `points` maps each path to True (directory) or False (file).

    Tasks can write to the volume concurrently, so each step starts from a descriptor and never follows a symlink.
    Raises HostError on failure.
    """
    if root.name != PERSONAL_VOLUMES_ROOT:
        return
    for path, is_directory in points.items():
        names = path.strip("/").split("/")
        try:
            with ExitStack() as descriptors:
                parent = descriptors.enter_context(closing_fd(open_directory(root, owner, directory)))
                for depth, name in enumerate(names, 1):
                    is_ancestor = depth < len(names)
                    point = _ensure_mount_point(parent, name, is_directory or is_ancestor)
                    parent = descriptors.enter_context(closing_fd(point))
        except OSError as error:
            raise MountPointError(
                f"Cannot create mount point {path[1:]} in volume {directory}: {error.strerror}."
            ) from None


def _ensure_mount_point(parent: int, name: str, is_directory: bool) -> int:
    """Return a descriptor for a mount point. If it is missing, create it with the same owner as its parent."""
    kind = stat.S_IFDIR if is_directory else stat.S_IFREG
    created = False
    with suppress(FileExistsError):
        if is_directory:
            os.mkdir(name, dir_fd=parent)
        else:
            os.mknod(name, kind | 0o600, dir_fd=parent)
        created = True
    with closing_fd(os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)) as point:
        status = os.fstat(point)
        parent_status = os.fstat(parent)
        if stat.S_IFMT(status.st_mode) != kind:
            raise OSError(0, f"{name} is not a {'directory' if is_directory else 'regular file'}")
        if created and status.st_uid == os.geteuid():  # another file may have been renamed to this path
            os.chmod(f"/proc/self/fd/{point}", MODE if is_directory else 0o644)
            os.chown(f"/proc/self/fd/{point}", parent_status.st_uid, parent_status.st_gid)
        return os.dup(point)


def _copy(top: Path, destination: Path, first_id: int) -> None:
    """Copy an image directory, preserving symlinks. The copy is iterative, so it handles any depth."""
    pending = [(top, destination)]
    while pending:
        source, target = pending.pop()
        status = source.lstat()
        if stat.S_ISDIR(status.st_mode):
            target.mkdir(exist_ok=True)
            pending += [(path, target / path.name) for path in source.iterdir()]
        elif stat.S_ISLNK(status.st_mode):
            target.unlink(missing_ok=True)
            target.symlink_to(source.readlink())
        elif stat.S_ISREG(status.st_mode):
            target.unlink(missing_ok=True)
            shutil.copyfile(source, target)
        else:
            continue
        os.chown(target, first_id + status.st_uid, first_id + status.st_gid, follow_symlinks=False)
        shutil.copystat(source, target, follow_symlinks=False)
