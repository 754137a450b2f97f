"""Choose a container runtime that works on this host and open it, or explain to the operator why it cannot be used."""

import os
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import trio

from node.containers.runtime import supervisor
from node.containers.runtime.errors import UnavailableError
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.lxc.shared_files import SHARED_FILTER
from node.containers.runtime.process import ProcessRuntime
from node.containers.runtime.runtime import Runtime
from node.host import bundled_programs, privileges
from node.host.cgroups import CgroupError, detect
from node.host.preflight import lxc_release

RuntimeKind = Literal["auto", "lxc", "process"]


def lxc_problems() -> list[str]:
    """Return the problems that prevent LXC from running on this host, each with its fix."""
    problems = []
    layout = detect()
    granted = privileges.probe()
    if not granted.can_run_containers:
        problems.append(granted.problem)
    if bundled_programs.find("lxc-execute") is None:
        problems.append("lxc-execute is not installed (install the lxc package)")
    elif incompatibility := lxc_release.incompatibility(lxc_release.installed_version(), v1=layout.has_v1):
        problems.append("; ".join(incompatibility))
    if not Path("/proc/self/ns/user").exists():
        problems.append("the kernel has no user namespaces (enable CONFIG_USER_NS)")
    missing = [controller for controller in ("memory", "cpu", "pids") if layout.hierarchy_for(controller) is None]
    if missing:
        problems.append(f"these cgroup controllers are missing: {', '.join(missing)} (mount them below /sys/fs/cgroup)")
    return problems


def uses_lxc(kind: str) -> bool:
    """Return whether a value of `runtime.kind` selects LXC. It does not depend on what the host has installed."""
    return kind == "lxc" or (kind == "auto" and os.geteuid() == 0)


def has_run_containers(root: Path) -> bool:
    """Return whether the LXC runtime has been opened in a directory."""
    return (root / SHARED_FILTER).exists()


async def open_runtime(
    kind: RuntimeKind, root: Path, cgroup_root: str = "fofoca", devices: Sequence[str] = ()
) -> Runtime:
    """Open a runtime whose files are below `root`, which no other agent may use. Call `recover` next.

    `devices` lists the device rules that individual containers may be granted.

    Raises UnavailableError if the runtime cannot be used.
    """
    if uses_lxc(kind) and (problems := lxc_problems()):
        raise UnavailableError(
            f"Cannot run LXC containers on this host: {'; '.join(problems)}. "
            'To run tasks as plain processes without isolation, set runtime.kind = "process".'
        )
    return await trio.to_thread.run_sync(_open, uses_lxc(kind), root, cgroup_root, devices)


def _open(lxc: bool, root: Path, cgroup_root: str, devices: Sequence[str]) -> Runtime:
    root = root.absolute()
    root.mkdir(mode=0o711, parents=True, exist_ok=True)
    program = supervisor.build(root / "bin")
    if not lxc:
        return ProcessRuntime(root, program)
    untraversable = [parent for parent in (root, *root.parents) if not parent.stat().st_mode & stat.S_IXOTH]
    if untraversable:
        raise UnavailableError(
            f"LXC containers cannot use {root}, because their unprivileged users cannot traverse {untraversable[-1]}. "
            f"Run `chmod o+x {untraversable[-1]}`, or choose another data directory."
        )
    try:
        return LxcRuntime(root, program, cgroup_root, devices)
    except CgroupError as error:
        raise UnavailableError(f"Cannot run LXC containers on this host: {error}.") from error
