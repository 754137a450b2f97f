"""The specification of a container: all that a runtime has to know to run it.

Owns only the values, which a node resolved from what a job asks and its operator allows. May not know who asked, nor
how a runtime carries them out.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from node.base.host.cgroups import ExtraLimits
from node.base.host.devices.cdi import HostFile
from node.base.host.mounts.idmap import IdMapping, range_mapping
from node.base.host.mounts.volumes import VolumeRoot
from node.containers.network.interface import NetworkSpec
from node.containers.runtime.errors import SpecError
from node.containers.runtime.limits import AdditionalLimits
from scheduler.model.spec.files import Scratch, Tmpfs
from scheduler.model.spec.networking import HOSTNAME_PATTERN, SYSCTL
from scheduler.model.spec.part import VARIABLE, VARIABLE_EXPECTED
from scheduler.model.spec.security import CAPABILITIES_DEFAULT

CAPABILITIES = tuple(sorted(CAPABILITIES_DEFAULT))
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True, slots=True)
class VolumeMount:
    """A folder below a root, or, if the root has a folder for each owner, below the owner's."""

    root: VolumeRoot
    owner: str
    folder: str
    target: str
    writable: bool
    is_file: bool = False
    """The last word of `folder` names a file."""


@dataclass(frozen=True, slots=True)
class FileMounts:
    """The files of a container beside its root file system. Targets may lie in own volumes and in memory."""

    volumes: tuple[VolumeMount, ...] = ()
    tmpfs: tuple[Tmpfs, ...] = ()
    scratch: Scratch | None = None
    secrets: Path | None = None
    """A directory of files in memory, made by the caller; shown read-only at /run/secrets."""
    read_only_root: bool = False
    root_bytes: int = 0
    """The most that it may write over its image; 0: limited only by the host's disk."""
    shm_bytes: int = 0
    """Size of /dev/shm, charged to the container; 0: half of its memory."""
    configs: tuple[HostFile, ...] = ()
    """Single files, all in one directory that is made by the caller; shown read-only, each at its target."""

    @property
    def volume_directories(self) -> list[VolumeMount]:
        return [each for each in self.volumes if not each.is_file]

    @property
    def volume_files(self) -> list[VolumeMount]:
        return [each for each in self.volumes if each.is_file]


@dataclass(frozen=True, slots=True)
class Privileges:
    """The most that its processes may do."""

    capabilities: tuple[str, ...] = CAPABILITIES
    seccomp: Path | None = None
    """A profile in LXC's format; None: the runtime's own."""
    masked_paths: tuple[str, ...] = ()
    """Additional paths below /proc and /sys to mask."""
    selinux_context: str | None = None


@dataclass(frozen=True, slots=True)
class HostFolders:
    """The host's own folders that a container sees, with the ids that they have inside."""

    system: bool = False
    """Whether the whole host is visible, read-only, in place of an image."""
    writable: tuple[str, ...] = ()
    """Folders where the user may write, as on the host."""
    agent: str = ""
    """The folder with the agent's socket for users of the host; "": none."""


@dataclass(frozen=True, slots=True)
class Session:
    """A command that runs as a user of the host: his ids inside are his ids outside. Paths are as it sees them."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    umask: int = 0o022
    stdin: str = ""
    stdout: str = ""
    """A file of the user's that gets a copy of the output; "": none."""
    stderr: str = ""
    """A file that gets a copy of stderr; if it is "" or the same as `stdout`, that one gets both streams."""
    append: bool = False
    label: str = ""
    """The job's name in the last line of its output when it is stopped, such as `JOB 1001 ON n1`; "": no such line."""

    @property
    def has_separate_stderr(self) -> bool:
        return self.stderr not in ("", self.stdout)


NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9.-]{0,62}")
_SURROGATE = re.compile("[\ud800-\udfff]")

