"""Discover devices that are assigned individually, such as GPUs, and track which container has each.

This module parses the device syntax of `resources.extra`. Assignments are stored in a file, so that a restarted agent
never assigns a device twice.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from node.base import logs
from node.base.host.devices.cdi import DEVICE, KIND, DeviceKind, Edits, device_file
from node.base.host.durable_file import write_durably
from node.base.host.errors import HostError

GPU = "gpu"
TYPE = r"[A-Za-z0-9][A-Za-z0-9._-]{0,30}"
PATHS = r"/dev/[^\s:+]+(?:\+/dev/[^\s:+]+)*"
INSTANCE = rf"(?:{TYPE}:)?(?:{PATHS}|{KIND}(?:={DEVICE})?)"
"""Matches one device entry, such as `/dev/fpga0`, `a100:/dev/nvidia0`, `/dev/dri/card0+/dev/dri/renderD128`,
`nvidia.com/gpu=0` or `t4:nvidia.com/gpu`.
"""
COMPANION_DEVICES = {
    "/dev/nvidia": ("/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools", "/dev/nvidia-modeset"),
    "/dev/dri/": ("/dev/kfd",),
}
"""The additional device files that a device without a CDI spec gets if they exist, by the prefix of its path."""
REQUIRED_COMPANIONS = ("/dev/nvidiactl", "/dev/nvidia-uvm")
_ENTRY = re.compile(rf"(?:({TYPE}):)?(.+)")

log = logs.get("devices")


class DevicesUnavailable(HostError):
    """The requested devices are missing or assigned to other containers."""


class DeviceInstance(msgspec.Struct, frozen=True):
    """One assignable device of a resource."""

    source: str
    """The device's path or CDI name, which also identifies its vendor."""
    type: str
    """The device's type, such as "a100", or "" if it has none."""
    edits: Edits

    @property
    def withdrawal_reason(self) -> str:
        """The reason why the device is not offered, or "" if it is."""
        missing = self.edits.missing
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        return f"missing {missing[0]}{more}" if missing else ""


Instances = Mapping[str, Sequence[DeviceInstance]]
"""The devices of each resource, by resource name."""


def read_instances(
    extra: Mapping[str, str], kinds: Mapping[str, DeviceKind], *, find: bool
) -> dict[str, list[DeviceInstance]]:
    """Return the usable devices of each resource that has any. The arguments are those of `describe_instances`."""
    return usable(describe_instances(extra, kinds, find=find))


def usable(described: Instances) -> dict[str, list[DeviceInstance]]:
    """Return the devices that have all their files, and log the others.

    A program that finds no driver may fall back to the CPU, so its job would succeed slowly instead of failing.
    """
    offered: dict[str, list[DeviceInstance]] = {}
    for name, instances in described.items():
        for each in instances:
            if each.withdrawal_reason:
                log.warning("a device is withdrawn", resource=name, device=each.source, why=each.withdrawal_reason)
            else:
                offered.setdefault(name, []).append(each)
    return offered


def describe_instances(extra: Mapping[str, str], kinds: Mapping[str, DeviceKind], *, find: bool) -> Instances:
    """Return the devices of each resource, including those with missing files.

    If `find` is true and `extra` does not configure `gpu`, the GPUs in the host's CDI files are added.
    """
    by_name = {
        name: [each for entry in text.split() for each in _instances(name, entry, kinds)]
        for name, text in extra.items()
        if not text.isdigit()
    }
    if find and GPU not in extra:
        by_name[GPU] = [each for kind in _gpus(kinds) for each in _instances(GPU, kind, kinds)]
    return by_name


def _gpus(kinds: Mapping[str, DeviceKind]) -> list[str]:
    """Return the CDI kinds that are GPUs, without kinds that describe the same devices again.

    NVIDIA's Kubernetes operator writes up to four kinds, one of which treats all GPUs as one device. The kind that
    distinguishes the most devices is used.
    """
    singles = {name: kind.individual_devices() for name, kind in kinds.items() if name.endswith(f"/{GPU}")}
    chosen: list[str] = []
    seen: set[str] = set()
    for name in sorted(singles, key=lambda each: (-len(singles[each]), len(each), each)):
        files = [file for each in singles[name] for file in kinds[name].devices[each].devices]
        numbers = {file.rule.rpartition(" ")[0] for file in files}
        if not numbers & seen:
            chosen.append(name)
        seen |= numbers
    return sorted(chosen)


def _instances(name: str, entry: str, kinds: Mapping[str, DeviceKind]) -> Iterable[DeviceInstance]:
    match = _ENTRY.fullmatch(entry)
    assert match is not None
    type, source = match[1] or "", match[2]
    if source.startswith("/"):
        yield DeviceInstance(source, type, _edits_for_paths(source.split("+"), kinds))
        return
    kind_name, equals, device = source.partition("=")
    kind = kinds.get(kind_name)
    if kind is None or (equals and device not in kind.devices):
        known = ", ".join(sorted(kinds)) or "none"
        log.warning(
            "ignoring a configured resource",
            resource=name,
            why=f"no CDI file describes {source} (known kinds: {known})",
        )
        return
    for each in [device] if equals else kind.individual_devices():
        yield DeviceInstance(f"{kind_name}={each}", type, kind.edits_of(each))


