"""The volumes, seccomp filters, capabilities and SELinux context that this node's operator allows for containers.

This module translates a job's requests into runtime settings, and generates the labels that advertise them to other
nodes. A request that is not allowed is rejected. This is rare, because placement takes the labels into account.
"""

import os
import stat
from collections.abc import Iterator, Mapping
from itertools import chain
from pathlib import Path

import msgspec

from node.base import logs
from node.base.errors import DiskFull, InvalidConfig, NodeError
from node.config.sections import FilesSection as FilesSettings
from node.config.sections import SecuritySection as SecuritySettings
from node.containers.runtime.spec import Feature, FileMounts, Privileges, VolumeMount
from node.host.mounts.idmap import MountError, idmap_error
from node.host.mounts.staged_mounts import scratch_unavailable_reason
from node.host.mounts.volumes import SHARED_HOMES, VolumeRoot, read_roots
from scheduler.model.formatting import format_size
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, ROOT_MOUNT, ROOT_TARGET, UNAVAILABLE_LABEL
from scheduler.model.spec.security import CAPABILITIES_DEFAULT, capabilities
from scheduler.model.spec.transfers import TRANSFERS
from scheduler.model.task import Allocation
from scheduler.placement.requirements import PROCESSES

PROFILE_BYTES_MAX = 256 << 10
SELINUX = Path("/sys/fs/selinux/enforce")
APPARMOR = Path("/sys/kernel/security/apparmor/profiles")
_NO_DEVICES: Mapping[str, int] = {}

log = logs.get("allowances")


class NotAllowed(NodeError):
    """A job requests something that the operator does not allow on this node."""


