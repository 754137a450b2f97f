"""Give containers the devices that their jobs requested, and the environment variables that identify them.

This module turns requested amounts into device files, libraries and variables. Devices stay assigned from before a
container starts until it exits.
"""

import itertools
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from string import ascii_letters, digits
from typing import NamedTuple

import trio

from node.containers.runtime.spec import ContainerSpec, Feature
from node.host.cgroups.device_memory import memory_region
from node.host.devices.cdi import Device, Edits, HostFile, is_library
from node.host.devices.device_files import COMPUTE_GPU, is_slice, named
from node.host.devices.device_instances import GPU, DeviceInstance, DevicesUnavailable, Instances, usable
from node.host.devices.device_pool import DevicePool
from node.host.devices.gpu_offer import offered_gpus
from node.host.devices.nvidia_driver import DriverView
from scheduler.model.allocated import has_all_gpus
from scheduler.model.gpus import NO_NEED, Gpu
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation

VENDOR_VARIABLES = {
    "nvidia": ("CUDA_VISIBLE_DEVICES",),
    "amd": ("ROCR_VISIBLE_DEVICES",),
    "intel": ("ZE_AFFINITY_MASK",),
    "": ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"),
}
"""The variables through which programs find their GPUs, by vendor. "" covers unknown vendors.

ROCm applies CUDA_VISIBLE_DEVICES to the result of ROCR_VISIBLE_DEVICES, so an AMD GPU must not get both.
"""
GPU_SELECTORS = frozenset({*VENDOR_VARIABLES[""], "HIP_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL"})
"""A task with GPUs does not inherit these variables, because they refer to the GPUs of the submitter's host."""
NO_SPEC = "Cannot give GPUs to an image: this node has no CDI spec. Run `fofoca node check` there."
PART_VARIABLE = "FOFOCA_GPU_MEMORY_BYTES"
LIBRARY_PATH = "LD_LIBRARY_PATH"
DRIVER_ROOT = "/opt/fofoca-driver"
"""The directory below which a container has a second copy of the driver's libraries, and no others.

LD_LIBRARY_PATH takes precedence over RUNPATH. If it listed a system directory, the image's libraries there would
replace those that a program bundles.
"""


class ChosenGpus(NamedTuple):
    """The scheduler's choice for a task. Without `names`, the pool chooses the requested GPUs, or all of them."""

    names: tuple[str, ...] = ()
    part_bytes: int = 0
    wants_all: bool = False

    @classmethod
    def of(cls, allocation: Allocation) -> ChosenGpus:
        if allocation.spec.gpu != NO_NEED and not allocation.gpus:
            raise DevicesUnavailable("Cannot provide the requested GPU memory: this node has chosen no GPU.")
        return cls(allocation.gpus, allocation.gpu_part_bytes, has_all_gpus(allocation.spec))


UNCHOSEN = ChosenGpus()


