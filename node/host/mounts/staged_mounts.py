"""Stage containers' mounts at private paths, so that a runtime only has to bind-mount them.

The staging area is below the agent's directory. It has one directory per container, with one mount point per mount. The
mounts live in the agent's mount namespace, and containers hold their own references to them. While it is in use, the
staging area is a mount of its own, so that its submounts propagate neither to the host's other namespaces nor into the
copies that other containers receive.

Scratch space is an ext4 file system in a loop file. Its size is therefore a hard limit on any host file system, with or
without quotas. The file is sparse, so only the used part takes disk space.
"""

import os
import shutil
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from node.host.durable_file import closing_fd
from node.host.mounts import mount_calls
from node.host.mounts.host_files import WRITABLE, HostMounts, attach_tree
from node.host.mounts.idmap import IdMapping, IdMaps, MountError, can_idmap
from node.host.mounts.mount_points import make_mount_points
from node.host.mounts.volumes import VolumeRoot, open_directory, open_file
from node.host.selinux import in_own_domain

SCRATCH_OPTIONS = "loop,nosuid,nodev,noatime,noinit_itable"
DU_UNITS = ("--block-size=1", "--inodes")
INODE_BYTES = 256
OVERHEAD_DIVISOR = 40
"""The metadata of ext4 takes 256 bytes per file. With its reserved blocks, it also takes up to 1/40 of the data."""


