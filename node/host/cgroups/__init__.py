"""Manage containers' control groups on hosts with cgroup v1, v2 or both.

Each container has one group in every hierarchy. Start reading at `Cgroups` in `groups.py`, which creates, updates
and removes the groups.

- `limits.py` defines the limits that can be requested.
- `control_files.py` maps each limit to its control files on v1 and v2.
- `layouts.py` detects the host's hierarchies.
- `usage.py` reads the usage counters.
- `memory_pool.py` limits the total memory of all containers.
- `values.py` writes values that affect several groups.
- `devices.py` configures the v1 device controller.
- `device_memory.py` finds the region that limits a GPU's memory.
- `files.py` reads and writes control files.

The package is independent of LXC's configuration, jobs and trio. All calls are synchronous and normally take
microseconds.
"""

from node.host.cgroups.devices import DEVICES
from node.host.cgroups.files import CgroupError, remove_tree
from node.host.cgroups.groups import PAYLOAD, PIVOT, SUPERVISORS, VISIBLE_CONTROLLERS_V1, Cgroups
from node.host.cgroups.layouts import Hierarchy, Layout, detect
from node.host.cgroups.limits import DiskRate, ExtraLimits, HugePageLimit, Limits

__all__ = [
    "DEVICES",
    "PAYLOAD",
    "PIVOT",
    "SUPERVISORS",
    "VISIBLE_CONTROLLERS_V1",
    "CgroupError",
    "Cgroups",
    "DiskRate",
    "ExtraLimits",
    "Hierarchy",
    "HugePageLimit",
    "Layout",
    "Limits",
    "detect",
    "remove_tree",
]
