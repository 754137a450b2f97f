"""A container's limits beyond memory, CPU and process count: devices, rlimits and others.

Owns the values, and sets and checks rlimits of running processes. May not know who asked, nor LXC.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from node.base.host.cgroups import ExtraLimits
from node.base.host.devices.cdi import Device
from node.base.host.durable_file import closing_fd
from scheduler.model.spec.limits import UNLIMITED, Rlimit


@dataclass(frozen=True, slots=True)
class AdditionalLimits:
    """Limits set by control groups, by the device filter, and for each process."""

    groups: ExtraLimits = field(default_factory=ExtraLimits)
    devices: tuple[Device, ...] = ()
    rlimits: tuple[Rlimit, ...] = ()


def find_rlimit_mismatch(rlimits: Iterable[Rlimit], pid: int) -> str | None:
    """Return what is wrong with a process's rlimits, if anything; a process that is gone has nothing wrong."""
    with suppress(ProcessLookupError):
        for each in rlimits:
            actual = resource.prlimit(pid, _number(each.name))
            if actual != _pair(each):
                return f"rlimit {each.name} is {actual[0]}:{actual[1]} instead of {each.soft}:{each.ceiling}"
    return None


def set_rlimits(rlimits: Iterable[Rlimit], pids: Iterable[int]) -> None:
    """Set rlimits on each process, except those that have just ended.

    Raises PermissionError with the limit that could not be set, ValueError.
    """
    for pid in pids:
        with suppress(ProcessLookupError):
            for each in rlimits:
                _set(pid, each)


def _set(pid: int, rlimit: Rlimit) -> None:
    try:
        resource.prlimit(pid, _number(rlimit.name), _pair(rlimit))
    except PermissionError:
        hard = resource.prlimit(pid, _number(rlimit.name))[1]
        raise PermissionError(
            f"cannot raise {rlimit.name} above {hard} for running processes, because the agent lacks CAP_SYS_RESOURCE"
        ) from None


def update_oom_scores(pids: Iterable[int], old: int, new: int) -> bool:
    """Change the oom_score_adj of processes from `old` to `new`; return whether any was changed.

    A process with another value has set it itself, and keeps it.
    """
    changed = False
    for pid in pids:
        file = f"/proc/{pid}/oom_score_adj"
        with suppress(FileNotFoundError, ProcessLookupError):
            with open(file, encoding="ascii") as current:
                if int(current.read()) != old:
                    continue
            with closing_fd(os.open(file, os.O_WRONLY | os.O_CLOEXEC)) as descriptor:
                os.write(descriptor, str(new).encode())
            changed = True
    return changed


def hard_maximum(name: str) -> int:
    """The agent's own hard limit, which no container can pass; UNLIMITED where there is none."""
    return resource.getrlimit(_number(name))[1]


def _number(name: str) -> int:
    return int(_NUMBERS[name])


_NUMBERS = {"locks": 10, "rttime": 15} | {
    name: getattr(resource, f"RLIMIT_{name.upper()}")
    for name in (
        *("as", "core", "cpu", "data", "fsize", "memlock", "msgqueue", "nice", "nofile", "nproc", "rss", "rtprio"),
        *("sigpending", "stack"),
    )
}
"""The kernel's numbers; Python has no names for the first two."""


def _pair(rlimit: Rlimit) -> tuple[int, int]:
    def to_kernel_value(value: int) -> int:
        return resource.RLIM_INFINITY if value == UNLIMITED else value

    return to_kernel_value(rlimit.soft), to_kernel_value(rlimit.ceiling)