SYSTEMD_HALT = "RTMIN+3"
"""The signal by which systemd stops its units and ends; at TERM it executes itself anew."""
DEFAULT_UMASK = 0o022
"""The umask of commands in containers, whatever the agent's own is."""
USER_RANGE = 65536
"""Width of a container's user namespace: host ids user_base .. user_base + 65535."""
ARGV_BYTES_MAX = 120_000
"""argv and env together; the kernel allows one string 128 KiB, and the supervisor adds a little of its own."""
STACK_MAX = 8
"""Images in one root file system; the mount's options must fit a page."""
LOG_BYTES_MIN = 16 * 1024
Feature = Literal[
    "rootfs", "user_base", "user", "groups", "hostname", "memory", "cpu", "pids", "tmpfs", "network",
    "volumes", "scratch", "secrets", "read_only_root", "root_bytes", "shm", "capabilities", "seccomp", "masked_paths",
    "selinux", "limits", "devices", "rlimits", "freeze", "enter", "session", "host_folders", "script",
    "reuse", "sysctls", "systemd",
]  # fmt: skip
"""What a runtime may or may not be able to do; `unmet` lists what a spec asks beyond a runtime's features."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerSpec:
    """One container, fully specific: a runtime decides nothing. Zero or None means "not limited" where noted."""

    name: str
    """Unique on the node, never reused: [a-z0-9.-], at most 63 characters, for example "12001.3.1"."""
    argv: tuple[str, ...]
    env: tuple[tuple[str, str], ...] = ()
    rootfs: Path | None = None
    """Directory of the shared read-only image; None: the host's file system."""
    bases: tuple[Path, ...] = ()
    """Images below `rootfs`, topmost first."""
    hostname: str | None = None
    hosts: tuple[tuple[str, str], ...] = ()
    """Further names for /etc/hosts, with their addresses; "": the gateway's."""
    user_base: int = 0
    """First host id of the user namespace's 65536-wide range; 0: no user namespace."""
    memory_bytes: int = 0
    """Hard limit, swap included; 0: none."""
    cpu_milli: int = 0
    """The request, as a weight against neighbours; 0: the kernel's default weight."""
    cpu_limit_milli: int | None = None
    """Ceiling, as a quota over 100 ms periods."""
    pids_max: int = 0
    """Processes and threads; 0: not limited."""
    oom_score: int = 300
    """oom_score_adj of its processes, 0 to 1000: how soon the kernel ends them when memory runs out."""
    time_limit_s: float | None = None
    stop_grace_s: float = 10.0
    """The time between the stop signal and SIGKILL when the time limit or the lease ends it."""
    stop_signal: str = "TERM"
    """The signal's name without SIG."""
    warn_signal: str = ""
    """The signal sent `warn_s` before its time limit; "": none. A frozen container gets it when it goes on."""
    warn_s: float = 0.0
    warn_alone: bool = False
    """The signal goes only to the command, not to processes that it started."""
    warn_steps: bool = False
    """The signal goes only to processes that the command started: a shell that runs a script would die of it."""
    log_bytes_max: int = 16 * 1024 * 1024
    """Per stream on disk; of a longer stream its head and its tail are kept."""
    tmpfs_bytes: int = 0
    """The size of a tmpfs at /tmp, charged to the container. With 0, /tmp is part of the root file system, unless the
    container needs a tmpfs there (see lxc/mounts.py)."""
    network: NetworkSpec | None = None
    """None: only loopback (runtimes with the feature "network")."""
    workdir: str = "/"
    user: tuple[int, int] = (0, 0)
    """User and group of the command, inside the container."""
    groups: tuple[int, ...] = ()
    """Supplementary groups of that user."""
    added_groups: tuple[int, ...] = ()
    """Those that the job asked for besides: it does not start without them."""
    sysctls: tuple[str, ...] = ()
    """NAME=VALUE of its own network."""
    terminal: bool = False
    """Its command's input and both outputs are a terminal."""
    stdin_open: bool = False
    """Its command's input never ends."""
    files: FileMounts = field(default_factory=FileMounts)
    privileges: Privileges = field(default_factory=Privileges)
    limits: AdditionalLimits = field(default_factory=AdditionalLimits)
    host_folders: HostFolders | None = None
    host_files: tuple[HostFile, ...] = ()
    session: Session | None = None
    """None: `user` of the container's own range."""
    host_network: bool = False
    """It uses the host's network; `network` is None then."""
    script: str = ""
    """The text of a script that the command finds at launcher.SCRIPT."""
    reuse: str = ""
    """Containers with the same text here may run one after the other in the same set-up; "": this one does not
    share."""
    first: bool = False
    """Its command is process 1 inside, as images expect, if the runtime can do that; else it runs below an init."""
    systemd: bool = False
    """That process 1 is systemd, or becomes it: it may divide its control group."""
    within: str = ""
    """The kept container that it runs in, chosen by the runtime; "": its own."""
    labels: tuple[tuple[str, str], ...] = ()
    """Kept with the container and given back by `recover`; the runtime does not read them."""

    def __post_init__(self) -> None:
        check(self)

    @property
    def ids(self) -> IdMapping:
        """Its ids on the host. A host's user keeps the same ids, and so owns the files that the job writes."""
        session = self.session
        users, groups = ((session.uid,), (session.gid, *session.groups)) if session is not None else ((), ())
        return range_mapping(self.user_base, USER_RANGE, users, groups)

    @property
    def command_ids(self) -> tuple[int, int]:
        return self.user if self.session is None else (self.session.uid, self.session.gid)

    @property
    def command_host_ids(self) -> tuple[int, int]:
        user, group = self.command_ids
        return self.ids.host_user(user), self.ids.host_group(group)


