"""Restricts devices with v1's device controller: the root group allows a few, and each container some of these.

On v2 a BPF program does this, which LXC loads; there only the list of rules is taken from here. A v1 group never allows
what its parent denies, so the root group allows what any container of the node may be granted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from node.base.host.cgroups.files import CgroupError, read, write

DEVICES = ("c 1:3", "c 1:5", "c 1:7", "c 1:8", "c 1:9", "c 5:0", "c 5:1", "c 5:2", "c 136:*")
"""null zero full random urandom tty console ptmx pts/*: all else is denied."""
_ALL = "a *:* rwm"


def restrict_root(path: Path, grantable: Sequence[str]) -> None:
    """v1 takes "all" only before there are groups below; with them it has been done. Rules: "c 10:229 rwm"."""
    if _ALL in read(path / "devices.list"):
        write(path / "devices.deny", "a")
        for device in DEVICES:
            write(path / "devices.allow", f"{device} rwm")
    for rule in grantable:
        write(path / "devices.allow", rule)


def merge_rules(rules: Iterable[str]) -> set[str]:
    """Return rules with one for each device, as the kernel keeps them. A grant may repeat one of the usual devices."""
    letters: dict[str, str] = {}
    for device, _, access in (rule.rpartition(" ") for rule in rules):
        letters[device] = letters.get(device, "") + access
    return {f"{device} {''.join(each for each in 'rwm' if each in access)}" for device, access in letters.items()}


def restrict(path: Path, granted: Sequence[str]) -> None:
    """Allow a container's group only the usual devices and those it is granted. Raises CgroupError."""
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
