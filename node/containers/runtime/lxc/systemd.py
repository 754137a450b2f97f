"""Gives a container whose process 1 is systemd what that can't make itself without the right to mount.

That is file systems in memory, and a control group to divide among its units (https://systemd.io/CONTAINER_INTERFACE).
The group is always of version 2, also where the host's limits are of version 1: only there can its tree be bounded, and
systemd from 258 on knows no other. The limits are on the group above, which the container does not see. Pure.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.containers.runtime.lxc.paths import HostFacts, Line, LxcPaths
from node.containers.runtime.spec import ContainerSpec

ROOT_ONLY_TMPFS = ("/run", "/var/log/journal")
"""File systems in memory in which only root may write."""
IN_MEMORY = (*ROOT_ONLY_TMPFS, "/run/lock")
MEMORY_BYTES_MIN = 64 << 20
"""systemd reloads no units with less than 16 MiB free in /run."""
DEPTH_MAX = 7
"""As deep as the supervisor looks for processes (supervise.c); a unit in a user's session is at 5."""
GROUPS_MAX = 256
DELEGATED = ("cgroup.procs", "cgroup.threads", "cgroup.subtree_control")
"""The files that its root owns beside the directory. No limit is among them (cgroup-v2.rst, "Delegation")."""


def in_memory(spec: ContainerSpec) -> dict[str, int]:
    """Return its file systems in memory with their sizes. What it writes there counts as its memory."""
    return dict.fromkeys(IN_MEMORY if spec.systemd else (), max(spec.memory_bytes // 2, MEMORY_BYTES_MIN))


def lines(spec: ContainerSpec, paths: LxcPaths, host: HostFacts) -> Iterator[Line]:
    """Hand the group over when it is there and nothing runs yet."""
    if not spec.systemd:
        return
    ((group, _),) = paths.own_groups
    steps = [
        f"cd '{group}'",
        f"echo {DEPTH_MAX} >cgroup.max.depth",
        f"echo {GROUPS_MAX} >cgroup.max.descendants",
        # No group above bounds io.prio.class, by which it could go before all others at the disks.
        *(["echo -io >../cgroup.subtree_control"] if host.io_v2 else ()),
        f"/bin/chown {spec.user_base}:{spec.user_base} . {' '.join(DELEGATED)}",
    ]
    yield "lxc.hook.start-host", f'/bin/sh -c "{" && ".join(steps)}"'
