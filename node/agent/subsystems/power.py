"""Sleeping hosts."""

from functools import partial

from node.agent.parts import BaseParts, SchedulerParts
from node.agent.power.handover import Handover
from node.agent.power.needs import HostNeeds
from node.agent.power.stranded import StrandedServices
from node.agent.power.switch import PowerSwitch, notices_for
from node.agent.subsystems.wiring import Wiring
from node.base.supervision import start_supervised
from node.driver.power_records import PowerFacts


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> HostNeeds:
    switch = PowerSwitch(wiring.config.power, base.hosts, parts.driver, wiring.edges.run_power_program)
    needs = HostNeeds(wiring, base, parts)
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
