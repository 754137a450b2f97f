"""Build the device filter of a job with the login profile: every device, except those that the node assigns to jobs.

The filter is a list of allowed devices, because a cgroup v1 group below an allowlist cannot use a denylist. The
permissions of the device files apply in addition, as they do in a login session.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from node.host.devices.cdi import Device

EVERY_DEVICE = ("c *:* rwm", "b *:* rwm")


def rules_without(withheld: Iterable[Device]) -> tuple[str, ...]:
    """Return the cgroup rules that allow all devices except `withheld`. Raises OSError if /proc is unreadable."""
    denied = {device.rule.rpartition(" ")[0] for device in withheld}
    if not denied:
        return EVERY_DEVICE
    restricted_drivers = {device.partition(":")[0] for device in denied}
    allowed_drivers = (f"{driver}:*" for driver in _drivers(Path("/proc/devices")) if driver not in restricted_drivers)
    allowed_devices = (
        device
        for device in _device_files(Path("/dev"))
        if device.partition(":")[0] in restricted_drivers and device not in denied
    )
    return tuple(f"{device} rwm" for device in sorted({*allowed_drivers, *allowed_devices}))


def _drivers(table: Path) -> Iterator[str]:
    """Yield the type and major number of each registered driver, such as "c 195"."""
    kind = "c"
    for words in map(str.split, table.read_text().splitlines()):
        if words[:1] == ["Block"]:
            kind = "b"
        elif words and words[0].isdigit():
            yield f"{kind} {words[0]}"


def _device_files(directory: Path) -> Iterator[str]:
    """Yield the type and numbers of each device file, such as "c 195:0"."""
    for parent, directories, names in os.walk(directory):
        directories[:] = (name for name in directories if name not in ("shm", "mqueue", "hugepages"))  # users' files
        for name in names:
            with suppress(FileNotFoundError):  # a terminal has just been closed
                status = os.lstat(f"{parent}/{name}")
                if kind := {stat.S_IFCHR: "c", stat.S_IFBLK: "b"}.get(stat.S_IFMT(status.st_mode)):
                    yield f"{kind} {os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"
