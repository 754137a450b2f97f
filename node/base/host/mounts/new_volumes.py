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

from node.base.host.durable_file import held
from node.base.host.mounts.mount_points import MountPointError
from node.base.host.mounts.volumes import VolumeRoot, open_folder
from scheduler.model.spec.files import OWN

MODE = 0o755


def is_missing(root: VolumeRoot, owner: str, folder: str) -> bool:
    """Whether it is a user's own volume as a whole, and is not there yet."""
    return root.name == OWN and folder != "" and "/" not in folder and not (root.path / owner / folder).exists()


def begin(root: VolumeRoot, owner: str, folder: str, image: Sequence[Path], made_for: tuple[int, int]) -> None:
    """Make a volume that is not there yet. `image`: the directories that are one at its place, topmost first; without
    any it belongs to this user and group. Callers see to it that nobody else makes it meanwhile. OSError."""
    if not is_missing(root, owner, folder):
        return
    place = root.path / owner / folder
    place.parent.mkdir(mode=0o700, exist_ok=True)
    new = place.with_name(f".new-{folder}")  # beside it, for its owner's room may have a bound of its own
    shutil.rmtree(new, ignore_errors=True)  # of an agent that ended midway
    new.mkdir()
    os.chown(new, *(root.first_id + each for each in made_for))
    new.chmod(MODE)
    for source in reversed(image):
        _copy(source, new, root.first_id)
    new.rename(place)


def make_points(root: VolumeRoot, owner: str, folder: str, points: Mapping[str, bool]) -> None:
    """Make what is missing of these paths in a user's own volume, each a folder (True) or an empty file.

    Tasks write there meanwhile, so each step begins at a descriptor, and none follows a link. Raises HostError.
    """
    for path, is_folder in points.items() if root.name == OWN else ():
        names = path.strip("/").split("/")
        try:
            with ExitStack() as opened:
                parent = opened.enter_context(held(open_folder(root, owner, folder)))
                for depth, name in enumerate(names, 1):
                    parent = opened.enter_context(held(_point(parent, name, is_folder or depth < len(names))))
        except OSError as error:
            raise MountPointError(
                f"Cannot create mount point {path[1:]} in volume {folder}: {error.strerror}."
            ) from None


def _point(parent: int, name: str, is_folder: bool) -> int:
    """Return a descriptor of what is there, or is made now for the owner of what it lies in."""
    kind, made = stat.S_IFDIR if is_folder else stat.S_IFREG, False
    with suppress(FileExistsError):
        os.mkdir(name, dir_fd=parent) if is_folder else os.mknod(name, kind | 0o600, dir_fd=parent)
        made = True
    with held(os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)) as point:
        status, above = os.fstat(point), os.fstat(parent)
        if stat.S_IFMT(status.st_mode) != kind:
            raise OSError(0, f"{name} is not a {'directory' if is_folder else 'regular file'}")
        if made and status.st_uid == os.geteuid():  # something else may have been renamed to this place
            os.chmod(f"/proc/self/fd/{point}", MODE if is_folder else 0o644)
            os.chown(f"/proc/self/fd/{point}", above.st_uid, above.st_gid)
        return os.dup(point)


def _copy(top: Path, place: Path, first_id: int) -> None:
    """Copy a directory of an image, whose links stay links. However deep it is: not by calling itself."""
    left = [(top, place)]
    while left:
        source, target = left.pop()
        status = source.lstat()
        if stat.S_ISDIR(status.st_mode):
            target.mkdir(exist_ok=True)
            left += [(each, target / each.name) for each in source.iterdir()]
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
