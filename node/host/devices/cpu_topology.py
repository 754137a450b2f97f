"""Read which CPUs share a physical core or a NUMA node, and which NUMA node a device is attached to."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from node.host.devices.cores import cores_by_memory_node
from node.host.durable_file import read_attribute
from scheduler.model.spec.limits import parse_cpu_list

ROOT = Path("/")
NVIDIA_MAJOR = "195"
_RULE = re.compile(r"c (\d+):(\d+) .*")


class PhysicalCore(NamedTuple):
    """A physical core. `cpus` are the numbers of its usable hardware threads."""

    memory_node: int
    cpus: tuple[int, ...]
    socket: str = ""


def read_cores(root: Path = ROOT, usable: Sequence[int] | None = None) -> tuple[PhysicalCore, ...]:
    """Return the physical cores that this process may use. A CPU without topology information is a core of its own."""
    system = root / "sys/devices/system"
    cores = set()
    for memory_node, cpus in cores_by_memory_node(system / "node", usable).items():
        for cpu in cpus:
            siblings = parse_cpu_list(read_attribute(system / f"cpu/cpu{cpu}/topology/thread_siblings_list"))
            socket = read_attribute(system / f"cpu/cpu{cpu}/topology/physical_package_id")
            cores.add(PhysicalCore(memory_node, tuple(sorted({cpu, *siblings}.intersection(cpus))), socket))
    return tuple(sorted(cores))


def memory_nodes_of(rules: Iterable[str], root: Path = ROOT) -> frozenset[int]:
    """Return the NUMA nodes of character devices, which are given as cgroup rules such as "c 195:0 rw".

    Devices whose NUMA node is unknown are skipped.
    """
    memory_nodes = set()
    for rule in rules:
        match = _RULE.fullmatch(rule)
        if match is None:
            continue
        major, minor = match.groups()
        text = read_attribute(_device_directory(major, minor, root) / "numa_node")
        if text.isdecimal():
            memory_nodes.add(int(text))
    return frozenset(memory_nodes)


def _device_directory(major: str, minor: str, root: Path) -> Path:
    if major == NVIDIA_MAJOR:  # NVIDIA's driver does not register its device files in sysfs
        for information in root.glob("proc/driver/nvidia/gpus/*/information"):
            if re.search(rf"^Device Minor:\s*{minor}$", read_attribute(information), re.MULTILINE):
                return root / "sys/bus/pci/devices" / information.parent.name
    return root / f"sys/dev/char/{major}:{minor}/device"
