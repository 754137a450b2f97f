"""Find the device files that all jobs of local accounts share, such as those of InfiniBand."""

import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from node.host.devices.cdi import Device, device_file
from node.host.devices.device_instances import DevicesUnavailable
from scheduler.model.spec.user import HostUser

INFINIBAND = "/dev/infiniband"


def shared_devices(configured: Iterable[str] | None, user: HostUser, *, host_network: bool) -> tuple[Device, ...]:
    """Return the devices that `host.devices` lists and that the user can open on the host.

    They are looked up for each job, because drivers may load after the agent starts. Raises DevicesUnavailable if a
    configured path is missing.
    """
    if configured is None:
        configured = (INFINIBAND,) if host_network and devices_at(Path(INFINIBAND)) else ()
    return tuple(device for path in configured for device in _accessible_devices(Path(path), user))


def devices_at(path: Path, access: str = "rw") -> list[Device]:
    """Return the device at a path, or the devices in a directory."""
    paths = sorted(path.iterdir()) if path.is_dir() else [path]
    devices = (device_file(str(file), access=access) for file in paths)
    return [device for device in devices if device]


def _accessible_devices(path: Path, user: HostUser) -> Iterator[Device]:
    devices = devices_at(path)
    if not devices:
        raise DevicesUnavailable(f"this node has no device at {path} (host.devices)")
    for device in devices:
        if access := access_of(device.path.stat(), user.uid, (user.gid, *user.groups)):
            yield msgspec.structs.replace(device, rule=f"{device.number} {access}")


def access_of(status: os.stat_result, uid: int, groups: Iterable[int]) -> str:
    """Return "r", "w", "rw" or "", according to the file's mode."""
    if status.st_uid == uid:
        bits = {"r": stat.S_IRUSR, "w": stat.S_IWUSR}
    elif status.st_gid in groups:
        bits = {"r": stat.S_IRGRP, "w": stat.S_IWGRP}
    else:
        bits = {"r": stat.S_IROTH, "w": stat.S_IWOTH}
    return "".join(letter for letter, bit in bits.items() if status.st_mode & bit)
