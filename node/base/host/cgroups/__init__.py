"""Control groups, v1, v2 and both at once: one group in every hierarchy for each container, with its limits.

limits.py has what may be asked, control_files.py what each of it is on v1 and on v2, layouts.py which hierarchies a
host has,
groups.py makes, changes, reads and removes the groups, demand.py reads what they want beside what they use, values.py
writes what concerns several of them, devices.py is v1's device filter, files.py reads and writes.

Nobody here knows LXC's configuration, jobs or trio. Everything is synchronous and takes microseconds.
"""

from node.base.host.cgroups.demand import Demand, read_demand
from node.base.host.cgroups.devices import DEVICES
from node.base.host.cgroups.files import CgroupError, remove_tree
from node.base.host.cgroups.groups import PAYLOAD, PIVOT, SUPERVISORS, VISIBLE_CONTROLLERS_V1, Cgroups
from node.base.host.cgroups.layouts import Hierarchy, Layout, detect
from node.base.host.cgroups.limits import DiskRate, ExtraLimits, HugePageLimit, Limits

__all__ = [
    "DEVICES",
    "PAYLOAD",
    "PIVOT",
    "SUPERVISORS",
    "VISIBLE_CONTROLLERS_V1",
    "CgroupError",
    "Cgroups",
    "Demand",
    "DiskRate",
    "ExtraLimits",
    "Hierarchy",
    "HugePageLimit",
    "Layout",
    "Limits",
    "detect",
    "read_demand",
    "remove_tree",
]
