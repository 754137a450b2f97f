"""Stop the task that is filling this node's disk, before other tasks and the ledger run out of space.

Only tasks that caused the latest loss of free space can be stopped, however large the others are. The victim is the one
that exceeds its request the most. It is stopped only if its excess is at least the required free space, so that
stopping it helps. Containers and old logs of finished tasks are removed before any running task is stopped.

Requests do not reserve disk space, and many small writers can fill a disk too. If the disk is about to be full, the
largest of the growing tasks is therefore stopped regardless of its request. So are the tasks that write to a volume
that is using up the remaining space, because most file systems do not enforce the quota of volumes.

The agent reports usage only while free space is low. This module does not access file systems.
"""

from collections.abc import Mapping

from scheduler.core.effects import Effects
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.part import NodePart, NodeShared, StopTaskCallback
from scheduler.model.actions import RemoveContainer
from scheduler.model.events import DiskMeasured, RootFilled, VolumeGrowth
from scheduler.model.resources import format_amount
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Files
from scheduler.model.task import Allocation, AllocationId

CRITICAL_DIVISOR = 4
"""The disk is about to be full when less than 1/CRITICAL_DIVISOR of the required free space remains."""
ROOT_GRACE_S = 5.0
"""The time in which a container with a full root can shut down. It may continue to write meanwhile."""


class DiskGuard(NodePart):
    def __init__(self, node: NodeShared, stop_task: StopTaskCallback) -> None:
        super().__init__(node)
        self._stop_task = stop_task

    def on_measured(self, fx: Effects, event: DiskMeasured) -> None:
        """Handle low disk space by stopping one task, unless the tasks that are already exiting free enough."""
        critical = event.minimum // CRITICAL_DIVISOR
        filling_volumes = [volume for volume in event.volumes if event.free < critical <= volume.amount]
        for volume in filling_volumes:
            for writer in self._volume_writers(volume, event):
                usage = _format_usage(volume.amount, event.counts_files)
                self._stop(fx, writer, f"{usage} in the volume {volume.name} after the disk had become low", event)
        reclaimable = 0
        excess = dict[AllocationId, int]()
        for id_, amount in event.tasks:
            local = self._allocations.get(id_)
            if local is not None and local.live:
                requested = 0 if event.counts_files else _requested_bytes(local.allocation.spec.files)
                excess[id_] = amount - requested
                continue
            reclaimable += amount
            if local is not None and local.result is not None:
                fx.act(RemoveContainer(id_))  # its home node may be unreachable for a long time
        growth = dict(event.tasks if event.growth is None else event.growth)
        fillers = [id_ for id_ in _main_writers(growth, event.other_growth) if id_ in excess]
        victim = max(fillers, key=excess.__getitem__, default=None)
        if reclaimable >= event.minimum or victim is None:
            return
        written = {id_: amount for id_, amount in event.tasks if id_ in excess}
        are_tasks_large = sum(written.values()) >= event.minimum and sum(written[id_] for id_ in fillers) >= critical
        if excess[victim] >= event.minimum:
            wrote = f"{_format_usage(excess[victim], event.counts_files)} more than it requested"
        elif event.free + reclaimable < critical and are_tasks_large:
            victim = max(fillers, key=written.__getitem__)
            wrote = (
                f"{_format_usage(written[victim], event.counts_files)}, the most of all tasks that were still writing,"
            )
        else:
            return
        self._stop(fx, self._allocations[victim], wrote, event)

    def on_root_filled(self, fx: Effects, event: RootFilled) -> None:
        local = self._allocations.get(event.id)
        if local is not None and local.live and local.running:
            local.unhealthy = event.reason
            self._stop_task(fx, local, event.reason, ROOT_GRACE_S)

    def _volume_writers(self, volume: VolumeGrowth, event: DiskMeasured) -> list[LocalAllocation]:
        """Return the live tasks that fill a volume. If several tasks can write to it, their write counters decide."""
        users = {id_: local for id_, local in self._allocations.items() if _writes_to(local.allocation, volume)}
        writers = list(users)
        if len(users) > 1:
            written = {id_: amount for id_, amount in event.written if id_ in users}
            unexplained = 0 if event.counts_files else volume.amount - sum(written.values())
            writers = _main_writers(written, unexplained)
        return [users[id_] for id_ in writers if users[id_].live]

    def _stop(self, fx: Effects, local: LocalAllocation, wrote: str, event: DiskMeasured) -> None:
        free = _format_usage(event.free, event.counts_files)
        local.unhealthy = f"wrote {wrote} to the disk of {self._me}, which has {free} left"
        self._stop_task(fx, local, local.unhealthy, 0.0)  # without a grace period


def _main_writers(growth: Mapping[AllocationId, int], other_growth: int) -> list[AllocationId]:
    """Return the tasks that grew at least half as much as the fastest, or none if other writers outgrew all tasks."""
    if sum(growth.values()) <= other_growth:
        return []
    fastest = max(growth.values(), default=0)
    return [id_ for id_, amount in growth.items() if 2 * amount >= fastest]


def _writes_to(allocation: Allocation, volume: VolumeGrowth) -> bool:
    mounts = (mount for mount in allocation.spec.files.volumes if mount.name == PERSONAL_VOLUMES_ROOT)
    is_mounted = any(mount.folder.partition("/")[0] == volume.name and not mount.read_only for mount in mounts)
    return allocation.owner == volume.owner and (is_mounted or allocation.id.job == volume.job)


def _requested_bytes(files: Files) -> int:
    scratch = files.scratch.size_bytes if files.scratch is not None else 0
    return max(files.free_bytes, files.root_bytes + scratch)


def _format_usage(amount: int, of_files: bool) -> str:
    return f"{amount} files" if of_files else format_amount("memory", amount)