def name_taken_error(name: str) -> SpecError:
    return SpecError(f"name: {name!r} is not valid. A container with this name already exists on this node.")


def missing_features(spec: ContainerSpec, features: frozenset[Feature]) -> tuple[Feature, ...]:
    """Return the features that the spec needs and the runtime lacks, in the order of Feature."""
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
    """Return the spec without what `unmet` lists, for callers that choose to run it all the same, and say so.

    Files and privileges are never left out: `prepare` refuses them by name.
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
    "rootfs": {"rootfs": None},
    "hostname": {"hostname": None},
    "network": {"network": None},
}


def with_limits(spec: ContainerSpec, other: ContainerSpec) -> ContainerSpec:
    """Return the spec with the limits of another. Devices stay, because they are set up at the start."""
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
    """Raises SpecError at the first field that no runtime could take. Amounts are jobs' and settings', which were
    checked when they were taken."""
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
        _is_text(spec.workdir) and "\n" not in spec.workdir,
        "workdir",
        spec.workdir,
        "Use a path without line breaks or NUL characters.",
    )
    _require(spec.rootfs is None or spec.rootfs.is_absolute(), "rootfs", spec.rootfs, "Use an absolute path.")
    bases = spec.rootfs is not None and len(spec.bases) < STACK_MAX and all(base.is_absolute() for base in spec.bases)
    _require(
        not spec.bases or bases,
        "bases",
        spec.bases,
        f"Base images require a rootfs, and must be fewer than {STACK_MAX} absolute paths.",
    )
    for name, ids in (("user", spec.user), ("groups", spec.groups + spec.added_groups)):
        _require(all(0 <= each < USER_RANGE for each in ids), name, ids, f"Ids must be below {USER_RANGE}.")
    plain = all(map(SYSCTL.fullmatch, spec.sysctls)) and not (spec.sysctls and spec.host_network)
    _require(
        plain,
        "sysctls",
        spec.sysctls,
        "Use NAME=VALUE without special characters. Sysctls cannot be combined with the host's network.",
    )
    if spec.session is not None:
        paths = (spec.session.stdin, spec.session.stdout, spec.session.stderr)
        _require(all(map(_is_text, paths)), "session", paths, "Paths must not contain NUL characters.")
    if spec.network is not None:
        group = spec.network.group
        valid = not group or (spec.user_base and NAME_PATTERN.fullmatch(group))
        _require(
            valid, "network group", group, "Use a valid container name. A network group also requires a user_base."
        )


@lru_cache(maxsize=16)
def _check_argv_and_env(argv: tuple[str, ...], env: tuple[tuple[str, str], ...]) -> None:
    """A container's spec is made in several steps, and these stay as they are."""
    joined = "".join((*argv, *map("".join, env)))
    if not (_is_text(joined) and all(_is_variable(name) for name, _ in env)):
        _raise_for_invalid_string(argv, env)
    size = len(joined.encode()) + len(argv) + 2 * len(env)
    _require(
        size <= ARGV_BYTES_MAX,
        "argv and env",
        f"{size} bytes",
        f"The total size must be at most {ARGV_BYTES_MAX} bytes.",
    )


@lru_cache(maxsize=1024)
def _is_variable(name: str) -> bool:
    """Most tasks have the same variables, with other values."""
    return VARIABLE.fullmatch(name) is not None


def _raise_for_invalid_string(argv: tuple[str, ...], env: tuple[tuple[str, str], ...]) -> None:
    for key, value in env:
        _require(_is_variable(key) and _is_text(key), "env", key, VARIABLE_EXPECTED)
        _require(_is_text(value), "env", f"{key}={value}", "Use text without NUL characters.")
    _require(all(map(_is_text, argv)), "argv", argv, "Use text without NUL characters.")


def _is_text(text: str) -> bool:
    """Whether it has no NUL, which ends strings for the kernel, and no half of a surrogate pair."""
    return "\0" not in text and (text.isascii() or not _SURROGATE.search(text))


def _require(condition: object, field: str, value: object, expected: str) -> None:
    if not condition:
        raise SpecError(f"{field}: {value!r} is not valid. {expected}")
