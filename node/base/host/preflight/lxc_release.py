"""Which releases of LXC can run this project's containers on which control groups.

Sources: LXC's doc/api-extensions.md and the release notes of 5.0 and 7.0.
"""

from __future__ import annotations

import re
import subprocess

OLDEST = (5, 0)
"""The first with lxc.cgroup.dir.container and lxc.cgroup.dir.monitor."""
WITHOUT_V1 = (7, 0)
TIMEOUT_S = 10


def installed_version(program: str = "lxc-execute") -> str:
    """Return what it says of itself, such as 5.0.2; "" where it says nothing."""
    try:
        result = subprocess.run([program, "--version"], capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return result.stdout.strip()


def incompatibility(version: str, *, v1: bool) -> str | None:
    """Return what keeps this release from running containers; None if nothing does, or it is not known. `v1`: whether
    the host has controllers of cgroup v1."""
    match = re.match(r"(\d+)\.(\d+)", version)
    numbers = tuple(map(int, match.groups())) if match else OLDEST
    if numbers < OLDEST:
        return f"LXC {version} does not support choosing a container's cgroups; install LXC 5.0 or newer"
    if numbers >= WITHOUT_V1 and v1:
        return (
            f"LXC {version} does not support cgroup v1, which this host uses; boot with "
            "systemd.unified_cgroup_hierarchy=1 on the kernel command line, or install LXC 5 or 6"
        )
    return None
