"""Generate the LXC keys that confine a container: seccomp, capabilities, privileges and masked paths."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from node.containers.runtime.lxc.paths import HostFacts, Line, LxcPaths
from node.containers.runtime.spec import ContainerSpec

LAUNCHER_CAPABILITIES = ("setgid", "setuid")
"""The capabilities that the launcher needs. It has none after it has switched to the host user."""


def lines(spec: ContainerSpec, paths: LxcPaths, host: HostFacts) -> Iterator[Line]:
    yield "lxc.seccomp.profile", spec.privileges.seccomp or paths.seccomp
    yield "lxc.seccomp.allow_nesting", 1  # otherwise LXC silently skips its filter if one exists
    capabilities = spec.privileges.capabilities if spec.session is None else LAUNCHER_CAPABILITIES
    yield "lxc.cap.keep", " ".join(capabilities) or "none"
    yield "lxc.no_new_privs", 1
    yield "lxc.monitor.signal.pdeath", "SIGKILL"
    if spec.privileges.selinux_context is not None:
        yield "lxc.selinux.context", spec.privileges.selinux_context
    for path in paths.masked_files:
        yield "lxc.mount.entry", f"/dev/null {path[1:]} none bind,optional 0 0"
    for path in paths.masked_directories:
        yield "lxc.mount.entry", f"tmpfs {path[1:]} tmpfs ro,nosuid,nodev,noexec,size=4k,mode=555,optional 0 0"
    for file in host.lxcfs:
        yield "lxc.mount.entry", f"{file} {_below_proc_or_sys(file)} none bind,optional 0 0"


def _below_proc_or_sys(file: Path) -> str:
    """Return the container path for an lxcfs file. lxcfs mirrors the kernel's layout below `proc` and `sys`."""
    top = next(index for index, part in enumerate(file.parts) if part in ("proc", "sys"))
    return "/".join(file.parts[top:])
