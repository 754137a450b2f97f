"""Prepares containers' mounts at paths that nobody else can touch, so that a runtime only has to bind them.

Owns: a directory below the agent's, one folder a container and one place in it a mount; loop files of scratch space.
May not know: LXC, jobs. The mounts live in the agent's mount namespace; containers keep their own hold on them.

Scratch is a file with an ext4 of its own: its size is a hard bound on every host file system, with or without quotas,
and mke2fs writes it sparse, so that only what is used takes room.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from node.base.host.durable_file import held
from node.base.host.mounts import host_files, mount_calls
from node.base.host.mounts.idmap import IdMapping, IdMaps, MountError
from node.base.host.mounts.mount_points import make_mount_points
from node.base.host.mounts.volumes import VolumeRoot, open_file, open_folder

SCRATCH_OPTIONS = "loop,nosuid,nodev,noatime,noinit_itable"


class StagedMounts:
    """Places below one directory. Blocking; for any thread, calls for one container not at once."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._maps = IdMaps()

    def volume(
        self,
        container: str,
        root: VolumeRoot,
        owner: str,
        folder: str,
        writable: bool,
        ids: IdMapping,
        made_for: tuple[int, int] = (0, 0),
    ) -> Path:
        """Mount a folder of a root with its ids mapped to the container's. Raises VolumeError, MountError."""
        with held(open_folder(root, owner, folder, made_for)) as descriptor:
            return self._attach_volume(descriptor, root, self._place(container), writable, ids)

    def volume_file(
        self, container: str, root: VolumeRoot, owner: str, path: str, writable: bool, ids: IdMapping
    ) -> Path:
        """Likewise one file of a root."""
        with held(open_file(root, owner, path)) as descriptor:
            return self._attach_volume(descriptor, root, self._place(container, is_file=True), writable, ids)

    def _attach_volume(self, descriptor: int, root: VolumeRoot, place: Path, writable: bool, ids: IdMapping) -> Path:
        attributes = mount_calls.NOSUID | mount_calls.NODEV | (0 if writable else mount_calls.RDONLY)
        ids = ids.on_disk(root.first_id, root.last_id - root.first_id + 1)
        self._maps.attach(descriptor, f"volume {root.name}", place, attributes, ids)
        return place

    def memory(
        self, container: str, size_bytes: int, below: Sequence[Path], owner: int, folders: Sequence[str]
    ) -> Path:
        """Mount a new file system in memory over directories, topmost first, that stay as they are; everybody may write
        in it. `folders` are made in it. Raises MountError, OSError."""
        place = self._place(container)
        mount_calls.mount("tmpfs", place, f"size={size_bytes},mode=755")
        upper, work = place / "upper", place / "work"
        work.mkdir()
        upper.mkdir()
        os.chown(upper, owner, owner)
        upper.chmod(0o1777)
        make_mount_points(upper, below, folders, owner)
        if not below:
            return upper
        merged = self._place(container)
        lowers = ":".join(map(str, below))
        mount_calls.mount("overlay", merged, f"lowerdir={lowers},upperdir={upper},workdir={work}")
        return merged

    def scratch(self, container: str, image: Path, size_bytes: int, owner: tuple[int, int]) -> Path:
        """Mount a new file system of this size, kept in a new file `image`. Raises MountError, OSError."""
        place = self._place(container)
        with image.open("xb") as file:
            _stretch(file, size_bytes)
        options = f"root_owner={owner[0]}:{owner[1]},nodiscard,lazy_itable_init=1"
        # Checksums of metadata are what lets the tables of inodes stay unwritten: 1.6 GiB of 100.
        features = "metadata_csum,^has_journal,^resize_inode"
        _run("mkfs.ext4", "-q", "-F", "-m", "0", "-O", features, "-E", options, str(image))
        _run("mount", "-t", "ext4", "-o", SCRATCH_OPTIONS, str(image), str(place))
        with suppress(OSError):
            (place / "lost+found").rmdir()
        return place

    def read_only(self, container: str, folder: Path) -> Path:
        """Mount a folder of the agent's own so that the container, even as its owner, only reads it; MountError."""
        place = self._place(container)
        with held(os.open(folder, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)) as descriptor:
            attributes = mount_calls.RDONLY | mount_calls.NOSUID | mount_calls.NODEV
            mount_calls.attach(descriptor, str(folder), place, attributes)
            return place

    def host_files(self, container: str, agent: Path, writable: Sequence[str], ids: IdMapping | None) -> Path:
        """Mount this host's own files, those in the folders `writable` to be written to; `ids`: of all others, where
        their file system can have any. Raises MountError."""
        place = self._place(container)
        host_files.attach(place, agent, writable, lambda *source: self._attach_as(ids, *source))
        return place

    def _attach_as(self, ids: IdMapping | None, source: int, shown: str, target: Path, attributes: int) -> None:
        try:
            if ids is not None:
                self._maps.attach(source, shown, target, attributes, ids)
                return
        except MountError:  # NFS has none, nor have many others: theirs are nobody's
            pass
        mount_calls.attach(source, shown, target, attributes)

    def release(self, container: str) -> None:
        """Unmount everything of a container; idempotent. Raises MountError."""
        folder = self._directory / container
        if not os.path.exists(folder):
            return
        for place in folder.glob("*"):
            mount_calls.detach(place)
            place.rmdir() if place.is_dir() else place.unlink()
        with suppress(FileNotFoundError):
            folder.rmdir()

    def names(self) -> set[str]:
        return {path.name for path in self._directory.glob("*")}

    def release_all(self) -> None:
        for name in self.names():
            self.release(name)
        self._maps.close()
        with suppress(FileNotFoundError):
            self._directory.rmdir()

    def _place(self, container: str, *, is_file: bool = False) -> Path:
        folder = self._directory / container
        folder.mkdir(mode=0o711, parents=True, exist_ok=True)
        for each in (self._directory, folder):
            each.chmod(0o711)  # whatever the agent's umask is: mapped roots walk through
        place = folder / str(len(list(folder.iterdir())))
        place.touch(0o600, exist_ok=False) if is_file else place.mkdir(mode=0o700)
        return place


def scratch_obstacle() -> str | None:
    """What keeps this host from giving scratch space; None if nothing does."""
    if shutil.which("mkfs.ext4") is None:
        return "mkfs.ext4 is not installed (install the e2fsprogs package)"
    if not Path("/dev/loop-control").exists():
        return "the kernel has no loop devices (run `modprobe loop`)"
    return None


def _stretch(file: BinaryIO, size_bytes: int) -> None:
    try:
        file.truncate(size_bytes)
    except OSError as error:
        raise MountError(f"cannot create a file system of {size_bytes} bytes: {error.strerror}") from error


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise MountError(
            f"cannot create a file system: {command[0]} failed: {' '.join(done.stderr.split()) or done.returncode}"
        )