class StagedMounts:
    """The staging area for mounts.

    Methods block and can be called from any thread, but not concurrently for the same container.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._maps = IdMaps()
        self._lock = threading.Lock()

    def volume(
        self,
        container: str,
        root: VolumeRoot,
        owner: str,
        directory: str,
        writable: bool,
        ids: IdMapping,
        owner_ids: tuple[int, int] = (0, 0),
    ) -> Path:
        """Mount a volume directory with the mapping `ids`, if it supports one. Raises VolumeError or MountError."""
        with closing_fd(open_directory(root, owner, directory, owner_ids)) as descriptor:
            mapping = ids if can_idmap(descriptor) else None
            return self._attach_volume(descriptor, root, self._new_mount_point(container), writable, mapping)

    def root_volume(self, container: str, root: VolumeRoot, owner: str, directory: str, ids: IdMapping) -> Path:
        """Mount a volume that holds an overlay's writable layer. Raises VolumeError or MountError.

        The mount follows no symlinks, because the runtime opens the layer by its path, which the owner controls.
        """
        with closing_fd(open_directory(root, owner, directory)) as descriptor:
            mount_point = self._new_mount_point(container)
            return self._attach_volume(
                descriptor, root, mount_point, writable=True, ids=ids, attributes=mount_calls.NOSYMFOLLOW
            )

    def volume_file(
        self, container: str, root: VolumeRoot, owner: str, path: str, writable: bool, ids: IdMapping
    ) -> Path:
        """Mount a single file of a volume like `volume`. Raises VolumeError or MountError."""
        with closing_fd(open_file(root, owner, path)) as descriptor:
            mount_point = self._new_mount_point(container, is_file=True)
            return self._attach_volume(descriptor, root, mount_point, writable, ids if can_idmap(descriptor) else None)

    def _attach_volume(
        self,
        descriptor: int,
        root: VolumeRoot,
        mount_point: Path,
        writable: bool,
        ids: IdMapping | None,
        attributes: int = 0,
    ) -> Path:
        attributes |= mount_calls.NOSUID | mount_calls.NODEV | (0 if writable else mount_calls.RDONLY)
        label = f"volume {root.name}"
        if ids is None:
            mount_calls.attach(descriptor, label, mount_point, attributes)
        else:
            self._maps.attach(descriptor, label, mount_point, attributes, ids)
        return mount_point

    def memory(
        self,
        container: str,
        size_bytes: int,
        lower: Sequence[Path],
        owner: tuple[int, int],
        directories: Sequence[str],
        options: str = "",
    ) -> Path:
        """Mount a world-writable tmpfs, overlaid on the read-only `lower` directories (topmost first).

        `directories` are created in it. `options` apply to both file systems. Raises MountError or OSError.
        """
        mount_point = self._new_mount_point(container)
        mount_calls.mount("tmpfs", mount_point, f"size={size_bytes},mode=755,{options}".rstrip(","))
        upper = mount_point / "upper"
        work = mount_point / "work"
        work.mkdir()
        upper.mkdir()
        os.chown(upper, *owner)
        upper.chmod(0o1777)
        make_mount_points(upper, lower, directories, owner)
        if not lower:
            return upper
        merged = self._new_mount_point(container)
        lowers = ":".join(map(str, lower))
        mount_calls.mount("overlay", merged, f"lowerdir={lowers},upperdir={upper},workdir={work},{options}".rstrip(","))
        return merged

    def read_only_overlay(self, container: str, layers: Sequence[Path], options: str) -> Path:
        """Mount two or more layers (topmost first) without a writable one. Raises MountError."""
        mount_point = self._new_mount_point(container)
        mount_calls.mount("overlay", mount_point, f"lowerdir={':'.join(map(str, layers))},{options}")
        return mount_point

    def scratch(
        self, container: str, image: Path, size_bytes: int, owner: tuple[int, int], include: Path | None = None
    ) -> Path:
        """Create and mount a file system of `size_bytes` in the new file `image`. Raises MountError or OSError.

        The directory `include` is moved to the file system, which grows by its size, and is mounted at its old path.
        The caller unmounts it there.
        """
        mount_point = self._new_mount_point(container)
        layout: tuple[str, ...] = ()
        if include is not None:
            included_bytes, file_count = (int(_run("du", "-s", unit, str(include)).split()[0]) for unit in DU_UNITS)
            # Request mkfs.ext4's usual number of inodes, plus those of the included files.
            bytes_per_inode = 4096 if size_bytes < 512 << 20 else 16_384
            layout = ("-N", str(file_count + size_bytes // bytes_per_inode))
            layout += ("-b", "4096")  # With smaller blocks, small files would take less space than `du` has measured.
            size_bytes += included_bytes + included_bytes // OVERHEAD_DIVISOR + file_count * INODE_BYTES
        with image.open("xb") as file:
            _resize(file, size_bytes)
        uid, gid = owner
        options = f"root_owner={uid}:{gid},nodiscard,lazy_itable_init=1"
        # Metadata checksums allow the inode tables to stay unwritten, which saves 1.6 GiB per 100 GiB.
        features = "metadata_csum,^has_journal,^resize_inode"
        _run("mkfs.ext4", "-q", "-F", "-m", "0", "-O", features, "-E", options, *layout, str(image))
        _run("mount", "-t", "ext4", "-o", SCRATCH_OPTIONS, str(image), str(mount_point))
        with suppress(OSError):
            (mount_point / "lost+found").rmdir()
        if include is not None:
            _move_behind_mount(include, mount_point / "included")
        return mount_point

    def read_only(self, container: str, directory: Path, ids: IdMapping | None = None) -> Path:
        """Mount a directory read-only, even for its owner, with `ids` if it supports them. Raises MountError."""
        mount_point = self._new_mount_point(container)
        with closing_fd(os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)) as descriptor:
            attributes = mount_calls.RDONLY | mount_calls.NOSUID | mount_calls.NODEV
            self._attach_as(ids, descriptor, str(directory), mount_point, attributes)
            return mount_point

    def programs(self, container: str, directory: Path) -> Path:
        """Mount a directory read-only so that its programs can run, although Debian mounts /run with noexec."""
        mount_point = self.read_only(container, directory)
        mount_calls.allow_execution(mount_point)
        return mount_point

    def executable(self, container: str, directory: Path) -> Path:
        """Mount a directory for writing so that its programs can run, even if its file system has noexec."""
        mount_point = self.host_directory(container, str(directory))
        mount_calls.allow_execution(mount_point)
        return mount_point

    def host_files(
        self, container: str, agent: Path, mounts: HostMounts, ids: IdMapping | None, *, remote_writable: bool = False
    ) -> Path:
        """Mount the host's file system, read-only except for its writable directories.

        `ids` is applied to the local read-only mounts that support id mapping. Raises MountError or OSError.
        """
        mount_point = self._new_mount_point(container)
        mounts.attach(mount_point, agent, partial(self._attach_as, ids), remote_writable=remote_writable)
        return mount_point

    def attach_as_owner(
        self, ids: IdMapping, user: tuple[int, int], source: int, label: str, target: Path, attributes: int
    ) -> None:
        """Mount a directory so that the files of its owner belong to the container's (uid, gid) `user`."""
        status = os.fstat(source)
        self._attach_as(ids.renumbered(user, (status.st_uid, status.st_gid)), source, label, target, attributes)

    def host_directory(self, container: str, directory: str) -> Path:
        """Mount a directory of the host for writing, with its present and future submounts. Raises MountError."""
        mount_point = self._new_mount_point(container)
        with closing_fd(os.open(directory, os.O_PATH | os.O_CLOEXEC)) as descriptor:
            attach_tree(descriptor, directory, mount_point, WRITABLE)
        return mount_point

    def _attach_as(self, ids: IdMapping | None, source: int, label: str, target: Path, attributes: int) -> None:
        try:
            if ids is not None:
                self._maps.attach(source, label, target, attributes, ids)
                return
        except MountError:  # no idmap support (as on NFS): files belong to nobody
            pass
        mount_calls.attach(source, label, target, attributes)

    def release(self, container: str) -> None:
        """Unmount all of a container's mounts. This call is idempotent. Raises MountError on failure."""
        directory = self._directory / container
        if not os.path.exists(directory):
            return
        for mount_point in directory.glob("*"):
            mount_calls.detach(mount_point)
            if mount_point.is_dir():
                mount_point.rmdir()
            else:
                mount_point.unlink()
        with self._lock:
            with suppress(FileNotFoundError):
                directory.rmdir()
            if self._is_empty():
                mount_calls.detach(self._directory)

    def _is_empty(self) -> bool:
        try:
            with os.scandir(self._directory) as entries:
                return next(entries, None) is None
        except FileNotFoundError:
            return True

    def directory_of(self, container: str) -> Path:
        """Return the directory that holds a container's mount points."""
        return self._directory / container

    def names(self) -> set[str]:
        return {path.name for path in self._directory.glob("*")}

    def release_all(self) -> None:
        for name in self.names():
            self.release(name)
        self._maps.close()
        mount_calls.detach(self._directory)
        with suppress(FileNotFoundError):
            self._directory.rmdir()

    def _new_mount_point(self, container: str, *, is_file: bool = False) -> Path:
        directory = self._directory / container
        with self._lock:
            if self._is_empty():  # otherwise it is already isolated, or holds the mounts of an earlier release
                self._directory.mkdir(mode=0o711, parents=True, exist_ok=True)
                mount_calls.detach(self._directory)  # left by an agent that was killed at this point
                mount_calls.isolate(self._directory)
            directory.mkdir(mode=0o711, exist_ok=True)
        for path in (self._directory, directory):
            path.chmod(0o711)  # override the umask: containers' root users must traverse it
        mount_point = directory / str(len(list(directory.iterdir())))
        if is_file:
            mount_point.touch(0o600, exist_ok=False)
        else:
            mount_point.mkdir(mode=0o700)
        return mount_point


def scratch_unavailable_reason() -> str | None:
    """Return the reason why this host cannot provide scratch space, or None if it can."""
    if shutil.which("mkfs.ext4") is None:
        return "mkfs.ext4 is not installed (install the e2fsprogs package)"
    if not Path("/dev/loop-control").exists():
        return "the kernel has no loop devices (run `modprobe loop`)"
    return None


def _move_behind_mount(directory: Path, destination: Path) -> None:
    """Move a directory's content to another file system, and mount it at the directory's path."""
    _run("cp", "--archive", "--", str(directory), str(destination))
    _run("find", str(directory), "-mindepth", "1", "-delete")
    with closing_fd(os.open(destination, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        mount_calls.attach(descriptor, str(directory), directory, mount_calls.NOSUID | mount_calls.NODEV)


def _resize(file: BinaryIO, size_bytes: int) -> None:
    try:
        file.truncate(size_bytes)
    except OSError as error:
        raise MountError(f"cannot create a file system of {size_bytes} bytes: {error.strerror}") from error


def _run(*command: str) -> str:
    result = subprocess.run(in_own_domain(command), capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise MountError(
            f"cannot create a file system: {command[0]} failed: {' '.join(result.stderr.split()) or result.returncode}"
        )
    return result.stdout
