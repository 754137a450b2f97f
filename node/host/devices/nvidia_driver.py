"""Get the inventory, health and usage of NVIDIA's GPUs from the driver.

A call of the driver can block forever, so `nvml_reader.py` makes the calls in a child process. An open library prevents
resets of a GPU and reloads of the driver. The child therefore stays only while tasks use GPUs and no GPU has failed.
"""

import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from node.base.processes import Process, module_command, start_process

DRIVER_FILES = (Path("/proc/driver/nvidia/version"), Path("/dev/nvidiactl"))
"""The signs of a loaded driver. On a host without a display, the first use of NVML creates the device files."""
TIMEOUT_S = 30.0
"""The limit for one reading. Without persistence mode, the first one initializes every GPU."""
CLOSED_INTERVAL_S = 20.0
CLOSED_INTERVAL_MAX_S = 600.0
CPU_SHARE_MAX = 0.008
"""The part of a core that repeated starts of the child may use while no task has a GPU."""
UNLISTED = "the driver does not list it"
_USAGE_FIELDS = ("utilization_percent", "used_memory_bytes", "power_milliwatts", "energy_millijoules", "processes")


class GpuProcess(msgspec.Struct, frozen=True):
    """A compute or graphics process on a GPU. Its pid may belong to another namespace than the agent's."""

    pid: int
    memory_bytes: int | None = None
    utilization_percent: float | None = None


class Gpu(msgspec.Struct, frozen=True):
    """A GPU according to the driver. None means that a value is unknown."""

    uuid: str
    minor: int
    """The number of its device file."""
    model: str
    bus: str = ""
    memory_bytes: int | None = None
    failure: str = ""
    """The reason why the GPU cannot run programs until it has been recovered."""
    has_mig: bool = False
    distances: Mapping[str, int] = frozendict()
    """The distance to each other GPU by UUID: 0 for NVLink, and else more for a more remote common PCI ancestor."""
    utilization_percent: int | None = None
    used_memory_bytes: int | None = None
    power_milliwatts: int | None = None
    energy_millijoules: int | None = None
    """A counter that starts when the driver is loaded."""
    processes: tuple[GpuProcess, ...] | None = None

    def without_usage(self) -> Gpu:
        return replace(self, **dict.fromkeys(_USAGE_FIELDS))


class Reading(msgspec.Struct, frozen=True):
    """One response of the child."""

    gpus: tuple[Gpu, ...] = ()
    xids: tuple[tuple[str, int], ...] = ()
    """The GPU's UUID and the number of each new error."""
    error: str = ""
    lacks_library: bool = False
    cpu_s: float = 0.0
    """The child's CPU time since its start."""


class DriverView(msgspec.Struct, frozen=True):
    """The GPUs that the driver has listed since the agent started."""

    gpus: Mapping[int, Gpu] = frozendict()
    """The GPUs by minor number, in the order of `nvidia-smi`."""
    error: str = ""
    """The reason why the driver cannot be read now."""

    def after(self, reading: Reading) -> DriverView:
        """Return the view after a reading. A GPU that has disappeared stays, so that jobs wait for its return."""
        if reading.error:
            return replace(self.without_usage(), error=reading.error)
        uuids = {gpu.uuid for gpu in reading.gpus}
        missing = (
            replace(gpu.without_usage(), failure=gpu.failure or UNLISTED)
            for gpu in self.gpus.values()
            if gpu.uuid not in uuids
        )
        gpus = {gpu.minor: gpu for gpu in (*missing, *reading.gpus)}
        return DriverView({gpu.minor: gpu for gpu in sorted(gpus.values(), key=lambda gpu: (gpu.bus, gpu.minor))})

    def without_usage(self) -> DriverView:
        return DriverView({minor: gpu.without_usage() for minor, gpu in self.gpus.items()}, self.error)


class NvidiaDriver:
    """Runs the child process. Only one task at a time may call its methods."""

    def __init__(self) -> None:
        self.view: DriverView | None = None
        """None if the host lacks the driver or its library."""
        self._child: Process | None = None
        self._killed: Process | None = None
        self._due_s = -inf

    async def refresh(self, *, is_in_use: bool, is_urgent: bool = False) -> Sequence[tuple[str, int]]:
        """Update `view` if the child is running or a reading is due, and return the new `Reading.xids`."""
        if self._child is None and not is_urgent and trio.current_time() < self._due_s:
            return ()
        if self.view is None and not any(path.exists() for path in DRIVER_FILES):
            return ()
        was_open = self._child is not None
        reading = await self._read()
        if self.view is not None or not reading.lacks_library:
            self.view = (self.view or DriverView()).after(reading)
        if not was_open:
            interval_s = min(max(CLOSED_INTERVAL_S, reading.cpu_s / CPU_SHARE_MAX), CLOSED_INTERVAL_MAX_S)
            self._due_s = trio.current_time() + (CLOSED_INTERVAL_S if is_in_use else interval_s)
        if not is_in_use or reading.error or (self.view and any(gpu.failure for gpu in self.view.gpus.values())):
            self.close()
        return reading.xids

    def close(self) -> None:
        """Kill the child without waiting for it, because a process that is stuck in the driver cannot exit."""
        if self._child is not None:
            self._killed, self._child = self._child, None
            self._killed.kill()
            for stream in filter(None, (self._killed.stdin, self._killed.stdout)):
                stream.close()

    async def _read(self) -> Reading:
        try:
            with trio.move_on_after(TIMEOUT_S):
                with suppress(EOFError):  # The GPUs are not at fault if somebody has killed the child.
                    return await self._request()
                return await self._request()
        except (EOFError, OSError) as error:
            return Reading(error=f"the process that reads NVML has failed ({error})")
        return Reading(error=f"the driver has not responded for {TIMEOUT_S:g} s")

    async def _request(self) -> Reading:
        """Return the child's next reading. Raises EOFError if the child exits, and OSError if it cannot start."""
        child = self._child = self._child or await self._start()
        try:
            return await _exchange(child)
        except BaseException:  # After a cancellation, a late response would be taken for the next one.
            self.close()
            raise

    async def _start(self) -> Process:
        if self._killed is not None:
            await self._killed.wait()  # Otherwise stuck processes would accumulate.
        command = module_command("node.host.devices.nvml_reader")
        return await start_process(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


async def _exchange(child: Process) -> Reading:
    assert child.stdin is not None
    assert child.stdout is not None
    with suppress(trio.BrokenResourceError, msgspec.DecodeError):
        await child.stdin.send_all(b"\n")
        line = b""
        async for chunk in child.stdout:
            line += chunk
            if line.endswith(b"\n"):
                return msgspec.json.decode(line, type=Reading)
    raise EOFError("no valid response")


def read_driver() -> DriverView | None:
    """Read the driver once, from synchronous code."""
    driver = NvidiaDriver()
    trio.run(lambda: driver.refresh(is_in_use=False))
    return driver.view
