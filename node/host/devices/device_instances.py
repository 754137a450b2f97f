"""Discover devices that are assigned individually, such as GPUs.

This module parses the device syntax of `resources.extra`.
"""

import itertools
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from node.base import logs
from node.host.devices.cdi import DEVICE, KIND, DeviceKind, Edits, device_file
from node.host.devices.device_files import DRM, NVIDIA_GPU, identifying, is_slice, named, overlap, whole_device
from node.host.devices.gpu_facts import AMD, gpu_facts
from node.host.devices.nvidia_driver import UNLISTED, DriverView
from node.host.errors import HostError
from scheduler.model.report import REASON_CHARS_MAX, Withdrawal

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
UNNUMBERED = -1
_ENTRY = re.compile(rf"(?:({TYPE}):)?(.+)")

log = logs.get("devices")


class DevicesUnavailable(HostError):
    """The requested devices are missing or assigned to other containers."""


class DeviceIdentity(msgspec.Struct, frozen=True):
    """The properties by which an assigned device is recognized after the host's devices have changed."""

    source: str
    uuid: str = ""
    files: frozenset[str] = frozenset()
    is_shared: bool = False
    """Whether the holder has only a part of the device."""

    @property
    def name(self) -> str:
        """The name under which the scheduler knows the device."""
        return self.uuid or "+".join(sorted(self.files)) or self.source

    def is_same(self, other: DeviceIdentity) -> bool:
        if self.uuid and other.uuid:
            return self.uuid == other.uuid
        if self.files and other.files:
            return self.files == other.files
        return self.source == other.source

    def overlaps(self, other: DeviceIdentity) -> bool:
        """Return whether a container with one of the devices could use all or part of the other."""
        return self.is_same(other) or overlap(self.files, other.files)


class DeviceInstance(msgspec.Struct, frozen=True):
    """One assignable device of a resource."""

    source: str
    """The device's path or CDI name."""
    type: str
    """The device's type, such as "a100", or "" if it has none."""
    edits: Edits
    files: frozenset[str]
    """The host files that distinguish the device from the others."""
    index: int = UNNUMBERED
    """The device's number on the host. It does not change when another device is withdrawn."""
    uuid: str = ""
    vendor: str = ""
    memory_bytes: int | None = None
    """The size of a whole GPU's memory, or None if it is unknown."""
    bus: str = ""
    """The GPU's PCI address, as its driver spells it."""
    cordon: str = ""
    """Who has cordoned the GPU and why, or "". Its running tasks continue."""
    duplicate_of: str = ""
    """The source of an earlier entry for the same device."""
    fault: str = ""
    has_failed: bool = False
    """See `GpuFacts` for both fields."""
    needs_host_software: bool = False
    """Whether only the driver lists the GPU, so that no CDI spec names the libraries that an image needs."""

    @property
    def identity(self) -> DeviceIdentity:
        return DeviceIdentity(self.source, self.uuid, self.files)

    def is_within(self, files: frozenset[str]) -> bool:
        return bool(self.files) and self.files <= files

    @property
    def withdrawal_reason(self) -> str:
        """The reason why the device is not offered, or "" if it is."""
        return ", and ".join(filter(None, (self.defect, self.cordon)))

    @property
    def defect(self) -> str:
        """The reason why the device could not be offered even without a cordon, or ""."""
        if self.duplicate_of:
            return f"already offered as {self.duplicate_of}"
        if self.fault:
            return self.fault
        missing = self.edits.missing
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        return f"missing {missing[0]}{more}" if missing else ""


Instances = Mapping[str, Sequence[DeviceInstance]]
"""The devices of each resource, by resource name."""


def usable(described: Instances) -> dict[str, list[DeviceInstance]]:
    """Return the devices that are not withdrawn, for each resource that has any.

    A program that finds no driver may fall back to the CPU, so its job would succeed slowly instead of failing.
    """
    offered = {name: [one for one in devices if not one.withdrawal_reason] for name, devices in described.items()}
    return {name: devices for name, devices in offered.items() if devices}


def distinct(devices: Sequence[DeviceInstance]) -> list[DeviceInstance]:
    """Return one entry for each device, whether it is offered or withdrawn."""
    entries: list[DeviceInstance] = []
    for device in sorted(devices, key=lambda device: bool(device.withdrawal_reason)):
        if not any(entry.identity.overlaps(device.identity) for entry in entries):
            entries.append(device)
    return entries


def offers_gpus(extra: Mapping[str, str], *, find: bool) -> bool:
    """Return whether a node with these arguments of `describe_instances` can have GPUs that are devices."""
    return not extra[GPU].isdigit() if GPU in extra else find


