"""Map each limit to its cgroup v1 and v2 control files, and compute the writes that change a group's limits.

A `CgroupSetting` lists its files for each version in the order in which the kernel accepts them. The list is empty if
that version lacks the feature. A node that has the files advertises the setting's name as a capability (see
scheduler/placement/requirements.py).

The sources are the kernel's Documentation/admin-guide/cgroup-v1 and cgroup-v2.rst.
"""

import os
from collections.abc import Callable, Iterator, Mapping

import msgspec

from node.host.cgroups.device_memory import DMEM
from node.host.cgroups.limits import DiskRate, Limits

Values = Mapping[str, str]
"""The desired content of a control file.

A single value has the key "". A file with keyed lines has one entry per line. An empty mapping means no limit.
"""
MEMORY_V1 = "memory.limit_in_bytes"
MEMSW_V1 = "memory.memsw.limit_in_bytes"
MEMORY_V2 = "memory.max"
QUOTA_V1 = "cpu.cfs_quota_us"


class ControlFile(msgspec.Struct, frozen=True):
    """A control file of a cgroup controller. The first of `names` that exists in the kernel is used."""

    controller: str
    names: tuple[str, ...]
    values: Callable[[Limits], Values]
    unlimited: str = "max"
    """The value that removes a limit."""
    optional: Callable[[Limits], bool] = lambda _: False
    """Returns whether the limits can be applied on a kernel that lacks this file."""
    weight: bool = False
    """Whether the value is relative to sibling groups, and therefore belongs in the payload's parent."""
    copy_to_children: bool = False
    """Whether the value is also written to child groups, because v1 applies only each group's own value."""
    child_value: Callable[[str], str] | None = None
    """Computes the value for child groups. The parent enforces the limit, but programs read their own group's file."""
    lift_in_children: str = ""
    """The file to set to unlimited (-1) in child groups while this file changes, because v1 does not let a child exceed
    its parent.
    """
    is_summed: bool = False
    """Whether the value is effective only as far as the ancestors provide it.

    Each ancestor then gets the sum of its children.
    """
    listed: bool = False
    """Whether the value is a list of numbers. v1 stores it in every descendant, as a subset of the parent's list."""
    may_be_ignored: bool = False
    """Whether some kernels have the file but ignore writes to it."""


class CgroupSetting(msgspec.Struct, frozen=True):
    """A kind of limit, with its control files on v1 and v2."""

    name: str
    v1: tuple[ControlFile, ...]
    v2: tuple[ControlFile, ...]


class ControlWrite(msgspec.Struct, frozen=True):
    """One value to write to a control file. `key` selects the line in a file that has keyed lines."""

    file: ControlFile
    key: str
    value: str
    optional: bool

    @property
    def text(self) -> str:
        if self.key:
            return f"{self.key} {self.value}"
        return self.value or "\n"

    @property
    def child_text(self) -> str | None:
        """The text to write to child groups, or None if they need no write."""
        if self.file.child_value is not None:
            return self.file.child_value(self.value)
        return self.text if self.file.copy_to_children else None

    def is_applied(self, actual: str) -> bool:
        """Return whether the file's content `actual` reflects this write. A key without a limit may have no line."""
        if self.file.listed:
            return not self.value or _parse_list(actual) == _parse_list(self.value)
        if not self.key:
            return actual.strip().removeprefix("default ") == self.value
        lines = dict(line.split(" ", 1) for line in actual.splitlines() if " " in line)
        if self.key not in lines and self.value == self.file.unlimited:
            return True
        return lines.get(self.key, "").split() == self.value.split()


def diff_writes(files: tuple[ControlFile, ...], old: Limits, new: Limits) -> Iterator[ControlWrite]:
    """Yield the writes to `files` that change the limits from `old` to `new`, in the order that the kernel requires."""
    for file in files:
        before = file.values(old)
        after = file.values(new)
        for key in sorted(before.keys() | after.keys()):
            if before.get(key) != after.get(key):
                yield ControlWrite(file, key, after.get(key, file.unlimited), file.optional(new))


