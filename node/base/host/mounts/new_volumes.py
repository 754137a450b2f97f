"""Begins a user's own volume with what the image has at its place, owners included, as Docker does.

So a program that runs as its image's user finds the files that it expects, and may write there. Also makes the
places in such a volume where other mounts go.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from node.base.host.durable_file import closing_fd
from node.base.host.mounts.mount_points import MountPointError
from node.base.host.mounts.volumes import VolumeRoot, open_directory
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT

MODE = 0o755


def is_missing(root: VolumeRoot, owner: str, directory: str) -> bool:
    """Whether it is a user's own volume as a whole, and is not there yet."""
    return (
        root.name == PERSONAL_VOLUMES_ROOT
        and directory != ""
        and "/" not in directory
        and not (root.path / owner / directory).exists()
    )


def initialize_volume(
    root: VolumeRoot, owner: str, directory: str, image: Sequence[Path], owner_ids: tuple[int, int]
) -> None:
    """Make a volume that is not there yet. `image`: the directories that are one at its place, topmost first; without
    any it belongs to this user and group. Callers see to it that nobody else makes it meanwhile. OSError."""
    if not is_missing(root, owner, directory):
        return
    destination = root.path / owner / directory
    destination.parent.mkdir(mode=0o700, exist_ok=True)
    temporary = destination.with_name(
        f".new-{directory}"
    )  # beside it, for its owner's room may have a bound of its own
    shutil.rmtree(temporary, ignore_errors=True)  # of an agent that ended midway
    temporary.mkdir()
    os.chown(temporary, *(root.first_id + each for each in owner_ids))
    temporary.chmod(MODE)
    for source in reversed(image):
        _copy(source, temporary, root.first_id)
    temporary.rename(destination)


def make_points(root: VolumeRoot, owner: str, directory: str, points: Mapping[str, bool]) -> None:
    """Make what is missing of these paths in a user's own volume, each a folder (True) or an empty file.

    Tasks write there meanwhile, so each step begins at a descriptor, and none follows a link. Raises HostError.
    """
    for path, is_directory in points.items() if root.name == PERSONAL_VOLUMES_ROOT else ():
        names = path.strip("/").split("/")
        try:
            with ExitStack() as opened:
                parent = opened.enter_context(closing_fd(open_directory(root, owner, directory)))
                for depth, name in enumerate(names, 1):
                    parent = opened.enter_context(
                        closing_fd(_ensure_mount_point(parent, name, is_directory or depth < len(names)))
                    )
        except OSError as error:
            raise MountPointError(
                f"Cannot create mount point {path[1:]} in volume {directory}: {error.strerror}."
            ) from None


def _ensure_mount_point(parent: int, name: str, is_directory: bool) -> int:
    """Return a descriptor of what is there, or is made now for the owner of what it lies in."""
    kind, created = stat.S_IFDIR if is_directory else stat.S_IFREG, False
    with suppress(FileExistsError):
        os.mkdir(name, dir_fd=parent) if is_directory else os.mknod(name, kind | 0o600, dir_fd=parent)
        created = True
    with closing_fd(os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)) as point:
        status, parent_status = os.fstat(point), os.fstat(parent)
        if stat.S_IFMT(status.st_mode) != kind:
            raise OSError(0, f"{name} is not a {'directory' if is_directory else 'regular file'}")
        if created and status.st_uid == os.geteuid():  # something else may have been renamed to this place
            os.chmod(f"/proc/self/fd/{point}", MODE if is_directory else 0o644)
            os.chown(f"/proc/self/fd/{point}", parent_status.st_uid, parent_status.st_gid)
        return os.dup(point)


def _copy(top: Path, destination: Path, first_id: int) -> None:
    """Copy a directory of an image, whose links stay links. However deep it is: not by calling itself."""
    pending = [(top, destination)]
    while pending:
        source, target = pending.pop()
        status = source.lstat()
        if stat.S_ISDIR(status.st_mode):
            target.mkdir(exist_ok=True)
            pending += [(each, target / each.name) for each in source.iterdir()]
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