class Allowances(msgspec.Struct, frozen=True):
    """The operator's allowances, which are constant while the agent runs."""

    volumes: Mapping[str, VolumeRoot] = msgspec.field(default_factory=dict)
    seccomp: Mapping[str, Path] = msgspec.field(default_factory=dict)
    capabilities: frozenset[str] = CAPABILITIES_DEFAULT
    selinux_context: str | None = None
    selinux_host_accounts: bool = True
    root_bytes: int = 0
    """The default size limit for a container's root file system."""
    disk: Path = Path("/")
    """A directory on the disk that containers write to."""
    own_by_settings: bool = False
    """Whether user volumes are offered only if the cluster's settings give them a quota."""
    configured_volumes: tuple[str, ...] = ()
    """The names in `files.volumes`. `HostVolumes` checks which of them are available."""

    def files(
        self, allocation: Allocation, secrets: Path | None, devices: Mapping[str, int] = _NO_DEVICES
    ) -> FileMounts:
        """Return a container's mounts other than its root file system. Raises NotAllowed for a forbidden volume."""
        requested = allocation.spec.files
        owner = allocation.owner
        writes_to_node = not requested.root_volume or requested.has_work_directory  # a volume has its own quota
        volumes = []
        for volume in requested.volumes:
            writable = not volume.read_only
            target = ROOT_MOUNT if volume.target == ROOT_TARGET else volume.target
            mount = VolumeMount(
                root=msgspec.structs.replace(self._root(volume.name, owner, writable), device=devices.get(volume.name)),
                owner=owner,
                folder=volume.folder,
                target=target,
                writable=writable,
                is_file=volume.target in requested.volume_files,
            )
            volumes.append(mount)
        root_bytes = requested.root_bytes or self.root_bytes
        return FileMounts(
            volumes=tuple(volumes),
            tmpfs=requested.tmpfs,
            scratch=requested.scratch,
            secrets=secrets,
            read_only_root=requested.read_only_root,
            root_bytes=root_bytes if writes_to_node else 0,
            shm_bytes=requested.shm_bytes,
        )

    def check_free(self, requested_bytes: int) -> None:
        """Raise DiskFull unless the containers' disk currently has this many bytes free."""
        disk = os.statvfs(self.disk)
        free = disk.f_bavail * disk.f_frsize
        if free < requested_bytes:
            raise DiskFull(
                f"the node's disk has {format_size(free)} free, but the job requests {format_size(requested_bytes)}"
            )

    def privileges(self, allocation: Allocation) -> Privileges:
        """Return the maximum privileges of a container's processes. Raises NotAllowed for a forbidden request."""
        requested = allocation.spec.security
        if requested.seccomp and requested.seccomp not in self.seccomp:
            raise NotAllowed(f"this node has no seccomp filter named {requested.seccomp} (security.seccomp_directory)")
        requested_capabilities = capabilities(requested)
        if forbidden := sorted(set(requested_capabilities) - self.capabilities):
            raise NotAllowed(
                f"this node does not allow these capabilities: {', '.join(forbidden)} (security.capabilities)"
            )
        return Privileges(
            requested_capabilities,
            self.seccomp.get(requested.seccomp),
            requested.masked_paths,
            self._selinux_context(allocation),
            nesting=requested.nesting and allocation.spec.user is None,
            set_user_id=bool(allocation.spec.files.root_volume) and allocation.spec.user is None,
        )

    def _selinux_context(self, allocation: Allocation) -> str | None:
        """Return a task's context, or None if it keeps the agent's.

        The job of a host account works in home directories. The distribution's container domains cannot access them,
        and relabelling them would break logins.
        """
        if allocation.spec.user is not None and not self.selinux_host_accounts:
            return None
        return self.selinux_context

    def labels(
        self,
        features: frozenset[Feature],
        *,
        has_user_volume_quota: bool = False,
        unavailable: frozenset[str] = frozenset(),
    ) -> dict[str, str]:
        """Return the labels to advertise, each a comma-separated list. Empty labels are omitted."""
        hidden = set(unavailable)
        if self.own_by_settings and not has_user_volume_quota:
            hidden.add(PERSONAL_VOLUMES_ROOT)
        roots = {name: root for name, root in self.volumes.items() if name not in hidden and "volumes" in features}
        supported: dict[str, Iterator[str]] = {
            "volumes": chain(roots, (SHARED_HOMES for root in roots.values() if root.shares_homes)),
            "volumes-writable": (name for name, root in roots.items() if root.writable),
            UNAVAILABLE_LABEL: (name for name in self.configured_volumes if name not in roots),
            "files": _file_abilities(features),
            "seccomp": (name for name in self.seccomp if "seccomp" in features),
            "capabilities": (name for name in self.capabilities - CAPABILITIES_DEFAULT if "capabilities" in features),
            "security": _security_abilities(features),
            PROCESSES: iter(("stdin", "terminal", *features & {"groups", "sysctls", "systemd"})),
        }
        labels = {label: ",".join(sorted(names)) for label, names in supported.items()}
        return {label: text for label, text in labels.items() if text}

    def with_host_volumes(self, roots: Mapping[str, VolumeRoot]) -> Allowances:
        """Add the current host volumes, which include those of the host's file."""
        configured = tuple({*self.configured_volumes, *roots})
        return msgspec.structs.replace(self, volumes={**self.volumes, **roots}, configured_volumes=configured)

    def without_unmappable_user_volumes(self) -> Allowances:
        """Omit the user volumes if they cannot be idmapped, so that their jobs go to other nodes."""
        root = self.volumes.get(PERSONAL_VOLUMES_ROOT)
        if root is None or root.name in self.configured_volumes:
            return self
        try:
            reason = idmap_error(root.path)
        except (OSError, MountError) as error:
            reason = str(error)
        if reason is None:
            return self
        log.warning("this node does not offer user volumes; run `fofoca node check`", why=reason)
        others = {name: other for name, other in self.volumes.items() if other is not root}
        return msgspec.structs.replace(self, volumes=others)

    def _root(self, name: str, owner: str, writable: bool) -> VolumeRoot:
        root = self.volumes.get(name)
        if root is None or (root.owners is not None and owner not in root.owners):
            raise NotAllowed(f"this node has no volume {name} that {owner} can use")
        if writable and not root.writable:
            raise NotAllowed(f"volume {name} is read-only on this node, so it must be mounted read-only")
        return root