def describe_instances(
    extra: Mapping[str, str], kinds: Mapping[str, DeviceKind], *, find: bool, driver: DriverView | None = None
) -> Instances:
    """Return the devices of each resource, including the withdrawn ones.

    If `find` is true and `extra` does not configure `gpu`, the host's GPUs are added.
    """
    by_name = {}
    for name, text in extra.items():
        if not text.isdigit():
            by_name[name] = [one for entry in text.split() for one in _instances(name, entry, kinds, driver)]
    if find and GPU not in extra:
        by_name[GPU] = [gpu for kind in _gpus(kinds) for gpu in _instances(GPU, kind, kinds, driver)]
        # An operator may have removed a GPU from the spec on purpose.
        if driver is not None and not any(named(NVIDIA_GPU, gpu.files) for gpu in by_name[GPU]):
            by_name[GPU] += [
                msgspec.structs.replace(gpu, needs_host_software=True)
                for minor in driver.gpus
                for gpu in _instances(GPU, f"/dev/nvidia{minor}", {}, driver)
            ]
    return {name: _mark_duplicates(_numbered(devices)) for name, devices in by_name.items()}


def with_earlier_facts(described: Instances, earlier: Instances) -> Instances:
    """Restore what /sys no longer has about an AMD GPU, so that its cordon holds and jobs for its type wait for it."""
    known = {gpu.source: gpu for gpu in earlier.get(GPU, ()) if gpu.vendor == AMD and gpu.memory_bytes}

    def completed(gpu: DeviceInstance) -> DeviceInstance:
        old = known.get(gpu.source)
        if old is None or old.files != gpu.files:
            return gpu
        if gpu.memory_bytes is None:
            return msgspec.structs.replace(old, edits=gpu.edits, fault=UNLISTED, has_failed=True)
        return msgspec.structs.replace(gpu, uuid=gpu.uuid or old.uuid)

    return {name: list(map(completed, devices)) if name == GPU else devices for name, devices in described.items()}


def _numbered(devices: Sequence[DeviceInstance]) -> Iterator[DeviceInstance]:
    """Give each device without a host index its position, or the next number that no other device has.

    The numbers of MIG slices follow those of the whole GPUs, so that a hook cannot mistake a slice for a GPU.
    """
    used = {device.index for device in devices}
    gpu_count = len({whole_device(device.files) for device in devices})
    first_slice = max(gpu_count, max(used, default=0) + 1)
    for position, device in enumerate(devices):
        index = device.index
        if index == UNNUMBERED:
            first = first_slice if is_slice(device.files) else position
            index = next(number for number in itertools.count(first) if number not in used)
            used.add(index)
        yield msgspec.structs.replace(device, index=index)


def _mark_duplicates(devices: Iterable[DeviceInstance]) -> list[DeviceInstance]:
    marked: list[DeviceInstance] = []
    for device in devices:
        original = ""
        for earlier_device in marked:
            if not earlier_device.withdrawal_reason and earlier_device.identity.overlaps(device.identity):
                original = earlier_device.source
                break
        marked.append(msgspec.structs.replace(device, duplicate_of=original))
    return marked


def _gpus(kinds: Mapping[str, DeviceKind]) -> list[str]:
    """Return the CDI kinds that are GPUs, without kinds that describe the same devices again.

    NVIDIA's Kubernetes operator writes up to four kinds, one of which treats all GPUs as one device. The kind that
    distinguishes the most devices is used.
    """
    devices_by_kind = {name: kind.individual_devices() for name, kind in kinds.items() if name.endswith(f"/{GPU}")}
    chosen: list[str] = []
    seen: set[str] = set()
    for name in sorted(
        devices_by_kind, key=lambda kind_name: (-len(devices_by_kind[kind_name]), len(kind_name), kind_name)
    ):
        files = [file for device in devices_by_kind[name] for file in kinds[name].devices[device].devices]
        numbers = {file.number for file in files}
        if not numbers & seen:
            chosen.append(name)
        seen |= numbers
    return sorted(chosen)


def _instances(
    name: str, entry: str, kinds: Mapping[str, DeviceKind], driver: DriverView | None
) -> Iterable[DeviceInstance]:
    match = _ENTRY.fullmatch(entry)
    assert match is not None
    type = match[1] or ""
    source = match[2]
    if source.startswith("/"):
        paths = source.split("+")
        edits, cdi_names = _describe_paths(paths, kinds)
        yield _completed(name, DeviceInstance(source, type, edits, identifying(paths)), cdi_names, driver)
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
    device_names = [device] if equals else kind.individual_devices()
    for device_name in device_names:
        instance = DeviceInstance(
            f"{kind_name}={device_name}", type, kind.edits_of(device_name), kind.files[device_name]
        )
        aliases = kind.names_of(device_name) if instance.files else [device_name]
        yield _completed(name, instance, aliases, driver)


