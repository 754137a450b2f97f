"""The specification of a container, which holds everything that a runtime needs to run it.

A node resolves these values from the job's request and the operator's configuration.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from node.base.plain_text import is_text
from node.containers.runtime.errors import SpecError
from node.containers.runtime.limits import AdditionalLimits
from node.host.cgroups import ExtraLimits
from node.host.devices.cdi import HostFile
from node.host.mounts.idmap import IdMapping, range_mapping
from node.host.mounts.volumes import VolumeRoot
from node.network.interface import NetworkSpec
from scheduler.model.spec.files import ROOT_MOUNT, Scratch, Tmpfs
from scheduler.model.spec.networking import HOSTNAME_PATTERN, SYSCTL
from scheduler.model.spec.part import VARIABLE, VARIABLE_EXPECTED
from scheduler.model.spec.security import CAPABILITIES_DEFAULT

CAPABILITIES = tuple(sorted(CAPABILITIES_DEFAULT))
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True, slots=True)
class VolumeMount:
    """A directory to mount from a volume root.

    If the root is per-owner, the path is relative to the owner's directory.
    """

    root: VolumeRoot
    owner: str
    folder: str
    target: str
    writable: bool
    is_file: bool = False
    """Whether the last component of `folder` names a file."""
    layers: tuple[Path, ...] = ()
    """The read-only layers below the directory, if it is a layered directory. Their files have host ids."""


@dataclass(frozen=True, slots=True)
class FileMounts:
    """A container's mounts in addition to its root file system. Targets can be inside user volumes and tmpfs mounts."""

    volumes: tuple[VolumeMount, ...] = ()
    tmpfs: tuple[Tmpfs, ...] = ()
    scratch: Scratch | None = None
    secrets: Path | None = None
    """An in-memory directory that the caller created. It is mounted read-only at /run/secrets."""
    read_only_root: bool = False
    root_bytes: int = 0
    """The limit on data written on top of the image. 0 means that only the host's disk limits it."""
    shm_bytes: int = 0
    """The size of /dev/shm, which is charged to the container. 0 means half of its memory."""
    configs: tuple[HostFile, ...] = ()
    """Files in one directory that the caller created. Each is mounted read-only at its target."""

    @property
    def volume_directories(self) -> list[VolumeMount]:
        return [volume for volume in self.volumes if not volume.is_file and volume.target != ROOT_MOUNT]

    @property
    def root_volume(self) -> VolumeMount | None:
        """The volume that holds the writable layer of the root file system."""
        return next((volume for volume in self.volumes if volume.target == ROOT_MOUNT), None)

    @property
    def volume_files(self) -> list[VolumeMount]:
        return [volume for volume in self.volumes if volume.is_file]


@dataclass(frozen=True, slots=True)
class Privileges:
    """The maximum privileges of a container's processes."""

    capabilities: tuple[str, ...] = CAPABILITIES
    seccomp: Path | None = None
    """A seccomp filter in LXC's format, or None for the runtime's default."""
    masked_paths: tuple[str, ...] = ()
    """Additional paths below /proc and /sys to mask."""
    selinux_context: str | None = None
    nesting: bool = False
    """Whether the container may create user and mount namespaces, and mount file systems in them."""
    set_user_id: bool = False
    """Whether set-user-ID programs gain privileges, which apply only inside the user namespace."""


@dataclass(frozen=True, slots=True)
class HostFolders:
    """The host directories that are mounted in a container."""

    system: bool = False
    """Whether the host's whole file system is mounted read-only instead of an image."""
    writable: tuple[str, ...] = ()
    """The directories that the user can write to, as on the host."""
    agent: str = ""
    """The directory with the agent's socket for host users, or "" if there is none."""
    remote_writable: bool = False
    """Whether network and automounted file systems are writable too."""
    shared: tuple[str, ...] = ()
    """In a lab that shares files, the directory of its owner's job or "", followed by the active environments."""


