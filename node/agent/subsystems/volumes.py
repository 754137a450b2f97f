"""User volumes and their transfers."""

from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.wiring import Wiring
from node.base.supervision import start_supervised
from node.volumes.backups import Backups
from node.volumes.transfers import VolumeTransfers


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    start_supervised(wiring.nursery, base.volumes.run)
    start_supervised(wiring.nursery, base.volumes.root_limits.run, parts.driver.machine.allocations, parts.driver.post)
    start_supervised(wiring.nursery, base.instance_volumes.run, parts.driver.machine.allocations)
    wiring.nursery.start_soon(base.volume_transfers.run)
    wiring.api.add(VolumeTransfers, base.volume_transfers)
    wiring.api.add(Backups, wiring.backups)
