"""The cgroup limits and rlimits of a task, other than memory, CPU and process count.

This module defines and validates the options. node/host/cgroups applies them on a host, and
scheduler/placement/requirements.py determines which nodes support them. Users refer to disks and devices by names that
an operator has defined, never by path.
"""

import re

from scheduler.model.spec.part import Part, require

UNLIMITED = -1
AMOUNT_MAX = 1 << 60
CORES_MAX = 4096
CPU_LIMIT_MILLI_MIN = 10
"""The minimum CPU limit with the default period. Lower limits are raised to this value."""
RLIMITS = (
    "as", "core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue", "nice", "nofile", "nproc", "rss", "rtprio",
    "rttime", "sigpending", "stack",
)  # fmt: skip
"""The resource names of setrlimit(2) in lowercase. The values have the same units as in setrlimit(2)."""
_NAME = re.compile(r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?")
_LIST = re.compile(r"\d{1,4}(-\d{1,4})?(,\d{1,4}(-\d{1,4})?)*", re.ASCII)
_CLASS = re.compile(r"([0-9a-f]{1,4}):([0-9a-f]{1,4})")
_PAGE = re.compile(r"([1-9]\d{0,3})(KB|MB|GB)", re.ASCII)
_PAGE_UNITS = {"KB": 1 << 10, "MB": 1 << 20, "GB": 1 << 30}


class DiskLimit(Part, frozen=True):
    """The read and write limits of one disk, per second. 0 means no limit."""

    disk: str = ""
    read_bytes: int = 0
    write_bytes: int = 0
    read_ops: int = 0
    write_ops: int = 0


class HugePages(Part, frozen=True):
    """The maximum number of bytes in huge pages of one size."""

    page: str
    bytes: int


class Rlimit(Part, frozen=True):
    """A per-process resource limit. A process can raise its `soft` limit up to `hard`. -1 means unlimited."""

    name: str
    soft: int
    hard: int | None = None

    @property
    def ceiling(self) -> int:
        """The hard limit, which defaults to the soft limit."""
        return self.soft if self.hard is None else self.hard


class Limits(Part, frozen=True):
    """The cgroup limits and rlimits of a container, other than memory, CPU and process count."""

    swap_bytes: int = 0
    memory_soft_bytes: int = 0
    memory_high_bytes: int = 0
    swappiness: int | None = None
    oom_group: bool = False
    guaranteed: bool = False
    cpu_weight: int | None = None
    cpu_period_us: int = 100_000
    cores: str = ""
    exclusive_cores: int = 0
    memory_nodes: str = ""
    disk_weight: int | None = None
    disks: tuple[DiskLimit, ...] = ()
    devices: tuple[str, ...] = ()
    huge_pages: tuple[HugePages, ...] = ()
    net_class: str = ""
    rlimits: tuple[Rlimit, ...] = ()


def check(limits: Limits) -> None:
    _check_memory(limits)
    _check_cpu(limits)
    _check_disks(limits)
    _check_names(limits)
    _check_net(limits)
    _check_rlimits(limits.rlimits)


def _check_memory(limits: Limits) -> None:
    for field in ("swap_bytes", "memory_soft_bytes", "memory_high_bytes"):
        value = getattr(limits, field)
        require(0 <= value <= AMOUNT_MAX, f"limits.{field}", value, "Use a positive number of bytes, or 0 for none.")
    swappiness = limits.swappiness
    require(
        swappiness is None or 0 <= swappiness <= 100, "limits.swappiness", swappiness, "Use a number from 0 to 100."
    )
    sizes = [pages.page for pages in limits.huge_pages]
    require(len(set(sizes)) == len(sizes), "limits.huge_pages", ", ".join(sizes), "List each page size only once.")
    for pages in limits.huge_pages:
        page = _PAGE.fullmatch(pages.page)
        require(page, "limits.huge_pages.page", pages.page, "Use a page size such as 2MB or 1GB.")
        is_multiple = page is not None and pages.bytes % (int(page[1]) * _PAGE_UNITS[page[2]]) == 0
        expected = f"Use a non-negative multiple of the page size, {pages.page}."
        require(is_multiple and 0 <= pages.bytes <= AMOUNT_MAX, "limits.huge_pages.bytes", pages.bytes, expected)


def _check_cpu(limits: Limits) -> None:
    weight = limits.cpu_weight
    period = limits.cpu_period_us
    require(
        weight is None or 1 <= weight <= 10_000,
        "limits.cpu_weight",
        weight,
        "Use a number from 1 to 10000. One core corresponds to 100.",
    )
    require(1_000 <= period <= 1_000_000, "limits.cpu_period_us", period, "Use 1000 to 1000000 microseconds.")
    for field in ("cores", "memory_nodes"):
        text = getattr(limits, field)
        require(
            not text or parse_cpu_list(text),
            f"limits.{field}",
            text,
            "Use a list of numbers below 4096, such as 0-3,8.",
        )
    count = limits.exclusive_cores
    require(0 <= count <= CORES_MAX, "limits.exclusive_cores", count, f"Use a number from 0 to {CORES_MAX}.")
    require(
        not (count and limits.cores),
        "limits.cores",
        limits.cores,
        "This option cannot be combined with exclusive_cores.",
    )


def _check_disks(limits: Limits) -> None:
    weight = limits.disk_weight
    require(
        weight is None or 1 <= weight <= 1_000,
        "limits.disk_weight",
        weight,
        "Use a number from 1 to 1000. The normal weight is 100.",
    )
    disks = [disk.disk for disk in limits.disks]
    require(
        len(disks) <= 8 and len(set(disks)) == len(disks),
        "limits.disks",
        ", ".join(disks),
        "List at most 8 disks, each only once.",
    )
    for disk in limits.disks:
        require(
            not disk.disk or _NAME.fullmatch(disk.disk),
            "limits.disks.disk",
            disk.disk,
            "Use the name of a disk that an operator has defined.",
        )
        rates = ("read_bytes", "write_bytes", "read_ops", "write_ops")
        for field in rates:
            value = getattr(disk, field)
            require(
                0 <= value <= AMOUNT_MAX,
                f"limits.disks.{field}",
                value,
                "Use a positive rate per second, or 0 for no limit.",
            )
        require(
            any(getattr(disk, field) for field in rates),
            "limits.disks",
            disk.disk,
            "Set at least one rate for the disk.",
        )


def _check_names(limits: Limits) -> None:
    devices = limits.devices
    require(
        len(devices) <= 16 and len(set(devices)) == len(devices),
        "limits.devices",
        devices,
        "List at most 16 devices, each only once.",
    )
    for name in devices:
        require(_NAME.fullmatch(name), "limits.devices", name, "Use a device name such as fuse, not a path.")


def _check_net(limits: Limits) -> None:
    text = limits.net_class
    require(
        not text or _CLASS.fullmatch(text), "limits.net_class", text, "Use a hexadecimal traffic class such as 1:10."
    )


def _check_rlimits(rlimits: tuple[Rlimit, ...]) -> None:
    names = [rlimit.name for rlimit in rlimits]
    require(len(set(names)) == len(names), "limits.rlimits", ", ".join(names), "List each limit only once.")
    for rlimit in rlimits:
        require(rlimit.name in RLIMITS, "limits.rlimits.name", rlimit.name, f"Use one of: {', '.join(RLIMITS)}.")
        for value in (rlimit.soft, rlimit.ceiling):
            require(
                UNLIMITED <= value <= AMOUNT_MAX,
                f"limits.rlimits.{rlimit.name}",
                value,
                "Use a non-negative number, or -1 for unlimited.",
            )
        ordered = rlimit.ceiling == UNLIMITED or UNLIMITED < rlimit.soft <= rlimit.ceiling
        require(
            ordered,
            f"limits.rlimits.{rlimit.name}",
            f"{rlimit.soft}:{rlimit.ceiling}",
            "The soft limit must not exceed the hard limit.",
        )


def cpu_limit_milli_min(period_us: int) -> int:
    """Return the minimum CPU limit for a period. The kernel rejects quotas below one millisecond."""
    one_millisecond_milli = -(-1_000_000 // period_us)  # The division rounds up.
    return max(CPU_LIMIT_MILLI_MIN, one_millisecond_milli)


def parse_cpu_list(text: str) -> tuple[int, ...]:
    """Parse a list such as "0-3,8" into sorted numbers. Return () if it is malformed or has a number above 4095."""
    if not _LIST.fullmatch(text):
        return ()
    numbers: set[int] = set()
    for part in text.split(","):
        first_text, _, last_text = part.partition("-")
        first = int(first_text)
        last = int(last_text or first_text)
        if last >= CORES_MAX or last < first:
            return ()
        numbers.update(range(first, last + 1))
    return tuple(sorted(numbers))


def class_number(text: str) -> int:
    """Convert a traffic class such as "1:10" into the kernel's class ID, 0x00010010."""
    match = _CLASS.fullmatch(text)
    if match is None:
        return 0
    major, minor = match.groups()
    return int(major, 16) << 16 | int(minor, 16)
