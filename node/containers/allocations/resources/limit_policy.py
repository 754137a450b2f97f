"""Translate a job's limits into runtime limits for this node, applying the operator's defaults and maxima.

Disk and device names are resolved to device numbers. This module also generates the labels that advertise the node's
supported limits. Placement follows those labels, so a rejection here means that something changed after the task was
placed.
"""

import os
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from node.base import logs
from node.base.errors import InvalidConfig, NodeError
from node.config.limit_syntax import parse_amount, parse_bounds, parse_rates
from node.config.limits import LimitsSection as Settings
from node.containers.runtime.limits import AdditionalLimits, hard_maximum
from node.containers.runtime.spec import Feature
from node.host.cgroups import DiskRate, ExtraLimits, HugePageLimit
from node.host.devices.block_devices import scheduler, whole_disk
from node.host.devices.cdi import Device
from node.host.devices.cores import cores_by_memory_node
from node.host.devices.shared_devices import devices_at
from scheduler.model.spec.limits import RLIMITS, UNLIMITED, Limits, Rlimit, class_number, parse_cpu_list
from scheduler.placement.requirements import (
    ACCOUNTING,
    CORE,
    DEVICES,
    DISK,
    DISKS,
    ELEMENT_DEPENDENCIES,
    FREEZE,
    GUARANTEED,
    LIMITS,
    MAXIMUM,
    MEMORY_NODE,
    TIME,
    ULIMITS,
    rlimit_maximum,
)

log = logs.get("limits")


class NotOffered(NodeError):
    """This node does not have a disk, device or other resource that a job requires."""


class LimitPolicy(msgspec.Struct, frozen=True):
    """A node's limit settings, which are constant while the agent runs.

    In `disks`, the key "" is the data directory's disk.
    """

    disks: Mapping[str, str] = msgspec.field(default_factory=dict)
    devices: Mapping[str, tuple[Device, ...]] = msgspec.field(default_factory=dict)
    rates: Mapping[str, int] = msgspec.field(default_factory=dict)
    rlimits: tuple[Rlimit, ...] = ()
    maxima: Mapping[str, int] = msgspec.field(default_factory=dict)

    def limits(self, requested: Limits, features: frozenset[Feature]) -> AdditionalLimits:
        """Return a container's additional limits. Exclusive cores are not chosen here.

        The operator's defaults apply only if the runtime can enforce them. Raises NotOffered for an unknown disk or
        device.
        """
        overridden = {rlimit.name for rlimit in requested.rlimits}
        defaults = self.rlimits if "rlimits" in features else ()
        return AdditionalLimits(
            groups=self._groups(requested, self.rates if "limits" in features else {}),
            devices=tuple(dict.fromkeys(file for name in requested.devices for file in self._device_files(name))),
            rlimits=(*(rlimit for rlimit in defaults if rlimit.name not in overridden), *requested.rlimits),
        )

    def _groups(self, requested: Limits, rates: Mapping[str, int]) -> ExtraLimits:
        return ExtraLimits(
            swap_bytes=requested.swap_bytes,
            memory_soft_bytes=requested.memory_soft_bytes,
            memory_high_bytes=requested.memory_high_bytes,
            swappiness=requested.swappiness,
            oom_group=requested.oom_group,
            cpu_weight=requested.cpu_weight,
            cpu_period_us=requested.cpu_period_us,
            cores=parse_cpu_list(requested.cores),
            memory_nodes=parse_cpu_list(requested.memory_nodes),
            disk_weight=requested.disk_weight,
            disks=tuple(self._rates(requested, rates)),
            huge_pages=tuple(HugePageLimit(pages.page, pages.bytes) for pages in requested.huge_pages),
            net_class=class_number(requested.net_class),
        )

    def _rates(self, requested: Limits, defaults: Mapping[str, int]) -> Iterator[DiskRate]:
        limits_data_disk = any(not disk.disk for disk in requested.disks)
        if defaults and "" in self.disks and not limits_data_disk:
            yield DiskRate(self.disks[""], **defaults)
        for disk in requested.disks:
            if disk.disk not in self.disks:
                raise NotOffered(
                    f"this node cannot limit I/O on {'disk ' + disk.disk if disk.disk else 'its data disk'}"
                )
            yield DiskRate(self.disks[disk.disk], disk.read_bytes, disk.write_bytes, disk.read_ops, disk.write_ops)

    def _device_files(self, name: str) -> tuple[Device, ...]:
        if name not in self.devices:
            raise NotOffered(f"this node has no device {name} (limits.devices)")
        return self.devices[name]

    def labels(self, abilities: frozenset[str]) -> dict[str, str]:
        """Return the labels that advertise the supported limits, given the runtime's `abilities`.

        Empty labels are omitted.
        """
        supported = set(abilities)
        if "memory" in supported:  # Where the kernel kills only one process, the agent stops the others.
            supported.add("oom-group")
        if "" not in self.disks:
            supported.discard("disk")
        if scheduler(self.disks.get("", "")) != "bfq":  # with other schedulers the file has no effect
            supported.discard("disk-weight")
        huge_pages = {feature for feature in supported if feature.startswith("hugetlb-")}
        names_by_label = {LIMITS: (supported & ADVERTISED) | huge_pages}
        if "disk" in abilities:
            names_by_label[DISKS] = {name for name in self.disks if name}
        if "rlimits" in abilities:
            names_by_label[DEVICES] = set(self.devices)
        labels = {label: ",".join(sorted(names)) for label, names in names_by_label.items() if names}
        return {**labels, **{f"{MAXIMUM}{name}": str(maximum) for name, maximum in self.maxima.items()}}


