"""Sleeping hosts."""

from functools import partial

from node.agent.edges import RunProgram
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.power.handover import Handover
from node.agent.power.needs import HostNeeds
from node.agent.power.stranded import StrandedServices
from node.agent.power.switch import PowerSwitch, notices_for
from node.agent.subsystems.wiring import Wiring
from node.base.supervision import start_supervised
from node.config.power import PowerSection
from node.driver.power_records import PowerFacts
from node.features.backup.volumes.catalogue import BackupCatalogue
from node.ledger.home_record import RecordLocator


def start(
    wiring: Wiring,
    programs: PowerSection,
    base: BaseParts,
    parts: SchedulerParts,
    backups: BackupCatalogue,
    locator: RecordLocator,
    run_program: RunProgram,
) -> HostNeeds:
    switch = PowerSwitch(programs, base.hosts, parts.driver, run_program)
    needs = HostNeeds(base, parts, backups, locator)
    stranded = StrandedServices(parts.driver.machine, base.peers)
    wiring.api.add(PowerFacts, PowerFacts(switch.has_programs, needs.duties, needs.reasons, stranded.on))
    if parts.driver.machine.config.is_failover_agent:  # It has no host, but it can be the queue leader.
        start_supervised(wiring.nursery, switch.run, needs.needed, lambda: False)
        return needs
    assert base.protection is not None
    base.protection.host_costs = needs.costs
    handover = Handover(base, parts, wiring.copiers)
    wiring.host_tasks.extend([handover.run, partial(switch.run, needs.needed, handover.is_released)])
    base.hosts.power.table.watch(lambda old, new: base.events.local.emit(notices_for(old, new)))
    return needs
