"""Prepare a container's images, writable layer and mounts before it starts, and remove them afterwards.

All calls block and are thread-safe. The resulting paths go into the LXC configuration (see config.py).
"""

import os
import shutil
import threading
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from node.containers.runtime import launcher
from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc import (
    host_user,
    library_cache,
    login_mounts,
    mounts,
    name_service,
    network,
    selinux,
)
from node.containers.runtime.lxc.limits import group_limits
from node.containers.runtime.lxc.masked_paths import MaskedPaths
from node.containers.runtime.lxc.mounts import MountPlan
from node.containers.runtime.lxc.paths import CONTAINER_GROUP, PROGRAM, LxcPaths
from node.containers.runtime.lxc.shared_files import SharedFiles, image_layers, root_options
from node.containers.runtime.lxc.supplementary_groups import enters_workdir_itself, groups_prefix
from node.containers.runtime.spec import ContainerSpec, HostFolders, VolumeMount
from node.host.cgroups import PIVOT, Cgroups
from node.host.devices.cdi import HostFile
from node.host.mounts import new_volumes, shared_directory
from node.host.mounts.host_files import HostMounts, remote_mounts_with
from node.host.mounts.image_layers import ShiftedCopies
from node.host.mounts.layered_directory import mount_layers
from node.host.mounts.mount_points import make_file_points, make_mount_points, make_world_writable
from node.host.mounts.staged_mounts import StagedMounts
from node.images.stack import merged_directories
from node.network import rates
from node.network.interface import host_end
from scheduler.model.system_container import ROOT_LAYER

PLANS_MAX = 64

WORLD_WRITABLE = ("/tmp", "/var/tmp")  # noqa: S108 (in the container)
"""The directories that every user of a container can write to."""

LAYER_USED_MAX = 1 / 8
"""The maximum used fraction of a layer with its own file system, so that the next task gets nearly all of it."""
LEFTOVER_BYTES_MAX = 256 << 20
LEFTOVER_FILES_MAX = 10_000
"""Limits the leftovers on the host's file system, where they would otherwise accumulate while an array runs."""