ADVERTISED = frozenset(
    ("swap", "soft", "high", "swappiness", "oom-group", "cpu-period", "cpuset", "disk", "disk-weight", "net-class")
) | {"rlimits", FREEZE, GUARANTEED, TIME, ACCOUNTING, ELEMENT_DEPENDENCIES, ULIMITS}
"""The abilities to advertise. Memory, CPU and process count are omitted, because every node supports them."""


def read_policy(settings: Settings, data_directory: Path) -> LimitPolicy:
    """Return the policy from the configuration and the host. A missing device is logged and omitted.

    Raises InvalidConfig for invalid settings.
    """
    cores = cores_by_memory_node()
    maxima = {"swap": settings.swap_bytes_max, CORE: max(map(max, cores.values())), MEMORY_NODE: max(cores)}
    space = os.statvfs(data_directory)
    maxima[DISK] = space.f_blocks * space.f_frsize
    for name in RLIMITS:
        maximum = _maximum(settings, name)
        if maximum != UNLIMITED:
            maxima[rlimit_maximum(name)] = maximum
    return LimitPolicy(
        disks=dict(_disks(settings, data_directory)),
        devices=dict(_devices(settings)),
        rates=parse_rates(settings.disk_rates, "limits.disk_rates") if settings.disk_rates else {},
        rlimits=tuple(_rlimit(name, text) for name, text in sorted(settings.rlimits.items())),
        maxima=maxima,
    )


def _maximum(settings: Settings, name: str) -> int:
    agent_limit = hard_maximum(name)
    if name not in settings.rlimits_max:
        return agent_limit
    requested = parse_amount(name, settings.rlimits_max[name], f"limits.rlimits_max.{name}")
    return min((limit for limit in (agent_limit, requested) if limit != UNLIMITED), default=UNLIMITED)


def _rlimit(name: str, text: str) -> Rlimit:
    soft, hard = parse_bounds(name, text, f"limits.rlimits.{name}")
    return Rlimit(name=name, soft=soft, hard=hard)


def _disks(settings: Settings, data_directory: Path) -> Iterator[tuple[str, str]]:
    data_disk = whole_disk(data_directory)
    if data_disk is not None:
        yield "", data_disk
    for name, text in settings.disks.items():
        disk = whole_disk(Path(text)) if text.startswith("/") else None
        if disk is None:
            raise InvalidConfig(f"limits.disks.{name}", text, "Use a disk such as /dev/sda, or a path on a disk.")
        yield name, disk


def _devices(settings: Settings) -> Iterator[tuple[str, tuple[Device, ...]]]:
    for name, text in settings.devices.items():
        path, _, access = text.partition(":")
        if not path.startswith("/dev/") or ".." in path or set(access) - set("rwm"):
            raise InvalidConfig(
                f"limits.devices.{name}",
                text,
                "Use a path below /dev, optionally followed by an access mode such as :rw.",
            )
        try:
            status = os.stat(path)
        except OSError as error:
            log.warning("ignoring a configured device", device=name, why=f"{path}: {error.strerror}")
            continue
        files = devices_at(Path(path), access or "rw")
        if files:
            yield name, tuple(Device(file.path, file.rule) for file in files)
        elif stat.S_ISDIR(status.st_mode):
            log.warning("ignoring a configured device", device=name, why=f"{path} contains no device files")
        else:
            raise InvalidConfig(
                f"limits.devices.{name}", text, "The path must be a device file or a directory of them."
            )
