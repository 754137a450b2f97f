"""Read NVIDIA's management library (NVML) in a child process of the agent.

For each line on stdin, this program prints one `Reading` (see `nvidia_driver.py`) as a line of JSON. It changes no
setting of a GPU. It imports nothing from Fofoca and runs on Python 3.12, so that it can be tried alone on any GPU host:

    echo | python3 nvml_reader.py
"""

import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from statistics import fmean
from typing import Any

import pynvml as nvml

LOST = "the driver has lost it"
NEEDS_RESET = "the driver requests a reset of the GPU"
NEEDS_REBOOT = "the driver requests a reboot of the host"
RECOVERY_ACTIONS = {
    nvml.NVML_GPU_RECOVERY_ACTION_NONE: "",
    nvml.NVML_GPU_RECOVERY_ACTION_RECOVER_IMEX_DOMAIN: "",  # Only memory sharing between hosts is affected.
    nvml.NVML_GPU_RECOVERY_ACTION_GPU_RESET: NEEDS_RESET,
    nvml.NVML_GPU_RECOVERY_ACTION_DRAIN_AND_RESET: NEEDS_RESET,
    nvml.NVML_GPU_RECOVERY_ACTION_NODE_REBOOT: NEEDS_REBOOT,
    nvml.NVML_GPU_RECOVERY_ACTION_SYSTEM_REBOOT: NEEDS_REBOOT,
}
FAILURES = {nvml.NVML_ERROR_GPU_IS_LOST: LOST, nvml.NVML_ERROR_RESET_REQUIRED: NEEDS_RESET}
XIDS_MAX = 64
"""The number of errors in one reading. The driver queues the others."""
NVLINK = 0
"""The distance between linked GPUs. Any other is 1 plus NVML's level of the closest common PCI ancestor."""
WINDOW_S = 5
"""The age of the oldest sample that counts towards the utilization of a process."""


def _processes(handle: Any) -> list[dict[str, object]]:
    listed = nvml.nvmlDeviceGetComputeRunningProcesses(handle) + nvml.nvmlDeviceGetGraphicsRunningProcesses(handle)
    memory = {process.pid: process.usedGpuMemory for process in listed}  # A process can be in both lists.
    samples = []
    if memory:
        with suppress(nvml.NVMLError):  # The driver has no samples, or the GPU is divided with MIG.
            samples = nvml.nvmlDeviceGetProcessUtilization(handle, round((time.time() - WINDOW_S) * 1e6))
    percents: dict[int, list[int]] = {}
    for sample in samples:
        percents.setdefault(sample.pid, []).append(max(sample.smUtil, sample.encUtil, sample.decUtil))
    # If there are samples, the driver omits only the processes that were idle.
    return [
        {"pid": pid, "memory_bytes": size, "utilization_percent": fmean(percents.get(pid, [0])) if samples else None}
        for pid, size in memory.items()
    ]


MEASUREMENTS: dict[str, Callable[[Any], object]] = {
    "has_mig": lambda handle: nvml.nvmlDeviceGetMigMode(handle)[0] == nvml.NVML_DEVICE_MIG_ENABLE,
    "utilization_percent": lambda handle: nvml.nvmlDeviceGetUtilizationRates(handle).gpu,
    # The first version of this call counts the driver's own reserve as used.
    "used_memory_bytes": lambda handle: nvml.nvmlDeviceGetMemoryInfo(handle, nvml.nvmlMemory_v2).used,
    "power_milliwatts": nvml.nvmlDeviceGetPowerUsage,
    "energy_millijoules": nvml.nvmlDeviceGetTotalEnergyConsumption,
    "processes": _processes,
}


class Session:
    """The open library. The driver lists its GPUs only once for each process."""

    def __init__(self) -> None:
        nvml.nvmlInit()
        self._gpus: list[tuple[Any, dict[str, Any]]] = []
        self._events = None
        with suppress(nvml.NVMLError):
            self._events = nvml.nvmlEventSetCreate()
        for index in range(nvml.nvmlDeviceGetCount()):
            with suppress(nvml.NVMLError):  # A lost GPU has no handle. The agent notices that it is missing.
                self._add(nvml.nvmlDeviceGetHandleByIndex(index))
        for (handle, facts), (peer, peer_facts) in itertools.combinations(self._gpus, 2):
            with suppress(nvml.NVMLError):
                facts["distances"][peer_facts["uuid"]] = peer_facts["distances"][facts["uuid"]] = _distance(
                    handle, peer
                )

    def _add(self, handle: Any) -> None:
        facts = {
            "uuid": nvml.nvmlDeviceGetUUID(handle),
            "minor": nvml.nvmlDeviceGetMinorNumber(handle),
            "model": nvml.nvmlDeviceGetName(handle),
            "distances": {},
        }
        self._gpus.append((handle, facts))
        with suppress(nvml.NVMLError):
            facts["bus"] = nvml.nvmlDeviceGetPciInfo(handle).busId
        with suppress(nvml.NVMLError):  # A GPU that uses the host's memory has no size.
            facts["memory_bytes"] = nvml.nvmlDeviceGetMemoryInfo(handle).total
        with suppress(nvml.NVMLError):
            nvml.nvmlDeviceRegisterEvents(handle, nvml.nvmlEventTypeXidCriticalError, self._events)

    def read(self) -> dict[str, object]:
        return {"gpus": [facts | _measure(handle) for handle, facts in self._gpus], "xids": list(self._xids())}

    def _xids(self) -> Iterator[tuple[str, int]]:
        """Yield the GPU's UUID and the number of each error since the previous reading."""
        with suppress(nvml.NVMLError):  # An empty queue is reported as a timeout.
            for _ in range(XIDS_MAX):
                event = nvml.nvmlEventSetWait(self._events, 0)
                yield nvml.nvmlDeviceGetUUID(event.device), event.eventData


def _distance(handle: Any, peer: Any) -> int:
    with suppress(nvml.NVMLError):  # Unlike the list of a GPU's links, this call also covers paths through a switch.
        if nvml.nvmlDeviceGetP2PStatus(handle, peer, nvml.NVML_P2P_CAPS_INDEX_NVLINK) == nvml.NVML_P2P_STATUS_OK:
            return NVLINK
    return 1 + int(nvml.nvmlDeviceGetTopologyCommonAncestor(handle, peer))


def _measure(handle: Any) -> dict[str, object]:
    """Return the values that a GPU supports, and its `failure`."""
    values: dict[str, object] = {}
    for name, measure in {"failure": _recovery_request, **MEASUREMENTS}.items():
        try:
            values[name] = measure(handle)
        except nvml.NVMLError as error:
            if error.value in FAILURES:
                return {"failure": FAILURES[error.value]}
    return values


def _recovery_request(handle: Any) -> str:
    (field,) = nvml.nvmlDeviceGetFieldValues(handle, [nvml.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION])
    if field.nvmlReturn != nvml.NVML_SUCCESS:
        raise nvml.NVMLError(field.nvmlReturn)
    action = field.value.uiVal
    return RECOVERY_ACTIONS.get(action, f"the driver requests its recovery action {action}")


def main() -> None:
    session = None
    for _ in sys.stdin:
        try:
            session = session or Session()
            reading = session.read()
        except nvml.NVMLError as error:
            is_absent = error.value == nvml.NVML_ERROR_LIBRARY_NOT_FOUND
            reading = {"error": f"NVML cannot start ({error})", "lacks_library": is_absent}
        print(json.dumps(reading | {"cpu_s": time.process_time()}), flush=True)


if __name__ == "__main__":
    main()