@dataclass(frozen=True, slots=True)
class Session:
    """The identity and standard streams of a command that runs as a host user.

    The user has the same ids inside and outside the container. Paths are container paths.
    """

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    umask: int = 0o022
    stdin: str = ""
    stdout: str = ""
    """A user file that receives a copy of the output, or "" for none."""
    stderr: str = ""
    """A file that receives a copy of stderr. If it is "" or equal to `stdout`, that file receives both streams."""
    append: bool = False
    label: str = ""
    """The job's label for the final output line when it is stopped, such as `JOB 1001 ON n1`. "" omits the line."""
    writes_directly: bool = False
    """Whether the command writes to regular output files itself, even without the login profile."""
    may_omit_output: bool = False
    """Whether the command also starts if an output file outside its work directory cannot be opened."""

    @property
    def has_separate_stderr(self) -> bool:
        return self.stderr not in ("", self.stdout)


@dataclass(frozen=True, slots=True)
class Login:
    """The login profile, in which a host user's command has the access of a login session (see login_profile.py)."""

    device_rules: tuple[str, ...] = ()
    """The cgroup rules for the host's devices that all such containers share."""


NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9.-]{0,62}")

SYSTEMD_HALT = "RTMIN+3"
"""The signal that makes systemd stop its units and exit. SIGTERM would make it re-execute itself."""
SYSTEMD_REBOOT = "RTMIN+5"
"""The signal for `reboot`. In a container, systemd also stops its units and exits."""
OWN_ADDRESS = "self"
DEFAULT_UMASK = 0o022
"""The umask of commands in containers, regardless of the agent's umask."""
USER_RANGE = 65536
"""The number of ids in a container's user namespace, which maps to host ids from `user_base` on."""
ARGV_BYTES_MAX = 2 << 20
"""Linux's usual limit on argv and env together."""
STACK_MAX = 8
"""The maximum number of images in one root file system. The mount options must fit in a page."""
LOG_BYTES_MIN = 16 * 1024
Feature = Literal[
    "rootfs", "user_base", "user", "groups", "hostname", "memory", "cpu", "pids", "tmpfs", "network",
    "volumes", "scratch", "secrets", "read_only_root", "root_bytes", "shm", "capabilities", "seccomp", "masked_paths",
    "selinux", "limits", "devices", "rlimits", "freeze", "enter", "session", "host_folders", "script",
    "reuse", "sysctls", "systemd", "root_volume", "result_file",
]  # fmt: skip
"""An optional capability of a runtime. `missing_features` lists those that a spec needs and a runtime lacks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerSpec:
    """The fully resolved description of one container. It leaves no decisions to the runtime."""

    name: str
    """A name that is unique on the node and never reused, such as "12001.3.1". It has at most 63 characters from
    [a-z0-9.-].
    """
    argv: tuple[str, ...]
    env: tuple[tuple[str, str], ...] = ()
    rootfs: Path | None = None
    """The directory of the shared read-only image, or None for the host's file system."""
    bases: tuple[Path, ...] = ()
    """Images below `rootfs`, topmost first."""
    hostname: str | None = None
    hosts: tuple[tuple[str, str], ...] = ()
    """Additional (name, address) entries for /etc/hosts. An empty address means the network's default gateway.

    OWN_ADDRESS means the container's own address.
    """
    user_base: int = 0
    """The first of the 65536 host ids of the user namespace. 0 means no user namespace."""
    volume_owner: tuple[int, int] | None = None
    """The host uid and gid of `volume_user`, if a volume that cannot be idmapped needs ids outside that range."""
    volume_user: tuple[int, int] = (0, 0)
    """The command's ids. Unlike `user`, they stay the same for the launcher and for other users who enter."""
    memory_bytes: int = 0
    """The hard memory limit, excluding swap. 0 means unlimited."""
    cpu_milli: int = 0
    """The CPU request, which sets the weight relative to other containers. 0 means the kernel's default weight."""
    cpu_limit_milli: int | None = None
    """The CPU cap, enforced as a quota over 100 ms periods."""
    pids_max: int = 0
    """The maximum number of processes and threads. 0 means unlimited."""
    oom_score: int = 300
    """The oom_score_adj of the processes, from 0 to 1000. The kernel kills higher scores first when memory runs out."""
    time_limit_s: float | None = None
    stop_grace_s: float = 10.0
    """The time between the stop signal and SIGKILL when the time limit or the lease expires."""
    write_lease: str = ""
    """The file of a write lease (see write_leases.py), or "". The container is frozen while that lease is expired."""
    stop_signal: str = "TERM"
    """The signal's name without the SIG prefix."""
    warn_signal: str = ""
    """The signal to send `warn_s` seconds before the time limit, or "". A frozen container receives it when it is
    thawed.
    """
    warn_s: float = 0.0
    warn_alone: bool = False
    """Whether the warning signal goes only to the command, and not to its descendants."""
    warn_steps: bool = False
    """Whether the warning signal goes only to the command's descendants, because it would kill a script's shell."""
    log_bytes_max: int = 16 * 1024 * 1024
    """The disk limit per stream. Of a longer stream, the head and the tail are kept."""
    output_quota_bytes: int = 0
    """The bytes by which the heads of all running containers with the same `output_lock` can grow together."""
    output_lock: str = ""
    """The file in which supervisors reserve parts of `output_quota_bytes` (see supervise_output.c)."""
    tmpfs_bytes: int = 0
    """The size of a tmpfs at /tmp, charged to the container. With 0, /tmp is part of the root file system, unless the
    container needs a tmpfs there (see lxc/mounts.py)."""
    network: NetworkSpec | None = None
    """The container's network. None means only loopback, in runtimes that have the "network" feature."""
    workdir: str = "/"
    umask: int = DEFAULT_UMASK
    """The umask of a plain process. A host user's is in `session`."""
    user: tuple[int, int] = (0, 0)
    """The command's uid and gid inside the container."""
    groups: tuple[int, ...] = ()
    """Supplementary groups of that user."""
    added_groups: tuple[int, ...] = ()
    """Additional groups that the job requested. The container does not start without them."""
    sysctls: tuple[str, ...] = ()
    """NAME=VALUE settings for the container's network namespace."""
    terminal: bool = False
    """Whether the command's stdin, stdout and stderr are a terminal."""
    stdin_open: bool = False
    """Whether the command's stdin is a pipe that stays open until a session has sent its input."""
    files: FileMounts = field(default_factory=FileMounts)
    privileges: Privileges = field(default_factory=Privileges)
    limits: AdditionalLimits = field(default_factory=AdditionalLimits)
    host_folders: HostFolders | None = None
    host_files: tuple[HostFile, ...] = ()
    session: Session | None = None
    """The host user to run as. If it is None, the command runs as `user` in the container's id range."""
    login: Login | None = None
    """The settings of the login profile, or None for the sandbox."""
    host_network: bool = False
    """Whether the container uses the host's network. `network` is None in that case."""
    script: str = ""
    """The text of a script, which is written to `launcher.SCRIPT`."""
    reuse: str = ""
    """The reuse key. Tasks with the same key can run one after another in a warm container. "" disables reuse."""
    reuse_owner: str = ""
    """The owner whose other jobs may use the same warm container, if the runtime chooses one. "" prevents that."""
    first: bool = False
    """Whether the command runs as PID 1, as images expect, if the runtime supports it.

    Otherwise it runs below an init.
    """
    systemd: bool = False
    """Whether PID 1 is or becomes systemd, which gets a delegated cgroup."""
    within: str = ""
    """The warm container that the runtime chose for this task, or "" if the task has its own container."""
    labels: tuple[tuple[str, str], ...] = ()
    """Opaque values that are stored with the container and returned by `recover`."""

    def __post_init__(self) -> None:
        check(self)

    @property
    def ids(self) -> IdMapping:
        """The container's id mapping.

        A host user's ids map to themselves, so that the user owns the files that the job writes.
        """
        session = self.session
        users, groups = ((session.uid,), (session.gid, *session.groups)) if session is not None else ((), ())
        mapping = range_mapping(self.user_base, USER_RANGE, users, groups)
        return mapping if self.volume_owner is None else mapping.with_host_ids(self.volume_user, self.volume_owner)

    @property
    def root_host_ids(self) -> tuple[int, int]:
        """The host uid and gid of the container's root, which owns the files that the node creates for it."""
        if self.volume_owner is None:
            return self.user_base, self.user_base
        return self.ids.host_user(0), self.ids.host_group(0)

    @property
    def command_ids(self) -> tuple[int, int]:
        if self.session is None:
            return self.user
        return (self.session.uid, self.session.gid)

    @property
    def command_host_ids(self) -> tuple[int, int]:
        user, group = self.command_ids
        return self.ids.host_user(user), self.ids.host_group(group)