class ContainerFilesystems:
    """Manages the file systems of one agent's containers.

    `root` is the runtime's directory, and `containers` holds one directory per container.
    """

    def __init__(self, root: Path, containers: Path, cgroups: Cgroups, shared: SharedFiles) -> None:
        self.images = image_layers(root)
        self._root_options = root_options(root)
        self.staging = StagedMounts(root / "staging")
        self._mounting = threading.Lock()
        self._masked = MaskedPaths()
        self._plans: dict[object, MountPlan] = {}
        """Cached mount plans for images that already have all mount points, keyed by the plan's inputs."""
        self._sized_layers: dict[str, Path] = {}
        self._root = containers
        self._data = root.parent
        self._cgroups = cgroups
        self._shared = shared

    @property
    def has_idmapped_layers(self) -> bool:
        return not isinstance(self.images, ShiftedCopies)

    def make(self, spec: ContainerSpec, *, joins: bool) -> LxcPaths:
        """Create a container's missing files and mounts, and return their paths. Its cgroups must already exist.

        Raises StartError, MountError, HostError or OSError.
        """
        selinux.require_transition(spec)
        selinux.label(spec, self._shared.group_points)
        for root in {volume.root for volume in spec.files.volumes if not volume.root.path.is_relative_to(self._data)}:
            root.require_responsive()
        cached_plan = self._plans.get(_plan_key(spec))
        lowers = self._lowers(spec, is_known=cached_plan is not None)
        paths = self._stage_host_directories(spec, self._base_paths(spec, lowers, joins))
        plan = cached_plan or self._plan(spec, paths)
        files = (*spec.host_files, *spec.files.configs)
        volume_files = spec.files.volume_files
        file_mounts = tuple((file.path, target) for file, target in zip(files, plan.files, strict=True))
        file_mounts += tuple(
            (self._volume(spec, mount), target) for mount, target in zip(volume_files, plan.volume_files, strict=True)
        )
        make_file_points(paths.delta, lowers, file_mounts, spec.root_host_ids)
        if spec.host_files and spec.rootfs is not None:
            library_cache.add_libraries(paths.delta, lowers, spec.host_files, spec.root_host_ids)
            library_cache.add_directories(paths.delta, lowers, spec.host_files, spec.root_host_ids)
        if spec.session is not None or spec.script:
            host_user.write_job_files(paths.delta, spec, self._shared.launcher)
        # Sort by the depth of the target, so that parents are mounted before their children.
        staged = sorted(self._stage(spec, lowers, plan, file_mounts), key=lambda mount: mount[1].count("/"))
        host_files = tuple(
            HostFile(file.path, target, file.writable)
            for file, target in zip(spec.host_files, plan.files, strict=False)
        )
        paths = replace(paths, in_memory=plan.in_memory, mounts=(*paths.mounts, *staged), files=host_files)
        return replace(paths, network_up=self._write_rate_script(spec), upper=self._persistent_layer(spec))

    def _persistent_layer(self, spec: ContainerSpec) -> Path | None:
        """Stage the container's root volume, if it has one, and return the writable layer in it.

        The mount is idmapped, so the owners on disk are the same on every node.
        """
        volume = spec.files.root_volume
        if volume is None:
            return None
        if not self.has_idmapped_layers:
            raise StartError(spec.name, "a volume at / needs overlayfs on idmapped mounts (Linux 5.19 or later)")
        with self._mounting:
            new_volumes.initialize_volume(volume.root, volume.owner, volume.folder, (), (0, 0))
        new_volumes.make_points(volume.root, volume.owner, volume.folder, {ROOT_LAYER: True, "work": True})
        ids = volume.root.mapping(spec.ids, spec.command_ids)
        return self.staging.root_volume(spec.name, volume.root, volume.owner, volume.folder, ids) / ROOT_LAYER

    def _plan(self, spec: ContainerSpec, paths: LxcPaths) -> MountPlan:
        """Plan the container's mounts and create missing mount points. The plan is cached if none was missing."""
        plan = mounts.plan(spec)
        make_mount_points(paths.delta, paths.lowers, plan.points, spec.root_host_ids)
        if plan.tmp_in_root:
            make_world_writable(paths.delta, paths.lowers, mounts.TEMPORARY, spec.root_host_ids)
        created = os.listdir(paths.delta) != ["etc"] or any(point.startswith("/etc") for point in plan.points)
        if not created and spec.host_folders is None:
            if len(self._plans) >= PLANS_MAX:
                self._plans.clear()
            self._plans[_plan_key(spec)] = plan
        return plan

    def is_lightweight(self, spec: ContainerSpec) -> bool:
        """Return whether the container's plan is cached and its setup only writes a few small files."""
        plan = self._plans.get(_plan_key(spec))
        needs_extra_setup = spec.files.root_bytes or spec.files.root_volume or spec.session is not None or spec.script
        needs_mounts = spec.user_base and not self.images.is_recent(spec.user_base)
        if plan is None or needs_extra_setup or needs_mounts:
            return False
        return not (plan.staged or plan.over_image or plan.files or plan.volume_files)

    def started(self, name: str) -> None:
        """Release the mounts that were needed only to start the container."""
        self.staging.release(_host_tree(name))

    def clear(self, name: str) -> None:
        """Unmount all of a container's mounts. This call is idempotent. The caller removes the directory."""
        self._sized_layers.pop(name, None)
        self.images.started(name)
        self.staging.release(name)
        self.staging.release(_host_tree(name))

    def names(self) -> set[str]:
        return self.staging.names()

    def forget_image(self, rootfs: Path) -> None:
        """Release an unused image that is about to be removed."""
        with self._mounting:
            self.images.release(rootfs)
            self._plans.clear()

    def clear_all(self) -> None:
        self.images.release_all()
        self.staging.release_all()

    def _write_rate_script(self, spec: ContainerSpec) -> Path | None:
        if spec.network is None or not spec.network.rate_in or spec.network.group:
            return None
        path = self._root / spec.name / "network_up"
        end = host_end(f"{self._cgroups.root}/{spec.name}")
        path.write_text(rates.script(shutil.which("tc") or "/usr/sbin/tc", end, spec.network.rate_in))
        path.chmod(0o700)
        return path

    def _delta(self, spec: ContainerSpec) -> Path:
        """Return the container's writable layer. If its size is limited, create a file system of that size for it."""
        if not spec.files.root_bytes:
            return self._root.joinpath(spec.name, "fs", "delta")
        image = self._root / spec.name / "layer"
        work = next(
            (volume.root.path / volume.folder for volume in spec.files.volumes if volume.root.shares_root_limit), None
        )
        layer = self.staging.scratch(spec.name, image, spec.files.root_bytes, spec.root_host_ids, work) / "delta"
        self._sized_layers[spec.name] = layer
        return layer

    def has_free_space(self, name: str) -> bool:
        """Return whether a size-limited container has enough space for another task.

        This is checked before each task.
        """
        return name not in self._sized_layers or not _is_used_up(self._sized_layers[name])

    def is_littered(self, name: str) -> bool:
        """Return whether tasks have left too many files in a container's layer on the host's disk. This call blocks."""
        return name not in self._sized_layers and _has_many_leftovers(self._root / name / "fs" / "delta")

    def _stage_host_directories(self, spec: ContainerSpec, paths: LxcPaths) -> LxcPaths:
        """Create the container's layer, and stage the host directories that it uses."""
        requested = spec.host_folders
        uses_host_system = requested is not None and requested.system
        if spec.session is not None and not self._shared.can_set_groups and not uses_host_system:
            raise StartError(spec.name, "host users cannot run in an image on this node (install gcc or musl-tools)")
        network.write_etc(paths.delta, spec, paths.lowers)
        if spec.session is not None and spec.rootfs is not None:
            name_service.add_account(paths.delta, (spec.rootfs, *spec.bases), spec.session, spec.root_host_ids)
        if requested is None:
            return paths
        staged = _host_tree(spec.name)
        agent_mounts = []
        if requested.agent:
            programs = self.staging.programs(staged, Path(requested.agent).resolve())
            agent_mounts.append((programs, launcher.AGENT_DIRECTORY))
        if spec.login is not None and spec.session is not None:
            shutil.rmtree(paths.delta / "etc")
            login_mounts.make_directories(paths.delta, spec.session, host_network=spec.host_network)
            return replace(
                paths,
                host_folders=tuple(agent_mounts),
                mounts=tuple(login_mounts.etc_mounts(self._root / spec.name / "etc", spec)),
                staged_layer=self.staging.executable(staged, paths.delta).resolve(),
                data=self._root.parent.resolve(),
            )
        host = HostMounts(_writable_directories(spec, requested), system=requested.system)
        host.require(_known_paths(spec))
        etc_mounts: list[tuple[Path, str]] = []
        if requested.system:
            agent = self._root.parent
            writable = requested.remote_writable
            tree = self.staging.host_files(staged, agent, host, spec.ids, remote_writable=writable)
            host.require(_known_paths(spec))
            shutil.rmtree(paths.delta / "etc")
            host_mounts = [
                (tree / path[1:], path) for path in host_user.make_root_skeleton(paths.delta, spec.root_host_ids)
            ]
            if requested.shared:
                attach = partial(self.staging.attach_as_owner, spec.ids, spec.command_ids)
                shared_directory.attach(tree.resolve(), paths.delta / "tmp", requested.shared, attach)
                if shared_directory.uses_temporary(requested.shared):
                    host_mounts.append((tree / "tmp", mounts.TEMPORARY))
            for directory in name_service.socket_directories(host_network=spec.host_network):
                host_mounts.append((self.staging.read_only(staged, Path(directory), spec.ids), directory))
            etc_mounts = host_user.etc_mounts(self._root / spec.name / "etc", paths.delta, spec)
        else:
            host_mounts = [
                (self.staging.host_directory(staged, real), target) for target, real in host.writable.items()
            ]
        if spec.host_network:
            host_mounts.append((self.staging.read_only(staged, Path("/sys")), "/sys"))
        host_mounts += agent_mounts
        targets = [target for _, target in host_mounts]
        make_mount_points(paths.delta, paths.lowers, targets, spec.root_host_ids)
        return replace(paths, host_folders=tuple(host_mounts), mounts=tuple(etc_mounts))

    def _stage(
        self, spec: ContainerSpec, lowers: tuple[Path, ...], plan: MountPlan, file_mounts: Sequence[tuple[Path, str]]
    ) -> Iterator[tuple[Path, str]]:
        """Yield (source, target) for each mount that is staged on the host.

        `file_mounts` lists the single-file mounts.
        """
        requested = spec.files
        root_ids = spec.root_host_ids
        name = spec.name
        stage = self.staging

        def make_file_points_in(source: Path, target: str) -> None:
            inside = [(path, to.removeprefix(target)) for path, to in file_mounts if to.startswith(f"{target}/")]
            make_file_points(source, (), inside, root_ids)

        for target, size_bytes in plan.over_image:
            covered = merged_directories(lowers, target)
            source = stage.memory(name, size_bytes, covered, root_ids, plan.within(target), selinux.mount_options(spec))
            if target in plan.root_only:
                source.chmod(0o755)
            make_file_points_in(source, target)
            yield source, target
        targets = iter(plan.staged)
        for mount in requested.volume_directories:
            target = next(targets)
            self._initialize_volume(spec, mount, target)
            source = self._volume(spec, mount)
            points = dict.fromkeys(plan.within(target), True)
            points |= {
                to.removeprefix(target): path.is_dir() for path, to in file_mounts if to.startswith(f"{target}/")
            }
            new_volumes.make_points(mount.root, mount.owner, mount.folder, points)
            yield source, target
        if requested.scratch is not None:
            image = self._root / name / "scratch"
            target = next(targets)
            source = stage.scratch(name, image, requested.scratch.size_bytes, spec.command_host_ids)
            selinux.label(spec, source)
            if target in WORLD_WRITABLE:
                source.chmod(0o1777)
            make_mount_points(source, (), plan.within(target), root_ids)
            make_file_points_in(source, target)
            yield source, target
        if requested.secrets is not None:
            yield self._secret_files(spec, requested.secrets), next(targets)
        if requested.configs:
            directory = self._secret_files(spec, requested.configs[0].path.parent)
            config_targets = plan.files[len(spec.host_files) :]
            for file, target in zip(requested.configs, config_targets, strict=True):
                yield directory / file.path.name, target
        yield from file_mounts[len(plan.files) :]

    def _secret_files(self, spec: ContainerSpec, directory: Path) -> Path:
        """Stage a directory of the agent's ramfs, which cannot store SELinux labels on older kernels."""
        if options := selinux.mount_options(spec):
            return self.staging.read_only_overlay(spec.name, (directory, self._shared.empty), options)
        return self.staging.read_only(spec.name, directory)

    def _volume(self, spec: ContainerSpec, volume: VolumeMount) -> Path:
        selinux.label_volume(spec, volume, self._root.parent)
        if volume.layers:
            merged = mount_layers(volume.root.path / volume.folder, volume.layers)
            return self.staging.host_directory(spec.name, str(merged))
        ids = volume.root.mapping(spec.ids, spec.command_ids)
        arguments = (spec.name, volume.root, volume.owner, volume.folder, volume.writable, ids)
        if volume.is_file:
            return self.staging.volume_file(*arguments)
        owner_ids = volume.root.stored_ids(spec.command_ids) if spec.session is not None else (0, 0)
        return self.staging.volume(*arguments, owner_ids)

    def _initialize_volume(self, spec: ContainerSpec, volume: VolumeMount, target: str) -> None:
        if not new_volumes.is_missing(volume.root, volume.owner, volume.folder):
            return
        images = (spec.rootfs, *spec.bases) if spec.rootfs is not None else ()
        owner_ids = volume.root.stored_ids(spec.command_ids)
        with self._mounting:
            new_volumes.initialize_volume(
                volume.root, volume.owner, volume.folder, merged_directories(images, target), owner_ids
            )

    def _lowers(self, spec: ContainerSpec, *, is_known: bool) -> tuple[Path, ...]:
        if spec.host_folders is not None and spec.host_folders.system:
            return (self._shared.empty,)
        if spec.rootfs is None:
            raise StartError(spec.name, "no image was specified")
        return tuple(self._lower(spec, root, is_known) for root in (spec.rootfs, *spec.bases))

    def _lower(self, spec: ContainerSpec, root: Path, is_known: bool) -> Path:
        """Return an image as a lower layer. If `is_known` is true, it is already prepared and needs no lock."""
        if not root.is_dir():
            raise StartError(spec.name, f"image directory {root} does not exist")
        if not spec.user_base:
            return root
        if spec.volume_owner is not None:  # The mounts that an id range shares would not match this mapping.
            if not self.has_idmapped_layers:
                reason = "a volume that cannot be idmapped needs overlayfs on idmapped mounts (Linux 5.19 or later)"
                raise StartError(spec.name, reason)
            return self.staging.read_only(_host_tree(spec.name), root, spec.ids)
        with nullcontext() if is_known else self._mounting:
            return self.images.ensure(root, spec.user_base, spec.name)

    def _base_paths(self, spec: ContainerSpec, lowers: tuple[Path, ...], joins: bool) -> LxcPaths:
        shared = self._shared
        masked_files, masked_directories = self._masked.files_and_directories(spec.privileges.masked_paths)
        overlay_options = self._root_options if spec.user_base else ""
        own_limits = () if joins else tuple(self._cgroups.inner_writes(spec.name, group_limits(spec)))
        needs_launcher = groups_prefix(spec) or enters_workdir_itself(spec) or spec.argv[0] == PROGRAM
        program = shared.launcher if needs_launcher else None
        return LxcPaths(
            masked_files=masked_files,
            masked_directories=masked_directories,
            lowers=lowers,
            delta=self._delta(spec),
            overlay_options=selinux.mount_options(spec, overlay_options),
            ready=self._root.joinpath(spec.name, "ready"),
            devices=self._root.joinpath(spec.name, "devices"),
            seccomp=shared.filter_for(spec),
            joins=joins,
            own_limits=own_limits,
            group_points=shared.group_points,
            program=selinux.executable(spec, program, self._root.parent),
            own_groups=tuple(self._cgroups.container_mounts(spec.name, CONTAINER_GROUP, unified=spec.systemd)),
            cgroup=f"{self._cgroups.root}/{spec.name}",
            cgroup_pivot=f"{self._cgroups.root}/{PIVOT}",
        )