def read_allowances(
    files: FilesSettings, security: SecuritySettings, disk: Path = Path("/"), user_volumes: Path | None = None
) -> Allowances:
    """Return the allowances that are configured on this host.

    `user_volumes` is the directory for user volumes. Raises InvalidConfig for invalid settings.
    """
    roots = read_roots(files.volumes)
    if conflict := files.name_conflict():
        log.warning("a volume root needs another name", why=conflict)
    # `fofoca settings` can add a quota at any time.
    unconfigured = PERSONAL_VOLUMES_ROOT not in roots and not files.own_volumes_bytes
    if user_volumes is not None:
        user_volumes.mkdir(mode=0o700, exist_ok=True)
        own = VolumeRoot(PERSONAL_VOLUMES_ROOT, user_volumes, writable=True, create=True, by_owner=True)
        reason = own.unavailable_reason()
        if reason is None:
            roots = {own.name: own, **roots}
        elif not unconfigured:
            log.warning("this node does not offer user volumes", why=reason)
    if security.selinux_context is not None and not SELINUX.exists():
        raise InvalidConfig(
            "security.selinux_context",
            security.selinux_context,
            "SELinux is not active on this host. Remove the setting.",
        )
    return Allowances(
        volumes=roots,
        configured_volumes=tuple(files.volumes),
        seccomp=_profiles(security.seccomp_directory),
        capabilities=CAPABILITIES_DEFAULT | frozenset(security.capabilities),
        selinux_context=security.selinux_context,
        selinux_host_accounts=security.selinux_host_accounts,
        root_bytes=files.root_bytes,
        disk=disk,
        own_by_settings=unconfigured,
    )


def _profiles(directory: str | None) -> dict[str, Path]:
    """Return a directory's NAME.seccomp files by name.

    Raises InvalidConfig if one is group- or world-writable or too large.
    """
    if directory is None:
        return {}
    profiles = {}
    try:
        for path in sorted(Path(directory).glob("*.seccomp")):
            status = path.stat()
            if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) or status.st_size > PROFILE_BYTES_MAX:
                raise InvalidConfig(
                    "security.seccomp_directory",
                    str(path),
                    f"The file must not be writable by group or others, and must be at most {PROFILE_BYTES_MAX >> 10} "
                    "KiB.",
                )
            profiles[path.name.removesuffix(".seccomp")] = path
        if not Path(directory).is_dir():
            raise InvalidConfig("security.seccomp_directory", directory, "The path must be a directory.")
    except OSError as error:
        raise InvalidConfig(
            "security.seccomp_directory", directory, f"The directory cannot be read: {error.strerror}."
        ) from None
    return profiles


def _file_abilities(features: frozenset[Feature]) -> Iterator[str]:
    yield "free-space"
    if "volumes" in features or "rootfs" not in features:  # a container's work directory is mounted like a volume
        yield TRANSFERS
    if "tmpfs" in features:
        yield "tmpfs"
    if "volumes" in features:
        yield "nested"
        yield "volume-files"
    if "root_volume" in features:
        yield "root-volume"
    if "secrets" in features:
        yield "secrets"
        yield "configs"
    if "read_only_root" in features:
        yield "read-only-root"
    if "shm" in features:
        yield "shm-size"
    if "scratch" in features and scratch_unavailable_reason() is None:
        yield "scratch"
    if "root_bytes" in features and scratch_unavailable_reason() is None:
        yield "root-size"


def _security_abilities(features: frozenset[Feature]) -> Iterator[str]:
    if "capabilities" in features:
        yield "capabilities"
    if "masked_paths" in features:
        yield "masks"
    if "user" in features:
        yield "user"
    if "selinux" in features and SELINUX.exists():
        yield "selinux"
    if "selinux" in features and APPARMOR.exists():
        yield "apparmor"