def _completed(
    resource: str, device: DeviceInstance, cdi_names: Sequence[str], driver: DriverView | None
) -> DeviceInstance:
    """Return a GPU with its properties and all files that it needs. Other devices are returned unchanged."""
    if resource != GPU:
        return device
    facts = gpu_facts(device.source, cdi_names, device.files, device.edits.device_paths, driver)
    return msgspec.structs.replace(
        device,
        type=device.type or facts.type,
        edits=device.edits + _unified_memory(device.edits),
        index=UNNUMBERED if facts.index is None else facts.index,
        uuid=facts.uuid,
        vendor=facts.vendor,
        memory_bytes=facts.memory_bytes,
        bus=facts.bus,
        fault=facts.fault,
        has_failed=facts.has_failed,
    )


def _unified_memory(edits: Edits) -> Edits:
    """Return the edits that add /dev/nvidia-uvm, which a spec omits if it was generated before that module was loaded.

    CUDA finds no GPU without this file, except on Tegra, which has /dev/nvmap instead.
    """
    device_paths = {*edits.device_paths, *(device.target for device in edits.devices)}
    controls = named("nvidiactl", edits.device_paths)
    if not controls or named("nvidia-uvm|nvmap", device_paths):
        return Edits()
    path = os.path.join(os.path.dirname(min(controls)), "nvidia-uvm")
    device = device_file(path, "/dev/nvidia-uvm")
    return Edits((device,)) if device else Edits(missing=(path,))


def _describe_paths(paths: Sequence[str], kinds: Mapping[str, DeviceKind]) -> tuple[Edits, list[str]]:
    """Return the edits and CDI names of a device that is configured by its files.

    The edits include the driver if a CDI spec describes the device.
    """
    files = {path: device_file(path) for path in paths}
    configured_edits = Edits(
        tuple(filter(None, files.values())), missing=tuple(path for path in paths if files[path] is None)
    )
    described = [
        (len(kind.devices[device].devices), len(name), kind, device)
        for name, kind in kinds.items()
        for device in kind.individual_devices()
        if _is_listed(kind.files[device], paths)
    ]
    if not described:
        return configured_edits + _companions(paths[0]), []
    # Prefer the entry with the fewest device files, and then the kind with the shortest name.
    _, _, kind, device = min(described, key=lambda match: match[:2])
    cdi_edits = kind.edits_of(device)
    unlisted = tuple(file for file in configured_edits.devices if str(file.path) not in cdi_edits.device_paths)
    return cdi_edits + Edits(unlisted, missing=configured_edits.missing), kind.names_of(device)


def _companions(path: str) -> Edits:
    names = (name for start, companions in COMPANION_DEVICES.items() if path.startswith(start) for name in companions)
    files = {name: device_file(name) for name in names}
    missing = tuple(name for name, device in files.items() if device is None and name in REQUIRED_COMPANIONS)
    return Edits(tuple(filter(None, files.values())), missing=missing)


def _is_listed(files: frozenset[str], paths: Sequence[str]) -> bool:
    """Return whether `paths` configures the CDI device with these identifying files."""
    required = files - named(DRM, files) or files
    first = min(identifying(paths), key=paths.index)
    return first in required and required <= set(paths)


def amounts(extra: Mapping[str, str], instances: Instances) -> dict[str, int]:
    """Return the amount of each resource, and of each of its types under a name such as `gpu/a100`."""
    counts = Counter({name: int(text) for name, text in extra.items() if text.isdigit() and int(text)})
    for name, devices in instances.items():
        counts.update(name for _ in devices)
        counts.update(f"{name}/{instance.type}" for instance in devices if instance.type)
    return dict(counts)


def withdrawn_amounts(described: Instances) -> dict[str, int]:
    """Return the `amounts` of the withdrawn devices."""
    withdrawn = {name: [one for one in distinct(listed) if one.withdrawal_reason] for name, listed in described.items()}
    return amounts({}, withdrawn)


def withdrawals(described: Instances) -> tuple[Withdrawal, ...]:
    """Return the withdrawn devices, grouped by their reason."""
    groups: dict[tuple[str, str, bool], list[int]] = {}
    for name, listed in described.items():
        for device in distinct(listed):
            if reason := device.withdrawal_reason[:REASON_CHARS_MAX]:
                groups.setdefault((name, reason, bool(device.cordon)), []).append(device.index)
    return tuple(Withdrawal(*key, tuple(sorted(indexes))) for key, indexes in groups.items())


def rules(instances: Instances) -> list[str]:
    all_devices = (device for devices in instances.values() for device in devices)
    return sorted({file.rule for device in all_devices for file in device.edits.devices})
