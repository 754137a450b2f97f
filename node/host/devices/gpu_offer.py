"""Describe this host's GPUs to the scheduler, which chooses the GPUs of each task."""

from collections.abc import Callable, Sequence

from node.host.devices.device_files import is_slice
from node.host.devices.device_instances import DeviceInstance, distinct
from node.host.devices.gpu_facts import NVIDIA
from node.host.devices.nvidia_driver import DriverView
from scheduler.model.gpus import Gpu


def offered_gpus(
    devices: Sequence[DeviceInstance],
    driver: DriverView | None,
    holders: Callable[[DeviceInstance], Sequence[str]],
    can_limit: Callable[[DeviceInstance], bool],
) -> tuple[Gpu, ...]:
    """Return the GPUs in the host's order, including the withdrawn ones.

    A GPU can be shared if the kernel can limit its memory, or if its driver reports the memory of each process.
    """
    distances = {gpu.uuid: gpu.distances for gpu in driver.gpus.values()} if driver else {}
    return tuple(
        Gpu(
            device.identity.name,
            device.type,
            device.memory_bytes or 0,
            is_withdrawn=bool(device.withdrawal_reason),
            is_slice=is_slice(device.files),
            is_shareable=device.vendor == NVIDIA or can_limit(device),
            has_memory_limit=can_limit(device),
            distances=distances.get(device.uuid, {}),
            holder=next(iter(holders(device)), ""),
        )
        for device in sorted(distinct(devices), key=lambda device: device.index)
    )
