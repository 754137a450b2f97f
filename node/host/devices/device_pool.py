"""Track which container has each device.

Assignments are stored in a file, so that a restarted agent never assigns a device twice. Only parts share a GPU.
Assignments identify a device by its UUID and its files, because CDI names are positions that change whenever a GPU is
added or removed.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from node.host.devices.device_instances import GPU, DeviceIdentity, DeviceInstance, DevicesUnavailable, Instances
from node.host.durable_file import write_durably
from node.host.errors import HostError

IDENTITIES = "#identities"
"""The key of the identities in the file. All other keys are containers, with the sources of their devices.

Releases up to 0.6 read only the sources. They treat this key as a container that has exited, and delete it.
"""

Assignments = dict[str, dict[str, list[DeviceIdentity]]]
"""The assigned devices by container and resource."""


class DevicePool:
    def __init__(self, path: Path, instances: Instances) -> None:
        """Load the assignments. `instances` may be withdrawn. Raises HostError if the file cannot be read."""
        self.instances = instances
        self._path = path
        self._owned: Assignments = {}
        self.unverified: set[str] = set()
        """The containers for which an earlier release stored only names, which may now belong to other devices."""
        try:
            if path.exists():
                self._load()
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            raise HostError(f"Cannot read the device assignments in {path}: {error}.") from error

    def _load(self) -> None:
        record = msgspec.json.decode(self._path.read_bytes(), type=dict[str, object])
        identities = msgspec.convert(record.pop(IDENTITIES, {}), Assignments)
        for holder, resources in msgspec.convert(record, dict[str, dict[str, list[str]]]).items():
            if holder in identities:
                self._owned[holder] = identities[holder]
                continue
            self.unverified.add(holder)
            self._owned[holder] = {
                name: [self._identify(name, source) for source in sources] for name, sources in resources.items()
            }

    def _identify(self, name: str, source: str) -> DeviceIdentity:
        by_name = DeviceIdentity(source)
        instance = self._find(name, by_name)
        return instance.identity if instance else by_name

    def verify(self, holder: str, paths: Iterable[str]) -> None:
        """Correct an `unverified` assignment from the device files that its container really has.

        The next write stores the result. Until then, a restarted agent derives it again.
        """
        files = frozenset(paths)
        for name, identities in self._owned[holder].items():
            matches = [device.identity for device in self.instances.get(name, ()) if device.is_within(files)]
            # A device that is not offered now must count as assigned when it returns.
            absent = [DeviceIdentity(identity.source, files=files) for identity in identities[len(matches) :]]
            self._owned[holder][name] = matches + absent
        self.unverified.discard(holder)

    def acquire(
        self, holder: str, requested: Mapping[str, int], gpus: Sequence[str] = (), *, is_shared: bool = False
    ) -> dict[str, list[DeviceInstance]]:
        """Assign devices to a container, or return the devices that it already has.

        `requested` has the form of a job's request, in which `gpu` is the total over all types. `gpus` has the
        names of the GPUs that the scheduler has chosen, which releases up to 0.10 did not do. This call blocks until
        the assignment is durable. Raises DevicesUnavailable if too few devices are free, and HostError if an assigned
        device is no longer configured.
        """
        if holder not in self._owned:
            chosen = {GPU: [self._take_gpu(name, is_shared=is_shared) for name in gpus]} if gpus else {}
            for name in self.instances:
                if requested.get(name) and name not in chosen:
                    chosen[name] = self._choose(name, requested)
            self._write({**self._owned, holder: chosen})
        return {name: [self._get(name, identity) for identity in held] for name, held in self._owned[holder].items()}

    def release(self, holder: str) -> None:
        """Release a container's devices. This call is idempotent, and blocks for an fsync if there were any.

        A write error is ignored. The next agent releases the devices again, because the container no longer exists.
        """
        if holder in self._owned:
            owned = {name: devices for name, devices in self._owned.items() if name != holder}
            with suppress(OSError):
                self._write(owned)
            self._owned = owned
            self.unverified.discard(holder)

    def holders(self) -> tuple[str, ...]:
        return tuple(self._owned)

    def held(self, name: str) -> list[tuple[str, DeviceIdentity]]:
        """Return each assigned device of a resource with its container."""
        return [(holder, identity) for holder, devices in self._owned.items() for identity in devices.get(name, ())]

    def indexes_of(self, holder: str, name: str) -> list[int]:
        """Return the current host indexes of a container's devices of one resource.

        A device that is no longer listed is omitted, because its index may now belong to another device.
        """
        matches = (self._find(name, identity) for identity in self._owned.get(holder, {}).get(name, ()))
        return [device.index for device in matches if device is not None]

    def _find(self, name: str, identity: DeviceIdentity) -> DeviceInstance | None:
        matches = [device for device in self.instances.get(name, ()) if identity.is_same(device.identity)]
        return max(
            matches, key=lambda device: (not device.withdrawal_reason, device.files == identity.files), default=None
        )

    def _get(self, name: str, identity: DeviceIdentity) -> DeviceInstance:
        instance = self._find(name, identity)
        if instance is None:
            device = identity.uuid or identity.source
            raise HostError(f"Device {device} is no longer configured on this node ({name} in resources.extra).")
        if instance.withdrawal_reason:
            raise DevicesUnavailable(f"Cannot use {name} {instance.index}: {instance.withdrawal_reason}.")
        return instance

    def _take_gpu(self, name: str, *, is_shared: bool) -> DeviceIdentity:
        offered = (gpu.identity for gpu in self.instances.get(GPU, ()) if not gpu.withdrawal_reason)
        gpu = next((identity for identity in offered if identity.name == name), None)
        if gpu is None:
            raise DevicesUnavailable(f"Cannot use the GPU {name}: it is no longer offered.")
        if any(gpu.overlaps(other) and not (is_shared and other.is_shared) for _, other in self.held(GPU)):
            raise DevicesUnavailable(f"Cannot use the GPU {name}: another container still has it.")
        return msgspec.structs.replace(gpu, is_shared=is_shared)

    def _choose(self, name: str, requested: Mapping[str, int]) -> list[DeviceIdentity]:
        taken = [identity for _, identity in self.held(name)]
        offered = (device for device in self.instances[name] if not device.withdrawal_reason)
        free = [device for device in offered if not any(map(device.identity.overlaps, taken))]
        chosen: list[DeviceInstance] = []
        for resource, count in requested.items():
            if resource.startswith(f"{name}/"):
                _, _, device_type = resource.partition("/")
                devices = [device for device in free if device.type == device_type][:count]
                _require(len(devices) == count, resource, count)
                chosen += devices
        remaining_devices = [device for device in free if device not in chosen]
        free_by_type = Counter(device.type for device in remaining_devices)
        # Prefer the type with the most free devices.
        remaining_devices.sort(key=lambda device: -free_by_type[device.type])
        chosen += remaining_devices[: requested[name] - len(chosen)]
        _require(len(chosen) >= requested[name], name, requested[name])
        return [device.identity for device in free if device in chosen]

    def _write(self, owned: Assignments) -> None:
        record: dict[str, object] = {IDENTITIES: owned} if owned else {}
        for holder, resources in owned.items():
            record[holder] = {name: [identity.source for identity in held] for name, held in resources.items()}
        write_durably(self._path, msgspec.json.encode(record))
        self._owned = owned


def _require(enough: bool, name: str, count: int) -> None:
    if not enough:
        raise DevicesUnavailable(f"Cannot assign {count} of resource {name}: not enough devices are free.")
