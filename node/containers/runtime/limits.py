"""A container's additional limits, such as devices and rlimits, and helpers to apply them to running processes."""

import os
import resource
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from node.host.cgroups import ExtraLimits
from node.host.devices.cdi import Device
from node.host.durable_file import closing_fd
from scheduler.model.spec.limits import UNLIMITED, Rlimit


@dataclass(frozen=True, slots=True)
class AdditionalLimits:
    """The limits other than memory, CPU and process count: cgroup limits, device access and per-process rlimits."""

    groups: ExtraLimits = field(default_factory=ExtraLimits)
    devices: tuple[Device, ...] = ()
    rlimits: tuple[Rlimit, ...] = ()


def find_rlimit_mismatch(rlimits: Iterable[Rlimit], pid: int) -> str | None:
    """Describe the first rlimit of a process that differs from `rlimits`. Return None if all match or it has exited."""
    # Without CAP_SYS_RESOURCE, the limits of a process that has changed its user cannot be read.
    with suppress(ProcessLookupError, PermissionError):
        for rlimit in rlimits:
            soft, hard = resource.prlimit(pid, _number(rlimit.name))
            if (soft, hard) != _pair(rlimit):
                return f"rlimit {rlimit.name} is {soft}:{hard} instead of {rlimit.soft}:{rlimit.ceiling}"
    return None


def set_rlimits(rlimits: Iterable[Rlimit], pids: Iterable[int]) -> None:
    """Set rlimits on each process, skipping processes that have exited.

    Raises PermissionError, which names the limit that could not be set, or ValueError.
    """
    for pid in pids:
        with suppress(ProcessLookupError):
            for rlimit in rlimits:
                _set(pid, rlimit)


def _set(pid: int, rlimit: Rlimit) -> None:
    try:
        resource.prlimit(pid, _number(rlimit.name), _pair(rlimit))
    except PermissionError:
        _, hard = resource.prlimit(pid, _number(rlimit.name))
        raise PermissionError(
            f"cannot raise {rlimit.name} above {hard} for running processes, because the agent lacks CAP_SYS_RESOURCE"
        ) from None


def update_oom_scores(pids: Iterable[int], old: int, new: int) -> bool:
    """Change the oom_score_adj of processes from `old` to `new`, and return whether any process was changed.

    A process with a different value has set it itself, and is left unchanged.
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
    """Return the agent's own hard limit, which no container can exceed, or UNLIMITED."""
    _, hard = resource.getrlimit(_number(name))
    return UNLIMITED if hard == resource.RLIM_INFINITY else hard


def _number(name: str) -> int:
    return int(_NUMBERS[name])


_KNOWN_TO_PYTHON = (
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "sigpending",
    "stack",
)
_NUMBERS = {"locks": 10, "rttime": 15}
_NUMBERS |= {name: getattr(resource, f"RLIMIT_{name.upper()}") for name in _KNOWN_TO_PYTHON}
"""The kernel's rlimit numbers. Python has no constants for `locks` and `rttime`."""


def _pair(rlimit: Rlimit) -> tuple[int, int]:
    def to_kernel_value(value: int) -> int:
        return resource.RLIM_INFINITY if value == UNLIMITED else value

    return to_kernel_value(rlimit.soft), to_kernel_value(rlimit.ceiling)
