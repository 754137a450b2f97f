"""Detects the features of this host that LXC configurations depend on."""

from __future__ import annotations

import os
import resource
from pathlib import Path

from node.base.host.cgroups import DEVICES, Cgroups
from node.containers.runtime.lxc.paths import HostFacts

LXCFS = Path("/var/lib/lxcfs")
LXCFS_NAMES = (
    "proc/cpuinfo", "proc/diskstats", "proc/loadavg", "proc/meminfo", "proc/stat", "proc/swaps", "proc/uptime",
    "sys/devices/system/cpu/online",
)  # fmt: skip


def host_facts(cgroups: Cgroups, apparmor_profile: str | None) -> HostFacts:
    devices_v1 = cgroups.layout.hierarchy_for("devices") is not None
    return HostFacts(
        io_v2=cgroups.layout.hierarchy_for("io") is not None,
        devices_v2=() if devices_v1 else DEVICES,
        apparmor_profile=apparmor_profile,
        open_files_max=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        lxcfs=lxcfs_files(),
    )


def lxcfs_files(mount_point: Path = LXCFS) -> tuple[Path, ...]:
    """Return the files that a running lxcfs provides.

    Its cgroup directories are excluded, because they are not meant for containers with a mapped root user.
    """
    if not os.path.ismount(mount_point):
        return ()
    return tuple(path for path in (mount_point / name for name in LXCFS_NAMES) if path.exists())
