"""Provide images as overlayfs layers that are owned by a container's ids, using idmapped mounts or copies.

Support for idmapped layers is probed rather than derived from the kernel version, because distributions backport
features. overlayfs supports idmapped layers since Linux 5.19. btrfs can be idmapped since 5.15, tmpfs since 6.3, and
NFS not at all (see mount_setattr(2)).
"""

import os
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from node.host.durable_file import closing_fd
from node.host.errors import HostError
from node.host.mounts import mount_calls
from node.host.mounts.idmap import IdMaps, MountError, range_mapping

PROBED_IDS = range_mapping(100_000, 65_536)
LAYERS = ("image", "shown", "upper", "work", "merged")
TRIAL_DIRECTORY = "directory"
USER_XATTR = "userxattr"
OVERLAY_OPTIONS = (f"{USER_XATTR},uuid=null", USER_XATTR)
"""Mount options for a root file system in a user namespace, in order of preference.

In a user namespace overlayfs cannot write `trusted.*` attributes. Without `userxattr` (Linux 5.11), removing or
renaming a directory fails with EIO or EXDEV. Since Linux 6.6, overlayfs also stores a UUID in a new upper layer, which
then looks modified and cannot be reused. `uuid=null` prevents that. Older kernels reject the value and store no UUID.
`uuid=off` is not used because it logs a kernel warning for each mount whose layers are on different file systems.
"""


def probe_overlay(directory: Path, *, idmapped: bool) -> str | None:
    """Try an overlay mount in `directory`, and return the reason if it fails or None if it works.

    The directory must exist, and its path must not contain overlayfs option separators. This call blocks for a few
    milliseconds and leaves no files behind.
    """
    return _probe_overlay(directory.stat().st_dev, str(directory), idmapped)


@cache
def _probe_overlay(_device: int, directory: str, idmapped: bool) -> str | None:
    """Run the probe. The result is cached for the life of the process, keyed by device and directory."""
    try:
        with _trial_overlay(directory, idmapped=idmapped):
            return None
    except MountError as error:
        return str(error)


def overlay_options(directory: Path) -> str:
    """Return the first entry of OVERLAY_OPTIONS that this kernel accepts, or "" if it accepts none.

    This call blocks for a few milliseconds. Raises OSError if it cannot create files in `directory`.
    """
    return _overlay_options(directory.stat().st_dev, str(directory))


@cache
def _overlay_options(_device: int, directory: str) -> str:
    for options in OVERLAY_OPTIONS:
        with suppress(MountError), _trial_overlay(directory, options):  # a refusal selects the next entry
            return options
    return ""


def directory_changes_error(directory: Path) -> str | None:
    """Return why containers with layers in `directory` cannot replace an image's directories, or None if they can.

    overlayfs also mounts on a file system without `user.*` attributes, so only the operation itself reveals the
    problem. This call blocks. Raises OSError if it cannot create files in `directory`.
    """
    options = overlay_options(directory)
    if not options:
        return f"overlayfs does not accept the option {USER_XATTR}"
    with _trial_overlay(str(directory), options) as merged:
        try:
            (merged / TRIAL_DIRECTORY).rmdir()
            (merged / TRIAL_DIRECTORY).mkdir()
        except OSError as error:
            return f"overlayfs cannot store its user.* attributes ({error.strerror})"
    return None


@contextmanager
def _trial_overlay(directory: str, options: str = "", *, idmapped: bool = False) -> Iterator[Path]:
    """Mount a temporary overlay whose image contains TRIAL_DIRECTORY, and yield its root. Raises MountError."""
    top = Path(tempfile.mkdtemp(prefix=".layers.", dir=directory))
    image, mapped, upper, work, merged = (top / name for name in LAYERS)
    try:
        for path in (image, image / TRIAL_DIRECTORY, mapped, upper, work, merged):
            path.mkdir()
        if idmapped:
            _mount_idmapped(image, mapped)
        layers = f"lowerdir={mapped if idmapped else image},upperdir={upper},workdir={work}"
        mount_calls.mount("overlay", merged, f"{layers},{options}" if options else layers)
        yield merged
    finally:
        for mount_point in (merged, mapped):
            mount_calls.detach(mount_point)
        shutil.rmtree(top, ignore_errors=True)


def _mount_idmapped(image: Path, mapped: Path) -> None:
    with closing_fd(os.open(image, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        IdMaps(cache_size=0).attach(descriptor, "a directory", mapped, mount_calls.RDONLY, PROBED_IDS)


class ShiftedCopies:
    """Copies of images with shifted file owners, for hosts whose overlayfs does not support idmapped layers.

    Each id range gets one copy of each image, created on demand. A copy is expensive and running containers need it, so
    it stays until the image is removed. Calls of `ensure` and `release` must not be concurrent.
    """

    def __init__(self, directory: Path, width: int) -> None:
        self._directory = directory
        self._width = width

    def is_recent(self, _first_id: int) -> bool:
        return True

    def started(self, _container: str) -> None:
        """Do nothing, because a running container still needs its copies."""

    def ensure(self, source: Path, first_id: int, _container: str) -> Path:
        status = source.stat()
        target = self._directory / f"{_key(status)}-{status.st_ctime_ns:x}-{first_id}"
        if not target.exists():
            self._directory.mkdir(mode=0o711, parents=True, exist_ok=True)
            self._directory.chmod(0o711)  # override the umask: containers' root users must traverse it
            unfinished = self._directory / f".{target.name}"
            _remove(unfinished)
            _copy(source, unfinished)
            _shift(unfinished, first_id, self._width)
            unfinished.rename(target)
        return target

    def release(self, source: Path) -> None:
        for target in self._directory.glob(f"{_key(source.stat())}-*"):
            _remove(target)

    def release_all(self) -> None:
        _remove(self._directory)


def _key(status: os.stat_result) -> str:
    return f"{status.st_dev:x}-{status.st_ino:x}"


def _copy(source: Path, target: Path) -> None:
    """Copy a tree with `cp`, which preserves hard links and holes and uses reflinks where possible."""
    result = subprocess.run(
        ["cp", "-aT", "--reflink=auto", "--", str(source), str(target)], capture_output=True, text=True, check=False
    )
    if result.returncode != 0:
        raise HostError(f"Cannot copy an image for its owner's containers: {' '.join(result.stderr.split())[:300]}")


def _shift(top: Path, first_id: int, width: int) -> None:
    """Shift the owner of every file into the id range, without following symlinks.

    Changing the owner clears the setuid and setgid bits, so they are restored afterwards.
    """
    seen: set[int] = set()
    pending = [str(top)]
    while pending:
        path = pending.pop()
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            pending += [entry.path for entry in os.scandir(path)]
        if status.st_ino in seen:
            continue
        if status.st_nlink > 1:
            seen.add(status.st_ino)
        owner, group = (first_id + min(owner_id, width - 2) for owner_id in (status.st_uid, status.st_gid))
        os.lchown(path, owner, group)
        if status.st_mode & (stat.S_ISUID | stat.S_ISGID) and not stat.S_ISLNK(status.st_mode):
            os.chmod(path, stat.S_IMODE(status.st_mode))


def _remove(path: Path) -> None:
    if path.exists():
        shutil.rmtree(path)