def order_memory_writes(changes: list[ControlWrite], memsw_bytes: int) -> list[ControlWrite]:
    """Move v1's memory-plus-swap write before the memory write if the new memory limit exceeds `memsw_bytes`.

    The kernel rejects a memory limit above the current limit on memory plus swap.
    """
    names = [write.file.names[0] for write in changes]
    if MEMORY_V1 not in names or MEMSW_V1 not in names:
        return changes
    memory_position = names.index(MEMORY_V1)
    if int(changes[memory_position].value) > memsw_bytes:
        changes = list(changes)  # the caller's list is cached
        memsw_write = changes.pop(names.index(MEMSW_V1))
        changes.insert(memory_position, memsw_write)
    return changes


def _single_value(value: object) -> Values:
    """Return the content of a single-value file. None and 0 mean no limit."""
    return {"": str(value)} if value else {}


def _round_to_pages(size_bytes: int) -> int:
    page = os.sysconf("SC_PAGESIZE")
    return max(size_bytes // page, 1) * page if size_bytes else 0


PAYLOAD_MARGIN_BYTES = 8 * os.sysconf("SC_PAGESIZE")
"""The amount by which the payload's v1 memory limit is lower than the limit of the container's own group.

v1 counts an OOM kill only in the group whose limit was reached, not in its ancestors. The supervisor watches the
payload, which outlives the container, so the payload's limit must be reached first. Programs read the full limit from
the container's own group. The margin is the largest allocation that can trigger the OOM killer (2^3 pages), and is
smaller than the kernel's accounting error per core.
"""


def _memory_v1(limits: Limits) -> int:
    return max(_round_to_pages(limits.memory_bytes) - PAYLOAD_MARGIN_BYTES, 0)


def _memory_and_swap(limits: Limits) -> int:
    if not limits.memory_bytes:
        return 0
    return _memory_v1(limits) + _round_to_pages(limits.swap_bytes)


def _add_margin(value: str) -> str:
    return str(int(value) + PAYLOAD_MARGIN_BYTES)


def _weight(limits: Limits) -> int:
    """Return the v2 CPU weight, from 1 to 10000. A weight of 100 corresponds to one core."""
    if limits.cpu_weight:
        return limits.cpu_weight
    if not limits.cpu_milli:
        return 0
    return min(10_000, max(1, limits.cpu_milli // 10))


def _shares(limits: Limits) -> int:
    """Return the v1 CPU shares. 1024 shares correspond to one core, which is finer than v2's weight."""
    if limits.cpu_weight is None:
        if not limits.cpu_milli:
            return 0
        return min(262_144, max(2, limits.cpu_milli * 1024 // 1000))
    return max(2, limits.cpu_weight * 1024 // 100)


def _quota_us(limits: Limits) -> int:
    if limits.cpu_limit_milli is None:
        return 0
    return limits.cpu_limit_milli * limits.cpu_period_us // 1000


def _period_us(limits: Limits) -> int:
    return limits.cpu_period_us if limits.cpu_limit_milli is not None else 0


def _bandwidth(limits: Limits) -> str:
    if limits.cpu_limit_milli is None:
        return ""
    return f"{_quota_us(limits)} {limits.cpu_period_us}"


def _list(numbers: tuple[int, ...]) -> Values:
    return _single_value(",".join(map(str, numbers)))


def _parse_list(text: str) -> set[int]:
    numbers: set[int] = set()
    for part in filter(None, text.strip().split(",")):
        first, _, last = part.partition("-")
        numbers.update(range(int(first), int(last or first) + 1))
    return numbers


def _throttle(name: str, rate: Callable[[DiskRate], int]) -> ControlFile:
    def values(limits: Limits) -> Values:
        return {disk.device: str(rate(disk)) for disk in limits.disks if rate(disk)}

    return ControlFile("blkio", (f"blkio.throttle.{name}_device",), values, unlimited="0", copy_to_children=True)


def _io_max(limits: Limits) -> Values:
    def format_rates(disk: DiskRate) -> str:
        rates = {"rbps": disk.read_bytes, "wbps": disk.write_bytes, "riops": disk.read_ops, "wiops": disk.write_ops}
        return " ".join(f"{key}={rate or 'max'}" for key, rate in rates.items())

    return {disk.device: format_rates(disk) for disk in limits.disks}


def _device_memory(limits: Limits) -> Values:
    return {region: str(size_bytes) for region, size_bytes in limits.device_memory}


def _huge_page_file(page: str, suffix: str, unlimited: str) -> ControlFile:
    """Return the control file that limits huge pages of one size.

    Linux 5.7 and later can limit reservations, which is preferred: exceeding that limit makes `mmap` fail, whereas
    exceeding the usage limit kills the program when it touches the page (see hugetlb.rst).
    """

    def values(limits: Limits) -> Values:
        for limit in limits.huge_pages:
            if limit.page == page:
                page_count = limit.bytes // _PAGE_BYTES[page]
                return {"": str(page_count * _PAGE_BYTES[page])}
        return {}

    return ControlFile(
        "hugetlb", (f"hugetlb.{page}.rsvd.{suffix}", f"hugetlb.{page}.{suffix}"), values, unlimited=unlimited
    )


_PAGE_BYTES = {"64KB": 1 << 16, "2MB": 1 << 21, "16MB": 1 << 24, "32MB": 1 << 25, "512MB": 1 << 29, "1GB": 1 << 30}
"""The huge page sizes that exist on the various architectures."""
_UNLIMITED_V1 = "9223372036854771712"
"""The v1 value for "unlimited": the largest page-aligned number.

The kernel converts -1 to it, so writing it directly lets the value be verified.
"""

CGROUP_SETTINGS = (
    CgroupSetting(
        "memory",
        v1=(
            ControlFile(
                "memory",
                (MEMORY_V1,),
                lambda limits: _single_value(_memory_v1(limits)),
                unlimited=_UNLIMITED_V1,
                child_value=_add_margin,
            ),
        ),
        v2=(
            ControlFile(
                "memory",
                (MEMORY_V2,),
                lambda limits: _single_value(_round_to_pages(limits.memory_bytes)),
                child_value=str,
            ),
        ),
    ),
    CgroupSetting(
        "swap",
        v1=(
            ControlFile(
                "memory",
                (MEMSW_V1,),
                lambda limits: _single_value(_memory_and_swap(limits)),
                unlimited=_UNLIMITED_V1,
                optional=lambda limits: not limits.swap_bytes,
                child_value=_add_margin,
            ),
        ),
        v2=(
            ControlFile(
                "memory",
                ("memory.swap.max",),
                lambda limits: {"": str(_round_to_pages(limits.swap_bytes))} if limits.memory_bytes else {},
                optional=lambda limits: not limits.swap_bytes,
                child_value=str,
            ),
        ),
    ),
    CgroupSetting(
        "soft",
        v1=(
            ControlFile(
                "memory",
                ("memory.soft_limit_in_bytes",),
                lambda limits: _single_value(_round_to_pages(limits.memory_soft_bytes)),
                unlimited=_UNLIMITED_V1,
                child_value=str,
                may_be_ignored=True,
            ),
        ),
        v2=(
            ControlFile(
                "memory",
                ("memory.low",),
                lambda limits: _single_value(_round_to_pages(limits.memory_soft_bytes)),
                unlimited="0",
                child_value=str,
                is_summed=True,
            ),
        ),
    ),
    CgroupSetting(
        "high",
        v1=(),
        v2=(
            ControlFile(
                "memory",
                ("memory.high",),
                lambda limits: _single_value(_round_to_pages(limits.memory_high_bytes)),
                child_value=str,
            ),
        ),
    ),
    CgroupSetting(
        "swappiness",
        v1=(
            ControlFile(
                "memory",
                ("memory.swappiness",),
                lambda limits: {} if limits.swappiness is None else {"": str(limits.swappiness)},
                unlimited="60",
                copy_to_children=True,
            ),
        ),
        v2=(),
    ),
    CgroupSetting(
        "oom-group",
        v1=(),
        v2=(
            ControlFile(
                "memory",
                ("memory.oom.group",),
                lambda limits: _single_value(1 if limits.oom_group else 0),
                unlimited="0",
                optional=lambda _: True,  # On cgroup v1, the agent stops the task.
                child_value=str,
            ),
        ),
    ),
    CgroupSetting(
        "cpu",
        v1=(
            ControlFile(
                "cpu", ("cpu.shares",), lambda limits: _single_value(_shares(limits)), unlimited="1024", weight=True
            ),
        ),
        v2=(
            ControlFile(
                "cpu", ("cpu.weight",), lambda limits: _single_value(_weight(limits)), unlimited="100", weight=True
            ),
        ),
    ),
    CgroupSetting(
        "cpu-period",
        v1=(
            ControlFile(
                "cpu",
                ("cpu.cfs_period_us",),
                lambda limits: _single_value(_period_us(limits)),
                unlimited="100000",
                child_value=str,
                lift_in_children=QUOTA_V1,
            ),
            ControlFile(
                "cpu",
                (QUOTA_V1,),
                lambda limits: _single_value(_quota_us(limits)),
                unlimited="-1",
                child_value=str,
                lift_in_children=QUOTA_V1,
            ),
        ),
        v2=(
            ControlFile(
                "cpu",
                ("cpu.max",),
                lambda limits: _single_value(_bandwidth(limits)),
                unlimited="max 100000",
                child_value=str,
            ),
        ),
    ),
    CgroupSetting(
        "pids",
        v1=(ControlFile("pids", ("pids.max",), lambda limits: _single_value(limits.pids_max), child_value=str),),
        v2=(ControlFile("pids", ("pids.max",), lambda limits: _single_value(limits.pids_max), child_value=str),),
    ),
    CgroupSetting(
        "cpuset",
        v1=(
            ControlFile("cpuset", ("cpuset.cpus",), lambda limits: _list(limits.cores), unlimited="", listed=True),
            ControlFile(
                "cpuset", ("cpuset.mems",), lambda limits: _list(limits.memory_nodes), unlimited="", listed=True
            ),
        ),
        v2=(
            ControlFile("cpuset", ("cpuset.cpus",), lambda limits: _list(limits.cores), unlimited="", listed=True),
            ControlFile(
                "cpuset", ("cpuset.mems",), lambda limits: _list(limits.memory_nodes), unlimited="", listed=True
            ),
        ),
    ),
    CgroupSetting(
        "disk",
        v1=(
            _throttle("read_bps", lambda disk: disk.read_bytes),
            _throttle("write_bps", lambda disk: disk.write_bytes),
            _throttle("read_iops", lambda disk: disk.read_ops),
            _throttle("write_iops", lambda disk: disk.write_ops),
        ),
        v2=(ControlFile("io", ("io.max",), _io_max, unlimited="rbps=max wbps=max riops=max wiops=max"),),
    ),
    CgroupSetting(
        "disk-weight",
        v1=(
            ControlFile(
                "blkio",
                ("blkio.bfq.weight",),
                lambda limits: _single_value(limits.disk_weight),
                unlimited="100",
                weight=True,
            ),
        ),
        v2=(
            ControlFile(
                "io",
                ("io.bfq.weight", "io.weight"),
                lambda limits: _single_value(limits.disk_weight),
                unlimited="100",
                weight=True,
            ),
        ),
    ),
    *(
        CgroupSetting(
            f"hugetlb-{page}",
            v1=(_huge_page_file(page, "limit_in_bytes", _UNLIMITED_V1),),
            v2=(_huge_page_file(page, "max", "max"),),
        )
        for page in _PAGE_BYTES
    ),
    CgroupSetting(DMEM, v1=(), v2=(ControlFile(DMEM, ("dmem.max",), _device_memory),)),
    CgroupSetting(
        "net-class",
        v1=(
            ControlFile(
                "net_cls",
                ("net_cls.classid",),
                lambda limits: _single_value(limits.net_class),
                unlimited="0",
                copy_to_children=True,
            ),
        ),
        v2=(),
    ),
)
