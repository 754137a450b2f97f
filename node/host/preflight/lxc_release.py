"""Check whether an LXC release can run Fofoca's containers on the host's cgroup version.

The sources are LXC's doc/api-extensions.md and the release notes of 5.0 and 7.0.
"""

import re
import subprocess

from node.host import bundled_programs

OLDEST = (5, 0)
"""The first release with lxc.cgroup.dir.container and lxc.cgroup.dir.monitor."""
WITHOUT_V1 = (7, 0)
TIMEOUT_S = 10


def installed_version() -> str:
    """Return the version that LXC reports, such as 5.0.2, or "" if it cannot be determined."""
    program = bundled_programs.find("lxc-execute") or "lxc-execute"
    try:
        result = subprocess.run([program, "--version"], capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    except OSError, subprocess.TimeoutExpired:
        return ""
    return result.stdout.strip()


def incompatibility(version: str, *, v1: bool) -> tuple[str, str] | None:
    """Return the problem and its fix if this LXC version cannot run containers, or None if it can or is unknown.

    `v1` is whether the host has cgroup v1 controllers.
    """
    match = re.match(r"(\d+)\.(\d+)", version)
    if match is None:
        return None
    numbers = tuple(map(int, match.groups()))
    if numbers < OLDEST:
        return f"LXC {version} does not support choosing a container's cgroups", "install LXC 5.0 or newer"
    if numbers >= WITHOUT_V1 and v1:
        return (
            f"LXC {version} does not support cgroup v1, which this host uses",
            "boot with systemd.unified_cgroup_hierarchy=1 on the kernel command line, or install LXC 5 or 6",
        )
    return None
