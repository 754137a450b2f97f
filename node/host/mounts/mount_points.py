"""Create the mount points for a container in its writable layer above the image.

A symlink in an image must never be followed on the host. A runtime that created a missing mount point itself would
resolve the image's symlinks against the host's file system. Directories created here copy the owner and mode of the
image directory that they cover.
"""

import os
import stat
from collections.abc import Iterable, Sequence
from pathlib import Path

from node.host.errors import HostError

MODE = 0o755
WORLD_WRITABLE = 0o1777


class MountPointError(HostError):
    """A mount point cannot be created, because its path already has a different type of file."""


def make_mount_points(layer: Path, images: Sequence[Path], targets: Iterable[str], owner: tuple[int, int]) -> None:
    """Create each target directory in `layer`, unless an image already has it.

    Targets are absolute paths in the container. `images` lists the id-mapped image directories on the host, topmost
    first. Raises MountPointError or OSError.
    """
    for target in targets:
        _make_directory(layer, images, target, owner)


def make_world_writable(layer: Path, images: Sequence[Path], target: str, owner: tuple[int, int]) -> None:
    """Give a top-level directory the mode 1777 in the layer, unless it already has that mode in the container.

    Raises MountPointError, OSError.
    """
    name = target.strip("/")
    status = _lstat(layer, name) or _lstat_in_images(images, name)
    if status is None or stat.S_IMODE(status.st_mode) != WORLD_WRITABLE:
        _make_directory(layer, images, target, owner, force=True)
        (layer / name).chmod(WORLD_WRITABLE)


def make_file_points(
    layer: Path, images: Sequence[Path], mounts: Iterable[tuple[Path, str]], owner: tuple[int, int]
) -> None:
    """Create a missing mount point for each (host path, target) pair.

    The mount point is a directory if the host path is a directory, and otherwise an empty file. Raises MountPointError
    or OSError.
    """
    for path, target in mounts:
        if path.is_dir():
            make_mount_points(layer, images, [target], owner)
            continue
        directory = os.path.dirname(target)
        make_mount_points(layer, images, [directory], owner)
        point = layer / target.strip("/")
        status = _lstat(layer, target.strip("/")) or _lstat_in_images(images, target.strip("/"))
        if status is None:
            _make_directory(layer, images, directory, owner, force=True)
            point.touch(0o644, exist_ok=False)
            os.chown(point, *owner)
        elif not stat.S_ISREG(status.st_mode):
            raise MountPointError(f"Cannot mount a file at {target}: in the image, that path is not a regular file.")


def _make_directory(
    layer: Path, images: Sequence[Path], target: str, owner: tuple[int, int], *, force: bool = False
) -> None:
    """Create a directory and its parents in `layer`.

    If `force` is true, it is created even if an image has it. The image's files in it remain visible.
    """
    parts = target.strip("/").split("/")
    chain = ["/".join(parts[:depth]) for depth in range(1, len(parts) + 1)]
    in_images = [_lstat_in_images(images, path) for path in chain]
    in_layer = [_lstat(layer, path) for path in chain]
    for path, *statuses in zip(chain, in_images, in_layer, strict=True):
        if any(status is not None and not stat.S_ISDIR(status.st_mode) for status in statuses):
            raise MountPointError(
                f"Cannot mount a directory at {target}: in the image, /{path} is a symlink or a file."
            )
    if force or (in_layer[-1] is None and in_images[-1] is None):
        _make(layer, chain, in_images, owner)


def _make(
    layer: Path, chain: Sequence[str], in_images: Sequence[os.stat_result | None], owner: tuple[int, int]
) -> None:
    for path, status in zip(chain, in_images, strict=True):
        directory = layer / path
        if directory.exists():
            continue
        directory.mkdir()
        directory.chmod(stat.S_IMODE(status.st_mode) if status else MODE)  # override the umask
        if status:
            os.chown(directory, status.st_uid, status.st_gid)
        else:
            os.chown(directory, *owner)


def _lstat_in_images(images: Sequence[Path], path: str) -> os.stat_result | None:
    for image in images:
        status = _lstat(image, path)
        if status is not None:
            return status
    return None


def _lstat(root: Path, path: str) -> os.stat_result | None:
    try:
        return os.lstat(f"{root}/{path}")
    except FileNotFoundError, NotADirectoryError:
        return None
