"""Prepares a container's files before it starts: its images, its own layer, and what is mounted in it.

Owns the order in which these are made, and their removal. May not know processes, nor LXC's configuration (config.py).
All calls block; thread-safe.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

from node.base.host.cgroups import PIVOT, Cgroups
from node.base.host.mounts import new_volumes
from node.base.host.mounts.mount_points import make_file_points, make_mount_points, make_world_writable
from node.base.host.mounts.staged_mounts import StagedMounts
from node.containers.images.stack import merged
from node.containers.network import rates
from node.containers.network.interface import host_end
from node.containers.runtime import launcher
from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc import host_user, layer_usage, mounts, network
from node.containers.runtime.lxc.limits import group_limits
from node.containers.runtime.lxc.masked_paths import MaskedPaths
from node.containers.runtime.lxc.mounts import MountPlan
from node.containers.runtime.lxc.paths import OWN_GROUP, PROGRAM, LxcPaths
from node.containers.runtime.lxc.shared_files import SharedFiles, image_layers, root_options
from node.containers.runtime.lxc.supplementary_groups import before_command
from node.containers.runtime.spec import ContainerSpec, VolumeMount

PLANS_MAX = 64

FOR_ALL = ("/tmp", "/var/tmp")  # noqa: S108 (in the container)
"""Folders in which every user of a container may write."""


class Surroundings:
    """The files of all containers of one agent. `root`: its runtime's directory; `containers`: one directory each."""

    def __init__(self, root: Path, containers: Path, cgroups: Cgroups, shared: SharedFiles) -> None:
        self.images = image_layers(root)
        self._root_options = root_options(root)
        self.staging = StagedMounts(root / "staging")
        self._mounting = threading.Lock()
        self._masked = MaskedPaths()
        self._plans: dict[object, MountPlan] = {}
        """The plans for images that have all mount points, by what each plan depends on."""
        self._sized: dict[str, Path] = {}
        self._root = containers
        self._cgroups = cgroups
        self._shared = shared

    def make(self, spec: ContainerSpec, *, joins: bool) -> LxcPaths:
        """Make all files that are missing, and return their paths. The control groups must exist.

        Raises StartError, MountError, HostError, OSError.
        """
        known = self._plans.get(_alike(spec))
        lowers = self._lowers(spec, is_known=known is not None)
        places = self._host_folders(spec, self._places(spec, lowers, joins))
        plan = known or self._plan(spec, places)
        files, single = (*spec.host_files, *spec.files.configs), spec.files.volume_files
        shown = tuple((each.path, target) for each, target in zip(files, plan.files, strict=True))
        shown += tuple((self._volume(spec, each), to) for each, to in zip(single, plan.volume_files, strict=True))
        make_file_points(places.delta, lowers, shown, spec.user_base)
        if spec.session is not None or spec.script:
            host_user.write_job_files(places.delta, spec, self._shared.launcher)
        staged = sorted(self._stage(spec, lowers, plan, shown), key=lambda each: each[1].count("/"))
        places = replace(
            places, in_memory=plan.in_memory, mounts=(*places.mounts, *staged), files=shown[: len(spec.host_files)]
        )
        return replace(places, network_up=self._rate(spec))

    def _plan(self, spec: ContainerSpec, places: LxcPaths) -> MountPlan:
        """Return where its mounts go, having made what is missing there; an image is looked at once for all alike."""
        plan = mounts.plan(spec)
        make_mount_points(places.delta, places.lowers, plan.points, spec.user_base)
        if plan.tmp_in_root:
            make_world_writable(places.delta, places.lowers, mounts.TEMPORARY, spec.user_base)
        made = os.listdir(places.delta) != ["etc"] or any(point.startswith("/etc") for point in plan.points)
        if not made and spec.host_folders is None:
            if len(self._plans) >= PLANS_MAX:
                self._plans.clear()
            self._plans[_alike(spec)] = plan
        return plan

    def takes_little(self, spec: ContainerSpec) -> bool:
        """Whether one like it was made before, and there is nothing to make but a handful of small files."""
        plan = self._plans.get(_alike(spec))
        own = spec.files.root_bytes or spec.session is not None or spec.script
        return plan is not None and not (own or plan.staged or plan.over_image or plan.files or plan.volume_files)

    def started(self, name: str) -> None:
        """Release what was needed only to start the container."""
        self.staging.release(_host_tree(name))

    def clear(self, name: str) -> None:
        """Unmount everything of a container. Idempotent. The caller removes its directory."""
        self._sized.pop(name, None)
        self.staging.release(name)
        self.staging.release(_host_tree(name))

    def names(self) -> set[str]:
        return self.staging.names()

    def forget_image(self, rootfs: Path) -> None:
        """Release an image that is about to be removed, and that no container uses."""
        with self._mounting:
            self.images.release(rootfs)
            self._plans.clear()

    def clear_all(self) -> None:
        self.images.release_all()
        self.staging.release_all()

    def _rate(self, spec: ContainerSpec) -> Path | None:
        if spec.network is None or not spec.network.rate_in or spec.network.group:
            return None
        path = self._root / spec.name / "network_up"
        end = host_end(f"{self._cgroups.root}/{spec.name}")
        path.write_text(rates.script(shutil.which("tc") or "/usr/sbin/tc", end, spec.network.rate_in))
        path.chmod(0o700)
        return path

    def _delta(self, spec: ContainerSpec) -> Path:
        """Where it writes over its image: a folder, or one in a file system of the size asked for."""
        if not spec.files.root_bytes:
            return self._root.joinpath(spec.name, "fs", "delta")
        image = self._root / spec.name / "layer"
        layer = self.staging.scratch(spec.name, image, spec.files.root_bytes, (spec.user_base,) * 2) / "delta"
        self._sized[spec.name] = layer
        return layer

    def has_room(self, name: str) -> bool:
        """Whether another task may follow in the same container; checked before each one if there is a limit."""
        return name not in self._sized or not layer_usage.is_used_up(self._sized[name])

    def is_littered(self, name: str) -> bool:
        """Whether tasks have left too many files over the container's image on the host's disk. Blocks."""
        return name not in self._sized and layer_usage.is_littered(self._root / name / "fs" / "delta")

    def _host_folders(self, spec: ContainerSpec, places: LxcPaths) -> LxcPaths:
        """Make its layer, and ready what it has of this host's own files."""
        asked = spec.host_folders
        if spec.session is not None and not self._shared.sets_groups and not (asked is not None and asked.system):
            raise StartError(spec.name, "host users cannot run in an image on this node (install gcc or musl-tools)")
        network.write_etc(places.delta, spec, places.lowers)
        if asked is None:
            return places
        ids = spec.ids if asked.system else None
        tree = self.staging.host_files(_host_tree(spec.name), self._root.parent, asked.writable, ids)
        own: list[tuple[Path, str]] = []
        folders = asked.writable
        if asked.system:
            shutil.rmtree(places.delta / "etc")
            folders = host_user.make_frame(places.delta, spec.user_base)
            own = host_user.etc_mounts(self._root / spec.name / "etc", places.delta, spec)
        shown = [(tree / folder[1:], folder) for folder in folders]
        if spec.host_network:
            shown.append((self.staging.read_only(_host_tree(spec.name), Path("/sys")), "/sys"))
        if asked.agent:
            shown.append((Path(asked.agent), launcher.AGENT_FOLDER))
        targets = [target for _, target in shown]
        make_mount_points(places.delta, places.lowers, targets, spec.user_base)
        return replace(places, host_folders=tuple(shown), mounts=tuple(own))

    def _stage(
        self, spec: ContainerSpec, lowers: tuple[Path, ...], plan: MountPlan, shown: Sequence[tuple[Path, str]]
    ) -> Iterator[tuple[Path, str]]:
        """Yield directories made ready on the host, each with where it goes; `shown`: files, and where they will go."""
        asked, base, name, stage = spec.files, spec.user_base, spec.name, self.staging

        def make_file_points_in(place: Path, target: str) -> None:
            inside = [(path, to.removeprefix(target)) for path, to in shown if to.startswith(f"{target}/")]
            make_file_points(place, (), inside, base)

        for target, size_bytes in plan.over_image:
            place = stage.memory(name, size_bytes, merged(lowers, target), base, plan.within(target))
            if target in plan.roots_alone:
                place.chmod(0o755)
            make_file_points_in(place, target)
            yield place, target
        targets = iter(plan.staged)
        for each in asked.volume_folders:
            target = next(targets)
            self._begin_volume(spec, each, target)
            place = self._volume(spec, each)
            points = dict.fromkeys(plan.within(target), True)
            points |= {to.removeprefix(target): path.is_dir() for path, to in shown if to.startswith(f"{target}/")}
            new_volumes.make_points(each.root, each.owner, each.folder, points)
            yield place, target
        if asked.scratch is not None:
            image, target = self._root / name / "scratch", next(targets)
            place = stage.scratch(name, image, asked.scratch.size_bytes, spec.command_host_ids)
            if target in FOR_ALL:
                place.chmod(0o1777)
            make_mount_points(place, (), plan.within(target), base)
            make_file_points_in(place, target)
            yield place, target
        if asked.secrets is not None:
            yield stage.read_only(name, asked.secrets), next(targets)
        if asked.configs:
            folder = stage.read_only(name, asked.configs[0].path.parent)
            places = plan.files[len(spec.host_files) :]
            yield from ((folder / each.path.name, place) for each, place in zip(asked.configs, places, strict=True))
        yield from shown[len(plan.files) :]

    def _volume(self, spec: ContainerSpec, volume: VolumeMount) -> Path:
        where = (spec.name, volume.root, volume.owner, volume.folder, volume.writable, spec.ids)
        if volume.is_file:
            return self.staging.volume_file(*where)
        return self.staging.volume(*where, spec.command_ids if spec.session is not None else (0, 0))

    def _begin_volume(self, spec: ContainerSpec, volume: VolumeMount, target: str) -> None:
        if not new_volumes.is_missing(volume.root, volume.owner, volume.folder):
            return
        images = (spec.rootfs, *spec.bases) if spec.rootfs is not None else ()
        with self._mounting:
            new_volumes.begin(volume.root, volume.owner, volume.folder, merged(images, target), spec.command_ids)

    def _lowers(self, spec: ContainerSpec, *, is_known: bool) -> tuple[Path, ...]:
        if spec.host_folders is not None and spec.host_folders.system:
            return (self._shared.empty,)
        if spec.rootfs is None:
            raise StartError(spec.name, "no image was specified")
        return tuple(self._lower(spec, root, is_known) for root in (spec.rootfs, *spec.bases))

    def _lower(self, spec: ContainerSpec, root: Path, is_known: bool) -> Path:
        """`is_known`: it is there, and need not wait for others that are being made."""
        if not root.is_dir():
            raise StartError(spec.name, f"image directory {root} does not exist")
        if not spec.user_base:
            return root
        with nullcontext() if is_known else self._mounting:
            return self.images.ensure(root, spec.user_base)

    def _places(self, spec: ContainerSpec, lowers: tuple[Path, ...], joins: bool) -> LxcPaths:
        shared = self._shared
        masked_files, masked_folders = self._masked.files_and_folders(spec.privileges.masked_paths)
        return LxcPaths(
            masked_files=masked_files,
            masked_folders=masked_folders,
            lowers=lowers,
            delta=self._delta(spec),
            overlay_options=self._root_options if spec.user_base else "",
            ready=self._root.joinpath(spec.name, "ready"),
            devices=self._root.joinpath(spec.name, "devices"),
            seccomp=shared.filter_for(spec),
            joins=joins,
            own_limits=() if joins else tuple(self._cgroups.own(spec.name, group_limits(spec))),
            group_points=shared.group_points,
            program=shared.launcher if before_command(spec) or spec.argv[0] == PROGRAM else None,
            own_groups=tuple(self._cgroups.seen_inside(spec.name, OWN_GROUP, unified=spec.systemd)),
            cgroup=f"{self._cgroups.root}/{spec.name}",
            cgroup_pivot=f"{self._cgroups.root}/{PIVOT}",
        )


def _alike(spec: ContainerSpec) -> object:
    """All that the plan of a container's mounts follows from, but for one with files of the host, which has its own."""
    image = (spec.rootfs, spec.bases, spec.user_base)
    asked = (spec.files, spec.host_files, spec.tmpfs_bytes, spec.memory_bytes, spec.workdir, spec.systemd)
    kind = (spec.session is None, spec.script == "", spec.reuse == "")
    return None if spec.host_folders is not None else (*image, *asked, *kind)


def _host_tree(container: str) -> str:
    """Return the name of a mount that is needed only at the start."""
    return f"{container}.host"
