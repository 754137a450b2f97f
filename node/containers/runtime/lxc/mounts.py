"""Plan where a container's mounts go in its image, and which of the image's files they would hide.

Symlinks are resolved within the image, as they would be in the container. If the image has files at the target of a
tmpfs, the tmpfs is overlaid on them. A missing working directory is added to the paths to create. This module only
reads the image.
"""

from pathlib import Path

import msgspec

from node.containers.runtime import launcher
from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc import rootfs_config, systemd
from node.containers.runtime.spec import ContainerSpec
from node.images.stack import merged_directories, real_path

SHM_BYTES = 64 << 20
"""The size of /dev/shm for containers without a memory limit."""
SHARED_MEMORY = "/dev/shm"  # noqa: S108
TEMPORARY = "/tmp"  # noqa: S108
KERNEL_MOUNTS = ("/dev", "/proc", "/sys")


class MountPlan(msgspec.Struct, frozen=True):
    """The mounts of one container. All paths are container paths with their symlinks resolved."""

    points: tuple[str, ...]
    """Paths that must exist before anything is mounted."""
    staged: tuple[str, ...]
    """The resolved targets of `rootfs_config.staged_targets`."""
    in_memory: tuple[tuple[str, int], ...]
    """The targets and sizes of the empty tmpfs mounts."""
    over_image: tuple[tuple[str, int], ...]
    """The targets and sizes of the tmpfs mounts that overlay image files or need initial content."""
    workdir: str
    files: tuple[str, ...] = ()
    """The targets of `spec.host_files`, then of `spec.files.configs`."""
    volume_files: tuple[str, ...] = ()
    """The targets of `spec.files.volume_files`."""
    root_only: frozenset[str] = frozenset()
    """The targets in `over_image` that only root can write to."""
    tmp_in_root: bool = False
    """Whether /tmp is a directory of the root file system, with nothing mounted on it."""

    def within(self, target: str) -> list[str]:
        """Return the directories that must exist inside the mount at `target`, relative to it.

        They are the working directory and the targets of nested mounts.
        """
        tmpfs_targets = [path for path, _ in (*self.in_memory, *self.over_image)]
        paths = (self.workdir, *self.staged, *tmpfs_targets)
        return [path.removeprefix(target) for path in paths if _is_below(path, target)]


def plan(spec: ContainerSpec) -> MountPlan:
    """Plan a container's mounts. Raises StartError if the image has a symlink loop."""
    roots = (spec.rootfs, *spec.bases) if spec.rootfs is not None else ()

    def resolve(path: str) -> str:
        if path.startswith("/dev/"):  # not part of the image
            return path
        resolved = real_path(roots, path)
        if resolved is None:
            raise StartError(spec.name, f"the image has a symlink loop at {path}")
        return f"/{resolved}"

    staged = tuple(map(resolve, rootfs_config.staged_targets(spec)))
    tmpfs_sizes = {
        resolve(target): size for target, size in systemd.in_memory(spec).items() if resolve(target) not in staged
    }
    tmpfs_sizes |= {resolve(tmpfs.target): tmpfs.size_bytes for tmpfs in spec.files.tmpfs}
    root_only = {resolve(target) for target in systemd.ROOT_ONLY_TMPFS if spec.systemd}
    if tmp_bytes(spec) and not any(_is_in(target, TEMPORARY) for target in (*tmpfs_sizes, *staged)):
        tmpfs_sizes[TEMPORARY] = tmp_bytes(spec)
    default_shm_bytes = spec.memory_bytes if spec.login else spec.memory_bytes // 2
    tmpfs_sizes[SHARED_MEMORY] = spec.files.shm_bytes or default_shm_bytes or SHM_BYTES
    workdir = resolve(spec.workdir)
    mount_targets = (*KERNEL_MOUNTS, *staged, *tmpfs_sizes)
    workdir_exists = spec.session is not None or spec.host_folders is not None
    if workdir_exists or any(_is_in(workdir, target) for target in mount_targets):
        new_workdir = []
    else:
        new_workdir = [workdir]
    job_files = [launcher.JOB_DIRECTORY] if spec.session or spec.script else []
    file_targets = tuple(resolve(file.target) for file in (*spec.host_files, *spec.files.configs))
    volume_file_targets = tuple(resolve(mount.target) for mount in spec.files.volume_files)
    nested = {target for target in tmpfs_sizes if any(_is_below(target, path) for path in (*staged, *tmpfs_sizes))}
    inner = (workdir, *staged, *tmpfs_sizes, *file_targets, *volume_file_targets)
    containing = {target for target in tmpfs_sizes if any(_is_below(path, target) for path in inner)}
    overlaid = nested | containing | root_only | {target for target in tmpfs_sizes if _has_files(roots, target)}
    return MountPlan(
        points=(TEMPORARY, *job_files, *(path for path in mount_targets if not path.startswith("/dev/")), *new_workdir),
        staged=staged,
        in_memory=tuple((target, size_bytes) for target, size_bytes in tmpfs_sizes.items() if target not in overlaid),
        over_image=tuple((target, size_bytes) for target, size_bytes in tmpfs_sizes.items() if target in overlaid),
        workdir=workdir,
        files=file_targets,
        volume_files=volume_file_targets,
        root_only=frozenset(root_only),
        tmp_in_root=TEMPORARY not in mount_targets,
    )


def tmp_bytes(spec: ContainerSpec) -> int:
    """Return the size of the tmpfs at /tmp, or 0 if /tmp is an ordinary directory of the root file system.

    As in Podman, a read-only root and systemd get a tmpfs. So does a reused container, whose /tmp must be emptied
    quickly after each task. Jobs of host users are exempt from that, because their root contains no image files.
    """
    if spec.tmpfs_bytes:
        return spec.tmpfs_bytes
    needs_fast_cleanup = spec.reuse != "" and spec.session is None
    if spec.files.read_only_root or spec.systemd or needs_fast_cleanup:
        return spec.memory_bytes // 2 or SHM_BYTES
    return 0


def _is_in(path: str, target: str) -> bool:
    return f"{path}/".startswith(f"{target}/")


def _is_below(path: str, target: str) -> bool:
    return path.startswith(f"{target}/")


def _has_files(roots: tuple[Path, ...], path: str) -> bool:
    return any(any(directory.iterdir()) for directory in merged_directories(roots, path))
