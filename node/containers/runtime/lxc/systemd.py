"""Provide the tmpfs mounts and the delegated cgroup that systemd needs as PID 1 of a container.

systemd cannot create them itself without the right to mount (see https://systemd.io/CONTAINER_INTERFACE).

The delegated group is always on cgroup v2, even if the host's limits are on v1. Only v2 can limit the size of the tree,
and systemd 258 and later support only v2. The limits are on the parent group, which the container cannot see. The
functions in this module are pure.
"""

from collections.abc import Iterator

from node.containers.runtime.lxc.paths import HostFacts, Line, LxcPaths
from node.containers.runtime.spec import ContainerSpec

ROOT_ONLY_TMPFS = ("/run", "/var/log/journal")
"""The tmpfs mounts that only root can write to."""
IN_MEMORY = (*ROOT_ONLY_TMPFS, "/run/lock")
MEMORY_BYTES_MIN = 64 << 20
"""systemd refuses to reload units with less than 16 MiB free in /run."""
DEPTH_MAX = 7
"""The depth to which the supervisor searches for processes (see supervise.c).

A unit in a user session is at depth 5.
"""
GROUPS_MAX = 256
DELEGATED = ("cgroup.procs", "cgroup.threads", "cgroup.subtree_control")
"""The control files that the container's root owns, in addition to the directory.

None of them sets a limit (see "Delegation" in cgroup-v2.rst).
"""


def in_memory(spec: ContainerSpec) -> dict[str, int]:
    """Return the sizes of systemd's tmpfs mounts by path. Their content counts towards the container's memory."""
    if not spec.systemd:
        return {}
    return dict.fromkeys(IN_MEMORY, max(spec.memory_bytes // 2, MEMORY_BYTES_MIN))


def lines(spec: ContainerSpec, paths: LxcPaths, host: HostFacts) -> Iterator[Line]:
    """Yield a hook that delegates the cgroup after it is created and before anything runs in it."""
    if not spec.systemd:
        return
    ((group, _),) = paths.own_groups
    steps = [
        f"cd '{group}'",
        f"echo {DEPTH_MAX} >cgroup.max.depth",
        f"echo {GROUPS_MAX} >cgroup.max.descendants",
    ]
    if host.io_v2:
        # Disable the io controller. No ancestor limits io.prio.class, so the container could use it to take priority on
        # the disks.
        steps.append("echo -io >../cgroup.subtree_control")
    uid, gid = spec.root_host_ids
    steps.append(f"/bin/chown {uid}:{gid} . {' '.join(DELEGATED)}")
    yield "lxc.hook.start-host", f'/bin/sh -c "{" && ".join(steps)}"'
