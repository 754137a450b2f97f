"""Keeps a node's devices up to date while the agent runs.

Vendors' toolkits write their CDI specs and create device files during boot, possibly after the agent has started. They
rewrite the specs after a driver upgrade. A GPU can fail and recover at any time.
"""

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from math import inf
from pathlib import Path

import trio

from node.base import logs
from node.host.devices.cdi import SPEC_DIRECTORIES, read_kinds, spec_files
from node.host.devices.device_instances import (
    GPU,
    DeviceInstance,
    Instances,
    describe_instances,
    offers_gpus,
    usable,
    with_earlier_facts,
)
from node.host.devices.gpu_cordons import GpuCordons, with_cordons
from node.host.devices.gpu_facts import AMD, drm_facts
from node.host.devices.nvidia_driver import DriverView, NvidiaDriver
from node.host.errors import HostError

POLL_INTERVAL_S = 5.0
WAIT_MAX_S = 5.0
"""How long the start of the agent, or the start or exit of a task, waits for the driver."""
LINGER_S = 15.0
"""How long GPUs count as used after a task. A series of short tasks then shares one process that reads the driver."""
DEVICE_DIRECTORIES = (Path("/dev"), Path("/dev/dri"), Path("/dev/nvidia-caps"))

type Xids = Sequence[tuple[str, int]]

log = logs.get("devices")


@dataclass(eq=False)
class DeviceWatch:
    """Reads the devices again whenever a CDI spec, a device directory, a mounted file or a GPU's state changes.

    `extra` and `find` are passed to `describe_instances`.
    """

    extra: Mapping[str, str]
    _: KW_ONLY
    find: bool
    directories: Sequence[Path] = SPEC_DIRECTORIES
    cordons: GpuCordons | None = None

    def __post_init__(self) -> None:
        self._versions: object = None
        self._missing: set[str] = set()
        self._used_s = -inf
        self._requested = trio.Event()
        self._polled = trio.Event()
        self.driver = NvidiaDriver()
        self.assignable: frozenset[str] = frozenset()
        """The numbers of all devices that the node has listed. A running job can still hold one that is withdrawn."""
        self.described: Instances = {}
        """All devices, including the withdrawn ones."""

    @property
    def instances(self) -> Instances:
        """The devices that the node offers."""
        return usable(self.described)

    async def start(self) -> None:
        """Read the devices for the first time."""
        with trio.move_on_after(WAIT_MAX_S) as waiting:
            await self._read_driver(is_urgent=True)
        if waiting.cancelled_caught:
            self.driver.view = DriverView(error="the driver has not responded yet")
        self.described = self._read_if_changed()

    async def check(self) -> None:
        """Poll now, because a task's GPUs are about to be assigned or may have failed, and wait for the result."""
        self._used_s = trio.current_time()
        self._requested.set()
        with trio.move_on_after(WAIT_MAX_S):
            await self._polled.wait()

    async def cordon(self, gpus: Sequence[DeviceInstance], text: str) -> None:
        """Store the `DeviceInstance.cordon` of these GPUs, and wait until it applies. Raises HostError on failure."""
        assert self.cordons is not None
        await self.cordons.set(gpus, text)
        await self.check()

    async def run(self, apply: Callable[[Instances, Xids], Awaitable[None]], is_held: Callable[[str], bool]) -> None:
        """Call `apply` with all devices and the GPUs' new errors after each poll, until cancelled.

        If it raises HostError, the next poll retries it. `is_held` returns whether a task has a device of a resource.
        """
        if not self.find and all(text.isdigit() for text in self.extra.values()):
            self._polled.set()
            return
        try:
            while True:
                with trio.move_on_after(POLL_INTERVAL_S):
                    await self._requested.wait()
                is_urgent, polled = self._requested.is_set(), self._polled
                self._requested, self._polled = trio.Event(), trio.Event()
                if is_held(GPU):
                    self._used_s = trio.current_time()
                await self._poll(apply, await self._read_driver(is_urgent=is_urgent))
                polled.set()
        finally:
            self.driver.close()

    async def _poll(self, apply: Callable[[Instances, Xids], Awaitable[None]], xids: Xids) -> None:
        try:
            described = await trio.to_thread.run_sync(self._read_if_changed, abandon_on_cancel=True)
            await apply(described, xids)
            self.described = described
        except (HostError, OSError) as error:
            self._versions = None
            log.warning("cannot update this node's devices", why=str(error))

    async def _read_driver(self, *, is_urgent: bool) -> Xids:
        if not offers_gpus(self.extra, find=self.find):
            return ()
        return await self.driver.refresh(is_in_use=trio.current_time() < self._used_s + LINGER_S, is_urgent=is_urgent)

    def _read_if_changed(self) -> Instances:
        view = self.driver.view and self.driver.view.without_usage()
        cordons = self.cordons.stored if self.cordons else ()
        amd = [drm_facts(gpu.files) for gpu in self.described.get(GPU, ()) if gpu.vendor == AMD]
        versions = (
            view,
            amd,
            cordons,
            {path: _version(path) for path in (*spec_files(self.directories), *DEVICE_DIRECTORIES)},
        )
        mounted = {file.path for devices in self.described.values() for one in devices for file in one.edits.files}
        if (
            versions == self._versions
            and all(map(os.path.exists, mounted))
            and not any(map(os.path.exists, self._missing))
        ):
            return self.described
        self._versions = versions
        described = describe_instances(self.extra, read_kinds(self.directories), find=self.find, driver=view)
        described = with_cordons(with_earlier_facts(described, self.described), cordons)
        devices = [instance for instances in described.values() for instance in instances]
        self.assignable |= {file.number for device in devices for file in device.edits.devices}
        missing = (path for device in devices for path in (*device.edits.missing, *device.edits.omitted))
        self._missing = {path for path in missing if not os.path.exists(path)}
        return described


def _version(path: Path) -> tuple[int, ...]:
    """Return a value that changes with the file. It is empty for a file that is missing or inaccessible."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return status.st_ino, status.st_size, status.st_ctime_ns
