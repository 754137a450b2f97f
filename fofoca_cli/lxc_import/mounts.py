"""Translate the mount entries of an LXC configuration.

A container can run on any node, so it cannot mount this host's directories. Their files are copied into volumes.
"""

import os
import re
from collections.abc import Collection, Iterable
from pathlib import Path, PurePosixPath

from fofoca_cli.lxc_import.values import Unsupported, format_bytes, parse_bytes
from node.host.mounts.mount_calls import mount_types
from scheduler.model.errors import InvalidSpec
from scheduler.model.formatting import abbreviate_list
from scheduler.model.spec import files
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Files, Tmpfs, Volume

PROVIDED = {"proc": "/proc", "sysfs": "/sys", "devpts": "/dev/pts", "mqueue": "/dev/mqueue", "devtmpfs": "/dev"}
SHARED_MEMORY = "/dev/shm"  # noqa: S108
HOST_SYSTEM = re.compile(r"/((usr/)?(s?bin|lib|lib32|lib64)|usr|etc|var)?|/(dev|proc|sys|run|(usr/)?lib/modules)(/.*)?")
"""The directories that belong to the host's kernel or operating system, and hold no data of a container."""
TMPFS_BYTES = 1 << 30
"""The size of a tmpfs without one. Its files count towards the container's memory limit in any case."""
COMMON_OPTIONS = r"|defaults|rw|exec|async|relatime|nosuid|nodev|optional|create=dir|r?private"
"""The options that every mount has, or that only control how LXC creates it."""
APPLIED_OPTIONS = {
    "bind": r"r?bind|ro",
    "tmpfs": r"size=.*|mode=0?1777|[ug]id=0",
    "proc": r"noexec",
    "sysfs": r"noexec|ro",
    "mqueue": r"noexec",
    "devpts": r"noexec|newinstance|gid=5|mode=0?620|ptmxmode=0?666",
}


def _unapplied(options: Iterable[str], kind: str) -> str:
    """Return a remark about the options that a mount of this type does not get, or ""."""
    applied = f"{COMMON_OPTIONS}|{APPLIED_OPTIONS.get(kind, '')}"
    others = [option for option in options if not re.fullmatch(applied, option)]
    return f"Not applied: the options {', '.join(others)}" if others else ""


def _sentences(*remarks: str) -> str:
    return ". ".join(filter(None, remarks))


