"""Apply the changes of a host's devices to its offer, its tasks and its events."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from node.agent.gpu_meter import GpuMeter
from node.base import logs
from node.containers.allocations.resources.device_grants import DeviceGrants
from node.host.device_watch import DeviceWatch, Xids
from node.host.devices.device_instances import GPU, DeviceInstance, Instances, distinct
from scheduler.model.events import ContainerEvent, DeviceError
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.task import AllocationId

PROGRAM_FAULTS = {13: "an invalid instruction or address", 31: "an invalid memory access", 43: "a fault"}
"""The errors in NVIDIA's Xid catalogue that a program usually causes itself."""

log = logs.get("devices")


@dataclass(eq=False)
class DeviceChanges:
    """Follows a `DeviceWatch`. `offer` publishes the devices, and `post` passes an event to the scheduler."""

    node: str
    watch: DeviceWatch
    grants: DeviceGrants
    offer: Callable[[Instances], None]
    post: Callable[[ContainerEvent], None]
    emit: Callable[[Sequence[Notice]], None]
    meter: GpuMeter

    async def run(self) -> None:
        self._report({}, self.watch.described)
        await self.watch.run(self._apply, self.grants.is_held)

    async def _apply(self, described: Instances, xids: Xids) -> None:
        if described != self.watch.described:
            await self.grants.update(described)
            self.offer(described)
            self._report(self.watch.described, described)
        for gpu in described.get(GPU, ()):
            for xid in dict.fromkeys(xid for uuid, xid in xids if uuid == gpu.uuid):
                self._report_xid(gpu, xid)
            if gpu.has_failed:  # This repeats at each poll, because the tasks can be older than this agent.
                self._notify_tasks(gpu, f"{GPU} {gpu.index} of {self.node} failed: {gpu.fault}", is_fatal=True)
        await self.meter.measure(described.get(GPU, ()), self.watch.driver.view)

    def _report_xid(self, gpu: DeviceInstance, xid: int) -> None:
        text = f"{GPU} {gpu.index} of {self.node} reported Xid {xid}"
        if xid in PROGRAM_FAULTS:
            is_shared = len(self.grants.holders_of(GPU, gpu)) > 1  # The driver does not name the process.
            program = "one of the programs that share it" if is_shared else "the program"
            text += f", which usually means {PROGRAM_FAULTS[xid]} in {program}"
        if not self._notify_tasks(gpu, text, is_fatal=False):
            self.emit([Notice(NoticeKind.DEVICE_ERROR, text, node=self.node)])

    def _notify_tasks(self, gpu: DeviceInstance, text: str, *, is_fatal: bool) -> bool:
        """Post an error for each task that has the GPU, and return whether there is one."""
        holders = self.grants.holders_of(GPU, gpu)
        for holder in holders:
            self.post(DeviceError(AllocationId.parse(holder), text, is_fatal))
        return bool(holders)

    def _report(self, old: Instances, new: Instances) -> None:
        for kind, text in _changes(old, new):
            log.warning("a device has changed its state", change=text)
            self.emit([Notice(kind, text, node=self.node)])


def _changes(old: Instances, new: Instances) -> Iterator[tuple[NoticeKind, str]]:
    for name, devices in new.items():
        for device in distinct(devices):
            earlier = (other for other in distinct(old.get(name, ())) if other.identity.is_same(device.identity))
            reason = device.withdrawal_reason
            if reason == next((other.withdrawal_reason for other in earlier), ""):
                continue
            if reason:
                yield NoticeKind.DEVICE_WITHDRAWN, format_notice_text(f"{name} {device.index} is withdrawn", reason)
            else:
                yield NoticeKind.DEVICE_RETURNED, f"{name} {device.index} is offered again"
