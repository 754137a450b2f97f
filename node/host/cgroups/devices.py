"""Restrict containers' access to devices with the cgroup v1 device controller.

A v1 group can never allow a device that its parent denies. The root group therefore allows every device that a
container on the node may be granted, and each container's group allows a subset. On v2, LXC loads a BPF program instead
and uses only the list of rules from this module.
"""

import ctypes
import os
import struct
from collections.abc import Iterable, Sequence
from pathlib import Path

from node.host.cgroups.files import CgroupError, read, write

DEVICES = ("c 1:3", "c 1:5", "c 1:7", "c 1:8", "c 1:9", "c 5:0", "c 5:1", "c 5:2", "c 136:*")
"""The default devices: null, zero, full, random, urandom, tty, console, ptmx and pts/*. All others are denied."""
_ALL = "a *:* rwm"
_BPF_CALLS = {"x86_64": 321, "ppc64le": 361, "s390x": 351}
_BPF_CALL_GENERIC = 280
_BPF_PROG_LOAD = 5
_BPF_PROG_TYPE_CGROUP_DEVICE = 15


def can_load_filter() -> bool:
    """Return whether the kernel accepts a v2 device filter from this process. In a user namespace, it does not."""
    instructions = ctypes.create_string_buffer(struct.pack("=BBhiBBhi", 0xB7, 0, 0, 0, 0x95, 0, 0, 0))  # return 0
    licence = ctypes.create_string_buffer(b"")
    addresses = ctypes.addressof(instructions), ctypes.addressof(licence)
    attributes = struct.pack("=IIQQ", _BPF_PROG_TYPE_CGROUP_DEVICE, 2, *addresses)
    call = _BPF_CALLS.get(os.uname().machine, _BPF_CALL_GENERIC)
    descriptor: int = ctypes.CDLL(None).syscall(call, _BPF_PROG_LOAD, attributes, len(attributes))
    if descriptor >= 0:
        os.close(descriptor)
    return descriptor >= 0


def restrict_root(path: Path, grantable: Sequence[str]) -> None:
    """Restrict the root group to the default devices and the `grantable` rules, such as "c 10:229 rwm".

    v1 accepts "deny all" only while a group has no children. If the root has children, it is already restricted.
    """
    if _ALL in read(path / "devices.list"):
        write(path / "devices.deny", "a")
        for device in DEVICES:
            write(path / "devices.allow", f"{device} rwm")
    for rule in grantable:
        write(path / "devices.allow", rule)


def granted_in_root(path: Path) -> list[str]:
    """Return the rules of a restricted root group other than the defaults, which an earlier agent may have added."""
    return sorted(set(read(path / "devices.list").splitlines()) - {f"{device} rwm" for device in DEVICES})


def merge_rules(rules: Iterable[str]) -> set[str]:
    """Merge rules into one for each device, as the kernel stores them. A grant may repeat a default device."""
    letters: dict[str, str] = {}
    for rule in rules:
        device, _, access = rule.rpartition(" ")
        letters[device] = letters.get(device, "") + access
    merged = set()
    for device, access in letters.items():
        permissions = "".join(letter for letter in "rwm" if letter in access)
        merged.add(f"{device} {permissions}")
    return merged


def restrict(path: Path, granted: Sequence[str]) -> None:
    """Restrict a container's group to the default and granted devices. Raises CgroupError on failure."""
    wanted = merge_rules([*(f"{device} rwm" for device in DEVICES), *granted])
    try:
        write(path / "devices.deny", "a")
        for rule in sorted(wanted):
            write(path / "devices.allow", rule)
        actual = set(read(path / "devices.list").splitlines())
    except OSError as error:
        raise CgroupError(f"cannot write devices.allow: {error.strerror}") from error
    if actual != wanted:
        raise CgroupError(f"devices.list is {sorted(actual)} after writing {sorted(wanted)}")