def _edits_for_paths(paths: Sequence[str], kinds: Mapping[str, DeviceKind]) -> Edits:
    """Return the edits of a device that is configured by its files, with its driver if a CDI spec describes it."""
    files = {path: device_file(path) for path in paths}
    own = Edits(tuple(filter(None, files.values())), missing=tuple(path for path in paths if files[path] is None))
    described = [
        (len(edits.devices), len(name), kind.edits_of(device))
        for name, kind in kinds.items()
        for device, edits in ((device, kind.devices[device]) for device in kind.individual_devices())
        if _own_files(edits) & {paths[0]} and _own_files(edits) <= set(paths)
    ]
    if described:
        driver = min(described, key=lambda each: each[:2])[2]
        known = {each.path for each in driver.devices}
        return driver + Edits(tuple(each for each in own.devices if each.path not in known), missing=own.missing)
    names = (
        each for start, companions in COMPANION_DEVICES.items() if paths[0].startswith(start) for each in companions
    )
    more = {path: device_file(path) for path in names}
    missing = tuple(path for path, device in more.items() if device is None and path in REQUIRED_COMPANIONS)
    return own + Edits(tuple(filter(None, more.values())), missing=missing)


def _own_files(edits: Edits) -> set[str]:
    """Return the files that identify a CDI device. A spec for all GPUs together or for a MIG slice has several."""
    paths = {str(each.path) for each in edits.devices}
    return {each for each in paths if not each.startswith("/dev/dri/")} or paths


def amounts(extra: Mapping[str, str], instances: Instances) -> dict[str, int]:
    """Return the amount of each resource, and of each of its types under a name such as `gpu/a100`."""
    counts = Counter({name: int(text) for name, text in extra.items() if text.isdigit() and int(text)})
    for name, each in instances.items():
        counts.update(name for _ in each)
        counts.update(f"{name}/{instance.type}" for instance in each if instance.type)
    return dict(counts)


def rules(instances: Instances) -> list[str]:
    return sorted({file.rule for devices in instances.values() for each in devices for file in each.edits.devices})


class DevicePool:
    """Tracks which devices are assigned to each container."""

    def __init__(self, path: Path, instances: Instances) -> None:
        """Load the assignments. Raises HostError if the file cannot be read."""
        self.instances = instances
        self._path = path
        self._owned = self._read()

    def _read(self) -> dict[str, dict[str, list[str]]]:
        try:
            record: dict[str, dict[str, list[str]]] = json.loads(self._path.read_text())
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            raise HostError(f"Cannot read the device assignments in {self._path}: {error}.") from error
        return record

    def acquire(self, holder: str, requested: Mapping[str, int]) -> dict[str, list[DeviceInstance]]:
        """Assign devices to a container, or return the devices that it already has.

        `requested` has the form of a job's request, in which `gpu` is the total over all types. This call blocks until
        the assignment is durable. Raises DevicesUnavailable if too few devices are free, and HostError if an assigned
        device is no longer configured.
        """
        if holder not in self._owned:
            chosen = {name: self._choose(name, requested) for name in self.instances if requested.get(name)}
            self._write(
                {**self._owned, holder: {name: [each.source for each in devices] for name, devices in chosen.items()}}
            )
        return {name: [self._find(name, source) for source in devices] for name, devices in self._owned[holder].items()}

    def release(self, holder: str) -> None:
        """Release a container's devices. This call is idempotent, and blocks for an fsync if there were any.

        A write error is ignored. The next agent releases the devices again, because the container no longer exists.
        """
        if holder in self._owned:
            owned = {name: devices for name, devices in self._owned.items() if name != holder}
            with suppress(OSError):
                self._write(owned)
            self._owned = owned

    def holders(self) -> tuple[str, ...]:
        return tuple(self._owned)

    def sources_of(self, holder: str, name: str) -> Sequence[str]:
        """Return the paths or CDI names of a container's devices of one resource."""
        return self._owned.get(holder, {}).get(name, ())

    def index_of(self, name: str, instance: DeviceInstance) -> int:
        return next(index_of for index_of, each in enumerate(self.instances[name]) if each.source == instance.source)

    def _find(self, name: str, source: str) -> DeviceInstance:
        instance = next((each for each in self.instances.get(name, ()) if each.source == source), None)
        if instance is None:
            raise HostError(f"Device {source} is no longer configured on this node ({name} in resources.extra).")
        return instance

    def _choose(self, name: str, requested: Mapping[str, int]) -> list[DeviceInstance]:
        taken = {source for devices in self._owned.values() for source in devices.get(name, ())}
        free = [each for each in self.instances[name] if each.source not in taken]
        chosen: list[DeviceInstance] = []
        for each, count in requested.items():
            if each.startswith(f"{name}/"):
                devices = [device for device in free if device.type == each.partition("/")[2]][:count]
                _require(len(devices) == count, each, count)
                chosen += devices
        rest = [each for each in free if each not in chosen]
        free_by_type = Counter(each.type for each in rest)
        rest.sort(key=lambda each: -free_by_type[each.type])  # prefer the type with the most free devices
        chosen += rest[: requested[name] - len(chosen)]
        _require(len(chosen) >= requested[name], name, requested[name])
        return sorted(chosen, key=self.instances[name].index)

    def _write(self, owned: dict[str, dict[str, list[str]]]) -> None:
        write_durably(self._path, json.dumps(owned).encode())
        self._owned = owned


def _require(enough: bool, name: str, count: int) -> None:
    if not enough:
        raise DevicesUnavailable(f"Cannot assign {count} of resource {name}: not enough devices are free.")