def name_taken_error(name: str) -> SpecError:
    return SpecError(f"name: {name!r} is not valid. A container with this name already exists on this node.")


def missing_features(spec: ContainerSpec, features: frozenset[Feature]) -> tuple[Feature, ...]:
    """Return the features that the spec needs and the runtime lacks."""
    needed: dict[Feature, bool] = {
        "rootfs": spec.rootfs is not None,
        "user_base": spec.user_base != 0,
        "hostname": spec.hostname is not None,
        "user": spec.user != (0, 0),
        "groups": bool(spec.groups or spec.added_groups),
        "sysctls": bool(spec.sysctls),
        "memory": spec.memory_bytes != 0,
        "cpu": spec.cpu_milli != 0 or spec.cpu_limit_milli is not None,
        "pids": spec.pids_max != 0,
        "tmpfs": spec.tmpfs_bytes != 0 or bool(spec.files.tmpfs),
        "network": spec.network is not None,
        "volumes": bool(spec.files.volumes),
        "scratch": spec.files.scratch is not None,
        "secrets": spec.files.secrets is not None or bool(spec.files.configs),
        "read_only_root": spec.files.read_only_root,
        "root_bytes": spec.files.root_bytes != 0,
        "shm": spec.files.shm_bytes != 0,
        "capabilities": spec.privileges.capabilities != CAPABILITIES,
        "seccomp": spec.privileges.seccomp is not None,
        "masked_paths": bool(spec.privileges.masked_paths),
        "selinux": spec.privileges.selinux_context is not None,
        "limits": spec.limits.groups != ExtraLimits(),
        "devices": bool(spec.limits.devices) or bool(spec.host_files),
        "rlimits": bool(spec.limits.rlimits),
        "session": spec.session is not None,
        "host_folders": spec.host_folders is not None or spec.host_network,
        "script": bool(spec.script),
        "reuse": bool(spec.reuse),
        "systemd": spec.systemd,
    }
    return tuple(feature for feature, is_needed in needed.items() if is_needed and feature not in features)