class Mounts:
    """The mounts of the container `name`. `typed_targets` are those of the command line, which take precedence."""

    def __init__(self, name: str, typed_targets: Collection[str] = ()) -> None:
        self._name = name
        self._typed_targets = typed_targets
        self._files = Files()
        self.sources: dict[str, Path] = {}
        """The directory to copy into each volume."""

    @property
    def targets(self) -> dict[str, str]:
        """The path of each volume in the container."""
        return {mount.folder: mount.target for mount in reversed(self._files.volumes)}

    def options(self) -> dict[str, object]:
        """Return the mounts as a user would type them, by parameter name."""
        mounts = self._files
        return {
            "volume": [
                f"{mount.name}/{mount.folder}:{mount.target}{':ro' * mount.read_only}" for mount in mounts.volumes
            ],
            "tmpfs": [f"{mount.target}:{format_bytes(mount.size_bytes)}" for mount in mounts.tmpfs],
            "shm_size": format_bytes(mounts.shm_bytes) if mounts.shm_bytes else None,
        }

    def add(self, entry: str, roots: Collection[str]) -> str:
        """Add a line in the format of fstab, and return a remark or "". Raises Unsupported.

        An absolute target starts with one of `roots`, the host paths of the root file system.
        """
        words = [word.replace("\\040", " ") for word in entry.split()]
        if len(words) < 3:
            raise Unsupported("the form is SOURCE TARGET TYPE OPTIONS")
        source, host_target, kind = words[:3]
        options = words[3].split(",") if words[3:] else []
        target = _container_path(host_target, roots)
        if target in self._typed_targets:
            return ""
        if PROVIDED.get(kind) == target:
            return _unapplied(options, kind)
        if "bind" in options or "rbind" in options:
            return self.add_directory(Path(source), target, options)
        if kind != "tmpfs":
            raise Unsupported(f"a container cannot mount the type {kind}. Add --volume NAME:{target}")
        sizes = [parse_bytes(option.removeprefix("size=")) for option in options if option.startswith("size=")]
        size_bytes = sizes[-1] if sizes else None
        if target == SHARED_MEMORY:
            hidden = self._accept(target, shm_bytes=size_bytes)
        else:
            hidden = self._accept(target, tmpfs=(Tmpfs(target=target, size_bytes=size_bytes or TMPFS_BYTES),))
        return _sentences(hidden, _unapplied(options, kind))

    def add_directory(self, source: Path, target: str, options: Collection[str], *, is_stored: bool = False) -> str:
        """Add a copy of a directory, like `add`. `is_stored` means that it is the mount point of a Proxmox volume."""
        if target in self._typed_targets:
            return ""
        # A symlink in the container's files must not select one of the host's directories.
        has_volume = is_stored and source.resolve() == source and source.is_dir()
        if is_stored and not (has_volume and (source.is_mount() or any(source.iterdir()))):
            raise Unsupported(f"its files are not at {source}. Run `pct mount`, or add --volume NAME:{target}")
        if HOST_SYSTEM.fullmatch(os.path.realpath(source)):
            raise Unsupported("a container cannot mount a node's devices or system directories")
        if os.path.isfile(source):
            raise Unsupported(f"it is a single file. Add --config {target}=@{source}")
        if not source.is_absolute() or not os.path.isdir(source):
            raise Unsupported(f"this host has no directory {source}. Add --volume NAME:{target}")
        name = self._volume_name(source, target)
        volume = Volume(name=PERSONAL_VOLUMES_ROOT, folder=name, target=target, read_only="ro" in options)
        hidden = self._accept(target, volumes=(volume,))
        self.sources[name] = source
        return _sentences(
            f"The container gets a copy in the volume {name}. To share a volume instead, add --volume NAME:{target}",
            hidden,
            *self._copy_differences(name, is_recursive="rbind" in options),
            _unapplied(options, "bind"),
        )

    def _volume_name(self, source: Path, target: str) -> str:
        """Return the volume that already has this source, so that both targets show the same files, or a new name."""
        visible = {mount.folder for mount in self._files.volumes if not Path(mount.target).is_relative_to(target)}
        for name, other in self.sources.items():
            if name in visible and other.samefile(source):
                return name
        slug = re.sub(r"[^a-z0-9]+", "-", target.lower()).strip("-")
        name = f"{self._name}_{slug}"
        while name in visible:
            name += f"-{len(visible)}"
        return name

    def _copy_differences(self, name: str, *, is_recursive: bool) -> Iterable[str]:
        source = self.sources[name].resolve()
        submounts = [point for point in mount_types() if point.startswith(f"{source}/")]
        if submounts and not is_recursive:
            yield f"The copy includes the mounts at {abbreviate_list(submounts, 3)}, which a plain bind omits"
        for other, path in self.sources.items():
            if source in path.resolve().parents or path.resolve() in source.parents:
                yield f"The copy is independent of the volume {other}, although their sources overlap"

    def _accept(
        self, target: str, volumes: tuple[Volume, ...] = (), tmpfs: tuple[Tmpfs, ...] = (), shm_bytes: int | None = None
    ) -> str:
        """Add a mount, drop the earlier ones that it hides, and return a remark about them or "".

        Raises Unsupported if a job could not have the resulting mounts.
        """
        earlier = self._files
        targets = [mount.target for mount in earlier.volumes] + [mount.target for mount in earlier.tmpfs]
        hidden = [path for path in targets if Path(path).is_relative_to(target)]
        mounts = Files(
            volumes=(*(mount for mount in earlier.volumes if mount.target not in hidden), *volumes),
            tmpfs=(*(mount for mount in earlier.tmpfs if mount.target not in hidden), *tmpfs),
            shm_bytes=shm_bytes or earlier.shm_bytes,
        )
        try:
            files.check(mounts)
        except InvalidSpec as error:
            raise Unsupported(f"the mount is not valid. {error.expected}") from None
        self._files = mounts
        self.sources = {name: path for name, path in self.sources.items() if name in self.targets}
        return f"It hides the earlier mount at {', '.join(hidden)}, which is not imported" if hidden else ""


def _container_path(target: str, roots: Collection[str]) -> str:
    path = PurePosixPath(os.path.normpath(target))
    if not path.is_absolute():
        return os.path.normpath(f"/{path}")
    for root in roots:
        if path.is_relative_to(root):
            return os.path.normpath(f"/{path.relative_to(root)}")
    if "rootfs" in path.parts:
        return "/" + "/".join(path.parts[path.parts.index("rootfs") + 1 :])
    raise Unsupported("its target is outside the root file system, so LXC ignores it too")