def _plan_key(spec: ContainerSpec) -> object:
    """Return the cache key for a container's mount plan, or None for a container with host directories."""
    image = (spec.rootfs, spec.bases, spec.user_base, spec.volume_owner)
    requested = (spec.files, spec.host_files, spec.tmpfs_bytes, spec.memory_bytes, spec.workdir, spec.systemd)
    kind = (spec.session is None, spec.script == "", spec.reuse == "")
    if spec.host_folders is not None:
        return None
    return (*image, *requested, *kind)


def _known_paths(spec: ContainerSpec) -> tuple[str, ...]:
    """Return the paths that a host user's job is certain to use."""
    session = spec.session
    if session is None:
        return ()
    return (spec.workdir, session.stdin, session.stdout, session.stderr)


def _writable_directories(spec: ContainerSpec, requested: HostFolders) -> tuple[str, ...]:
    """Return the host's directories to mount for writing.

    A job in an image gets only the network file systems that it needs, because others could hide the image's files.
    """
    if spec.rootfs is None or not requested.remote_writable:
        return requested.writable
    job_paths = filter(None, _known_paths(spec))
    used = (path if path == spec.workdir else os.path.dirname(path) for path in job_paths)
    covered = tuple(f"{directory}/" for directory in requested.writable)
    missing = (directory for directory in used if not merged_directories((spec.rootfs, *spec.bases), directory))
    return (
        *requested.writable,
        *remote_mounts_with(directory for directory in missing if not f"{directory}/".startswith(covered)),
    )


def _host_tree(container: str) -> str:
    """Return the staging name for a container's host mounts, which are needed only at its start."""
    return f"{container}.host"


def _is_used_up(layer: Path) -> bool:
    """Return whether too much of a layer's own file system is used. Its size is the limit on what a task may write."""
    stats = os.statvfs(layer)
    free_block_fraction = stats.f_bfree / stats.f_blocks
    free_inode_fraction = stats.f_ffree / stats.f_files
    return min(free_block_fraction, free_inode_fraction) < 1 - LAYER_USED_MAX


def _has_many_leftovers(layer: Path) -> bool:
    """Return whether a layer on the host's file system has too many files or bytes.

    This call blocks while it counts.
    """
    file_count = size_bytes = 0
    # Walk by descriptor, because a process in the container may replace a directory with a symlink.
    for _, directories, names, directory_fd in os.fwalk(layer):
        file_count += len(directories) + len(names)
        for name in names:
            with suppress(FileNotFoundError):
                size_bytes += os.stat(name, dir_fd=directory_fd, follow_symlinks=False).st_blocks * 512
            if file_count > LEFTOVER_FILES_MAX or size_bytes > LEFTOVER_BYTES_MAX:
                return True
    return file_count > LEFTOVER_FILES_MAX
