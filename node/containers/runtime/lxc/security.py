"""Generate the LXC keys that confine a container: seccomp, capabilities, privileges and masked paths."""

import os
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from node.containers.runtime.lxc.masked_paths import MASKED
from node.containers.runtime.lxc.paths import HostFacts, Line, LxcPaths
from node.containers.runtime.spec import ContainerSpec

LAUNCHER_CAPABILITIES = ("setgid", "setuid")
"""The capabilities that the launcher needs. It has none after it has switched to the host user."""
LXCFS_NAMES = (
    "proc/cpuinfo", "proc/diskstats", "proc/loadavg", "proc/meminfo", "proc/stat", "proc/swaps", "proc/uptime",
    "sys/devices/system/cpu/online",
)  # fmt: skip
"""The lxcfs files to mount. Its cgroup directories are not meant for containers with a mapped root user."""


def lines(spec: ContainerSpec, paths: LxcPaths, host: HostFacts) -> Iterator[Line]:
    yield "lxc.monitor.signal.pdeath", "SIGKILL"
    if spec.privileges.selinux_context is not None:
        yield "lxc.selinux.context", spec.privileges.selinux_context
    if spec.login is not None:  # the launcher loses all capabilities when it switches to the user
        return
    yield "lxc.seccomp.profile", spec.privileges.seccomp or paths.seccomp
    yield "lxc.seccomp.allow_nesting", 1  # otherwise LXC silently skips its filter if one exists
    capabilities = spec.privileges.capabilities if spec.session is None else LAUNCHER_CAPABILITIES
    yield "lxc.cap.keep", " ".join(capabilities) or "none"
    yield "lxc.no_new_privs", int(not spec.privileges.set_user_id)
    for path in paths.masked_files:
        yield "lxc.mount.entry", f"/dev/null {path[1:]} none bind{_mask_option(path)} 0 0"
    for path in paths.masked_directories:
        yield (
            "lxc.mount.entry",
            f"tmpfs {path[1:]} tmpfs ro,nosuid,nodev,noexec,size=4k,mode=555{_mask_option(path)} 0 0",
        )
    # lxcfs can start or stop while the agent runs. LXC writes an error to the task's stderr for each missing file.
    if host.lxcfs is not None and os.path.ismount(host.lxcfs):
        for name in _lxcfs_names(host.lxcfs):
            yield "lxc.mount.entry", f"{host.lxcfs / name} {name} none bind,optional 0 0"


def _mask_option(path: str) -> str:
    """LXC ignores every error of an optional mount. Only a path that a job chose can be absent in its container."""
    return "" if path in MASKED else ",optional"


@cache
def _lxcfs_names(mount_point: Path) -> tuple[str, ...]:
    """Return the files that a running lxcfs provides. They depend on its version."""
    return tuple(name for name in LXCFS_NAMES if (mount_point / name).exists())
