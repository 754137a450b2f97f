"""Makes the empty directories that a runtime mounts on, in a container's own layer above its image.

Owns: that no link of an image is ever followed on the host. A runtime that makes a missing mount point itself would
follow the image's links with the host's eyes. What is made here looks like what it lies over: same owner, same mode.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence
from pathlib import Path

from node.base.host.errors import HostError

MODE = 0o755
WORLD_WRITABLE = 0o1777


class MountPointError(HostError):
    """An image in which something else is where a mount should go."""


def make_mount_points(layer: Path, images: Sequence[Path], targets: Iterable[str], owner: int) -> None:
    """Make every target (absolute inside the container) in the layer, unless an image has it as a directory.

    `images`: uppermost first, as the host sees them, ids mapped. Raises MountPointError, OSError.
    """
    for target in targets:
        _make_directory(layer, images, target, owner)


def make_world_writable(layer: Path, images: Sequence[Path], target: str, owner: int) -> None:
    """Give a top-level directory the mode 1777 in the layer, unless it already has that mode in the container.

    Raises MountPointError, OSError.
    """
    name = target.strip("/")
    status = _lstat(layer, name) or _lstat_in_images(images, name)
    if status is None or stat.S_IMODE(status.st_mode) != WORLD_WRITABLE:
        _make_directory(layer, images, target, owner, force=True)
        (layer / name).chmod(WORLD_WRITABLE)


def make_file_points(layer: Path, images: Sequence[Path], mounts: Iterable[tuple[Path, str]], owner: int) -> None:
    """Make an empty file at each target that nothing is at, a folder where the path on the host is one. Raises
    MountPointError, OSError."""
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
            os.chown(point, owner, owner)
        elif not stat.S_ISREG(status.st_mode):
            raise MountPointError(f"Cannot mount a file at {target}: in the image, that path is not a regular file.")


def _make_directory(layer: Path, images: Sequence[Path], target: str, owner: int, *, force: bool = False) -> None:
    """`beside_images`: also where an image has it. What the image has in it is seen in it all the same."""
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


def _make(layer: Path, chain: Sequence[str], in_images: Sequence[os.stat_result | None], owner: int) -> None:
    for path, status in zip(chain, in_images, strict=True):
        directory = layer / path
        if directory.exists():
            continue
        directory.mkdir()
        directory.chmod(stat.S_IMODE(status.st_mode) if status else MODE)  # whatever the agent's umask is
        os.chown(directory, *((status.st_uid, status.st_gid) if status else (owner, owner)))


def _lstat_in_images(images: Sequence[Path], path: str) -> os.stat_result | None:
    return next((status for image in images if (status := _lstat(image, path)) is not None), None)


def _lstat(root: Path, path: str) -> os.stat_result | None:
    try:
        return os.lstat(f"{root}/{path}")
    except (FileNotFoundError, NotADirectoryError):
        return None
