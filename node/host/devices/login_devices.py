"""Build the device filter of a job with the login profile: all devices, except GPUs and those that the node assigns.

The filter is a list of allowed devices, because a cgroup v1 group below an allowlist cannot use a denylist. It lists
only the character drivers that are loaded when the job starts, so a GPU that appears later is denied too. The
permissions of the device files apply in addition, as they do in a login session.
"""

import os
import stat
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

DRIVERS = Path("/proc/devices")
GPU_DRIVERS = frozenset({"c 195", "c 226"})
"""The fixed major numbers of NVIDIA's GPUs and of DRM, which has the cards and render nodes of all vendors."""
GPU_DRIVER_NAMES = frozenset({"nvidia-caps", "kfd"})
"""The drivers of MIG slices and of AMD's compute interface, whose major numbers vary."""


def rules_without(assignable: Collection[str]) -> tuple[str, ...]:
    """Return the cgroup rules that allow all devices except GPUs and `assignable`, whose items look like "c 10:229".

    This call blocks unless `assignable` is empty. Raises OSError if /proc is unreadable.
    """
    rules, restricted = _driver_rules(DRIVERS, frozenset(map(_driver_of, assignable)), int(time.monotonic()))
    if not restricted:
        return rules
    siblings = {device for device in _device_files(Path("/dev")) if _driver_of(device) in restricted}
    return (*rules, *(f"{device} rwm" for device in sorted(siblings.difference(assignable))))


@lru_cache(maxsize=1)
def _driver_rules(
    table: Path, assignable_drivers: frozenset[str], _now_s: int
) -> tuple[tuple[str, ...], frozenset[str]]:
    """Return the rules that allow whole drivers, and the drivers whose devices need a rule each.

    The result is cached for up to a second, because the kernel generates the table slowly.
    """
    drivers, gpu_drivers = _parse_drivers(table.read_bytes())
    allowed = drivers - gpu_drivers - assignable_drivers
    if not any(driver.startswith("b") for driver in assignable_drivers):  # Block drivers can then load on demand.
        allowed = {"b *", *(driver for driver in allowed if driver.startswith("c"))}
    return tuple(sorted(f"{driver}:* rwm" for driver in allowed)), assignable_drivers - gpu_drivers


def _driver_of(device: str) -> str:
    return device.partition(":")[0]


def _parse_drivers(table: bytes) -> tuple[set[str], set[str]]:
    """Return all loaded drivers and the drivers of GPUs, each as its type and major number, such as "c 195"."""
    kind = "c"
    drivers = set()
    gpu_drivers = set(GPU_DRIVERS)
    for line in table.decode(errors="replace").splitlines():
        major, _, name = line.strip().partition(" ")
        if major == "Block":
            kind = "b"
        elif major.isdigit():
            drivers.add(f"{kind} {major}")
            if name in GPU_DRIVER_NAMES:
                gpu_drivers.add(f"{kind} {major}")
    return drivers, gpu_drivers


def _device_files(directory: Path) -> Iterator[str]:
    """Yield the type and numbers of each device file, such as "c 195:0"."""
    for parent, directories, names in os.walk(directory):
        directories[:] = (name for name in directories if name not in ("shm", "mqueue", "hugepages"))  # users' files
        for name in names:
            with suppress(FileNotFoundError):  # a terminal has just been closed
                status = os.lstat(f"{parent}/{name}")
                if kind := {stat.S_IFCHR: "c", stat.S_IFBLK: "b"}.get(stat.S_IFMT(status.st_mode)):
                    yield f"{kind} {os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"