class DeviceGrants:
    """Assigns the devices of a pool. `check_gpus` brings the states of the GPUs up to date.

    `has_dmem` is whether the containers' cgroups can limit device memory.
    """

    def __init__(
        self,
        pool: DevicePool,
        features: frozenset[Feature],
        check_gpus: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        *,
        has_dmem: bool = False,
    ) -> None:
        self._has_dmem = has_dmem
        self._pool = pool
        self._check_gpus = check_gpus
        self._isolated = "devices" in features
        """Whether containers see only their own devices.

        Otherwise they see all of the host's, and only the variables identify their own.
        """
        self._lock = trio.Lock()

    async def add(self, spec: ContainerSpec, request: Resources, gpus: ChosenGpus = UNCHOSEN) -> ContainerSpec:
        """Assign devices to a container, and return the spec with them added. Raises HostError on failure."""
        assigned = await self.assign(spec.name, request, gpus)
        if not assigned:
            return spec
        has_host_software = not self._isolated or (spec.host_folders is not None and spec.host_folders.system)
        if not has_host_software and any(gpu.needs_host_software for gpu in assigned.get(GPU, ())):
            raise DevicesUnavailable(NO_SPEC)
        edits = sum((instance.edits for instances in assigned.values() for instance in instances), Edits())
        needed = (
            *(device.path for device in edits.devices),
            *(file.path for file in edits.files if is_library(file.target)),
        )
        if missing := await trio.to_thread.run_sync(_first_missing, needed):  # it vanished since the last poll
            raise DevicesUnavailable(f"Cannot use the assigned devices: {missing} is missing on this node.")
        submitted = {name: value for name, value in spec.env if GPU not in assigned or name not in GPU_SELECTORS}
        env = {**submitted, **dict(edits.env), **self._device_variables(assigned, spec)}
        if gpus.part_bytes:
            env[PART_VARIABLE] = str(gpus.part_bytes)
            if region := self._memory_region(assigned[GPU][0]):
                groups = replace(spec.limits.groups, device_memory=((region, gpus.part_bytes),))
                spec = replace(spec, limits=replace(spec.limits, groups=groups))
        if not self._isolated:
            return replace(spec, env=tuple(env.items()))
        files = edits.files
        if has_host_software:
            # the host's file system has the others
            files = tuple(file for file in files if file.target.startswith("/run/") and spec.login is None)
        elif libraries := [HostFile(file.path, DRIVER_ROOT + file.target) for file in files if is_library(file.target)]:
            directories = dict.fromkeys(os.path.dirname(file.target) for file in libraries)
            env[LIBRARY_PATH] = ":".join(filter(None, (env.get(LIBRARY_PATH), *directories)))
            files = (*files, *libraries)
        granted_paths = {device.path for device in spec.limits.devices}
        devices = (device for device in edits.devices if device.path not in granted_paths)
        limits = replace(spec.limits, devices=(*spec.limits.devices, *devices))
        return replace(spec, limits=limits, env=tuple(env.items()), host_files=files)

    def without_selectors(self, spec: ContainerSpec) -> ContainerSpec:
        """Return a batch script's spec without GPU_SELECTORS, unless they can select GPUs that are not assigned."""
        if not (self._isolated and self._pool.instances.get(GPU)) or _gpu_files(spec.limits.devices):
            return spec
        return replace(spec, env=tuple((name, value) for name, value in spec.env if name not in GPU_SELECTORS))

    async def assign(self, container: str, request: Resources, gpus: ChosenGpus) -> Instances:
        """Assign devices to a container, or return those that it already has. Raises HostError on failure."""
        requested = dict(request.extra)
        if (gpus.names or gpus.wants_all or requested.get(GPU)) and self._pool.instances.get(GPU):
            await self._check_gpus()
        if gpus.wants_all:
            requested[GPU] = max(requested.get(GPU, 0), len(usable(self._pool.instances).get(GPU, ())))
        if not gpus.names and not any(requested.get(name) for name in self._pool.instances):
            return {}
        async with self._lock:
            acquire = partial(self._pool.acquire, container, requested, gpus.names, is_shared=gpus.part_bytes > 0)
            return await trio.to_thread.run_sync(acquire)

    def offered_gpus(self, devices: Sequence[DeviceInstance], driver: DriverView | None) -> tuple[Gpu, ...]:
        return offered_gpus(devices, driver, partial(self.holders_of, GPU), lambda gpu: bool(self._memory_region(gpu)))

    def _memory_region(self, gpu: DeviceInstance) -> str:
        return memory_region(gpu.bus) if self._has_dmem else ""

    async def check_after_failure(self, container: str) -> None:
        """Check the GPUs of a failed container, so that their errors reach the scheduler before its result."""
        if any(holder == container for holder, _ in self._pool.held(GPU)):
            await self._check_gpus()

    def is_held(self, resource: str) -> bool:
        return bool(self._pool.held(resource))

    def holders_of(self, resource: str, device: DeviceInstance) -> list[str]:
        return [holder for holder, identity in self._pool.held(resource) if identity.is_same(device.identity)]

    def gpu_numbers(self, container: str) -> str:
        """Return the host's numbers of a container's GPUs, such as "0,3"."""
        return ",".join(map(str, self._pool.indexes_of(container, GPU)))

    def adopt(self, spec: ContainerSpec) -> None:
        """Check the stored assignment of a container that was found running after a restart."""
        if spec.name in self._pool.unverified and spec.limits.devices:
            self._pool.verify(spec.name, (str(device.path) for device in spec.limits.devices))

    def _device_variables(self, assigned: Instances, spec: ContainerSpec) -> dict[str, str]:
        variables: dict[str, str] = {}
        for name, instances in assigned.items():
            indexes = ",".join(str(device.index) for device in instances)
            variables[f"FOFOCA_{name.upper().translate(_PUNCTUATION_TO_UNDERSCORE)}"] = indexes
            if name != GPU:
                continue
            for vendor in sorted({gpu.vendor for gpu in instances}):
                visible = self._visible_names([gpu for gpu in instances if gpu.vendor == vendor], spec.limits.devices)
                variables |= dict.fromkeys(VENDOR_VARIABLES[vendor], ",".join(visible))
            if any(gpu.vendor == "nvidia" for gpu in instances):
                variables["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"  # By default, CUDA numbers the fastest GPU first.
            if all(gpu.uuid for gpu in instances):
                variables["FOFOCA_GPU_UUIDS"] = ",".join(gpu.uuid for gpu in instances)
            if "SLURM_JOB_ID" in dict(spec.env):
                variables |= {"SLURM_JOB_GPUS": indexes, "SLURM_GPUS_ON_NODE": str(len(instances))}
        return variables

    def _visible_names(self, gpus: Sequence[DeviceInstance], shared: Sequence[Device]) -> list[str]:
        """Return the names by which a container's programs select these GPUs.

        Programs number the GPUs that they can open, including those among the operator's `shared` devices. A UUID is
        then more reliable. CUDA selects MIG slices only by UUID.
        """
        own_files = _gpu_files(file for gpu in gpus for file in gpu.edits.devices)
        other_files = _gpu_files(shared) - own_files
        numbers = _free_positions(own_files, other_files) if self._isolated else (gpu.index for gpu in gpus)
        by_uuid = other_files or any(is_slice(gpu.files) for gpu in gpus)
        return [gpu.uuid if by_uuid and gpu.uuid else str(number) for gpu, number in zip(gpus, numbers, strict=False)]

    async def update(self, instances: Instances) -> None:
        """Use these devices for future containers. Running containers continue to hold theirs."""
        async with self._lock:
            # A resource that has vanished stays known, so that a task which needs it does not start without it.
            self._pool.instances = {**dict.fromkeys(self._pool.instances, ()), **instances}

    async def release(self, name: str) -> None:
        if name in self._pool.holders():
            async with self._lock:
                await trio.to_thread.run_sync(self._pool.release, name)

    async def keep_only(self, names: Iterable[str]) -> None:
        """Release the devices of all other containers. Call this method after a restart."""
        for name in set(self._pool.holders()) - set(names):
            await self.release(name)


def _gpu_files(devices: Iterable[Device]) -> set[tuple[str, int]]:
    """Return the GPUs among these devices, such as ("nvidia", 1) or ("renderD", 128)."""
    names = named(COMPUTE_GPU, (device.path.name for device in devices))
    return {(name.rstrip(digits), int(name.lstrip(ascii_letters))) for name in names}


def _free_positions(own: set[tuple[str, int]], others: set[tuple[str, int]]) -> Iterator[int]:
    """Yield the numbers from 0, without those that a program gives to the `others` of the same driver."""
    driver, _ = min(own, default=("", 0))  # NVIDIA's own files sort before its render nodes.
    files = sorted(file for file in own | others if file[0] == driver)
    taken = {position for position, file in enumerate(files) if file in others}
    return (number for number in itertools.count() if number not in taken)


def _first_missing(paths: Iterable[Path]) -> Path | None:
    return next((path for path in paths if not path.exists()), None)


_PUNCTUATION_TO_UNDERSCORE = {ord(char): "_" for char in "./-"}