def without_unsupported(spec: ContainerSpec, features: frozenset[Feature]) -> ContainerSpec:
    """Return the spec without the features that the runtime lacks, for callers that choose to run it anyway.

    Mounts and privileges are never removed, so `prepare` still rejects them.
    """
    changes: dict[str, Any] = {}
    for feature in missing_features(spec, features):
        changes |= _FALLBACK_VALUES.get(feature, {})
    return replace(spec, **changes) if changes else spec


_FALLBACK_VALUES: Mapping[Feature, Mapping[str, Any]] = {
    "memory": {"memory_bytes": 0},
    "cpu": {"cpu_milli": 0, "cpu_limit_milli": None},
    "pids": {"pids_max": 0},
    "tmpfs": {"tmpfs_bytes": 0},
    "user_base": {"user_base": 0},
    "reuse": {"reuse": ""},
    "groups": {"groups": ()},
    "hostname": {"hostname": None},
    "network": {"network": None},
}


def with_limits(spec: ContainerSpec, other: ContainerSpec) -> ContainerSpec:
    """Return the spec with the limits of `other`. Devices are unchanged, because they are set up only at the start."""
    return replace(
        spec,
        memory_bytes=other.memory_bytes,
        cpu_milli=other.cpu_milli,
        cpu_limit_milli=other.cpu_limit_milli,
        pids_max=other.pids_max,
        oom_score=other.oom_score,
        limits=replace(other.limits, devices=spec.limits.devices),
    )


