"""A container's cgroup limits, fully resolved to the numbers and names that the kernel uses."""

from dataclasses import dataclass

import msgspec

PERIOD_US = 100_000


class DiskRate(msgspec.Struct, frozen=True):
    """The I/O limits per second for one disk. 0 means unlimited. `device` is MAJOR:MINOR of the whole disk."""

    device: str
    read_bytes: int = 0
    write_bytes: int = 0
    read_ops: int = 0
    write_ops: int = 0


class HugePageLimit(msgspec.Struct, frozen=True):
    """The limit for huge pages of one size. `page` is the kernel's name for the size, such as 2MB."""

    page: str
    bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ExtraLimits:
    """The less common limits. Zero, None or empty means unlimited, except that `swap_bytes=0` means no swap."""

    swap_bytes: int = 0
    memory_soft_bytes: int = 0
    memory_high_bytes: int = 0
    swappiness: int | None = None
    oom_group: bool = False
    cpu_weight: int | None = None
    """Overrides the weight that is derived from the CPU request. 100 corresponds to one core."""
    cpu_period_us: int = PERIOD_US
    cores: tuple[int, ...] = ()
    memory_nodes: tuple[int, ...] = ()
    disk_weight: int | None = None
    disks: tuple[DiskRate, ...] = ()
    huge_pages: tuple[HugePageLimit, ...] = ()
    net_class: int = 0
    """The class id in net_cls format: `major << 16 | minor`."""
    device_memory: tuple[tuple[str, int], ...] = ()
    """The bytes for each region of the `dmem` controller."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits(ExtraLimits):
    """All cgroup limits of a container.

    `memory_bytes` excludes swap. `cpu_milli` sets a relative weight, and `cpu_limit_milli` sets a hard cap.
    """

    memory_bytes: int = 0
    cpu_milli: int = 0
    cpu_limit_milli: int | None = None
    pids_max: int = 0