def check(spec: ContainerSpec) -> None:
    """Raise SpecError for the first field that no runtime could accept.

    Amounts are not checked here. They come from jobs and settings, which have already been validated.
    """
    _require(
        NAME_PATTERN.fullmatch(spec.name),
        "name",
        spec.name,
        "Use 1 to 63 lowercase letters, digits, periods or hyphens, starting with a letter or digit.",
    )
    _require(spec.argv and spec.argv[0], "argv", spec.argv, "A command is required.")
    _check_argv_and_env(spec.argv, spec.env)
    if spec.hostname is not None:
        _require(HOSTNAME_PATTERN.fullmatch(spec.hostname), "hostname", spec.hostname, "Use a single DNS label.")
    _require(spec.workdir.startswith("/"), "workdir", spec.workdir, "Use an absolute path.")
    _require(
        is_text(spec.workdir) and "\n" not in spec.workdir,
        "workdir",
        spec.workdir,
        "Use a path without line breaks or NUL characters.",
    )
    _require(spec.rootfs is None or spec.rootfs.is_absolute(), "rootfs", spec.rootfs, "Use an absolute path.")
    bases_valid = (
        spec.rootfs is not None and len(spec.bases) < STACK_MAX and all(base.is_absolute() for base in spec.bases)
    )
    _require(
        not spec.bases or bases_valid,
        "bases",
        spec.bases,
        f"Base images require a rootfs, and must be fewer than {STACK_MAX} absolute paths.",
    )
    for name, ids in (("user", spec.user), ("groups", spec.groups + spec.added_groups)):
        _require(all(0 <= id_ < USER_RANGE for id_ in ids), name, ids, f"Ids must be below {USER_RANGE}.")
    sysctls_valid = all(map(SYSCTL.fullmatch, spec.sysctls)) and not (spec.sysctls and spec.host_network)
    _require(
        sysctls_valid,
        "sysctls",
        spec.sysctls,
        "Use NAME=VALUE without special characters. Sysctls cannot be combined with the host's network.",
    )
    if spec.session is not None:
        paths = (spec.session.stdin, spec.session.stdout, spec.session.stderr)
        _require(all(map(is_text, paths)), "session", paths, "Paths must not contain NUL characters.")
    if spec.network is not None:
        group = spec.network.group
        valid = not group or (spec.user_base and NAME_PATTERN.fullmatch(group))
        _require(
            valid, "network group", group, "Use a valid container name. A network group also requires a user_base."
        )


@lru_cache(maxsize=16)
def _check_argv_and_env(argv: tuple[str, ...], env: tuple[tuple[str, str], ...]) -> None:
    """Validate the command and environment.

    The result is cached, because a spec is rebuilt several times with the same values.
    """
    joined = "".join((*argv, *map("".join, env)))
    if not (is_text(joined) and all(_is_variable(name) for name, _ in env)):
        _raise_for_invalid_string(argv, env)
    size = len(joined.encode()) + len(argv) + 2 * len(env)  # Each string has a NUL, and each variable an "=".
    _require(
        size <= ARGV_BYTES_MAX,
        "argv and env",
        f"{size} bytes",
        f"The total size must be at most {ARGV_BYTES_MAX} bytes.",
    )


@lru_cache(maxsize=1024)
def _is_variable(name: str) -> bool:
    """Return whether a variable name is valid. The result is cached, because most tasks use the same names."""
    return VARIABLE.fullmatch(name) is not None


def _raise_for_invalid_string(argv: tuple[str, ...], env: tuple[tuple[str, str], ...]) -> None:
    for key, value in env:
        _require(_is_variable(key) and is_text(key), "env", key, VARIABLE_EXPECTED)
        _require(is_text(value), "env", f"{key}={value}", "Use text without NUL characters.")
    _require(all(map(is_text, argv)), "argv", argv, "Use text without NUL characters.")


def _require(condition: object, field: str, value: object, expected: str) -> None:
    if not condition:
        raise SpecError(f"{field}: {value!r} is not valid. {expected}")
