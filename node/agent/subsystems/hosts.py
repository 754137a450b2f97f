"""The record of hosts, the cluster version and high availability."""

from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.wiring import Wiring
from node.driver.host_removal import HostRemoval
from node.ledger.managed_etcd.high_availability import HighAvailability
from node.peers.gossip import GossipService
from node.peers.links import serve_link_reports
from node.store.store import Store
from node.version.monitor import VersionMonitor

FAILOVER_ONLY = "This agent only manages the jobs of a failed node. Send the request to a different node."


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    async def remove_once(name: str) -> None:
        if name not in base.hosts.removed():
            await parts.host_removal.remove(name)

    serve_link_reports(base.peers, base.gossip.machine.link_report)
    base.hosts.follow(parts.driver.post)
    base.members.remove_host = remove_once
    wiring.nursery.start_soon(base.members.homes.persist_forever)
    wiring.nursery.start_soon(parts.host_removal.resolve_dependencies)
    wiring.nursery.start_soon(base.version_monitor.run, parts.driver.post)
    if base.protection is not None:
        wiring.nursery.start_soon(base.protection.run)
    wiring.api.add_optional(HighAvailability, base.protection, FAILOVER_ONLY)
    wiring.api.add(GossipService, base.gossip)
    wiring.api.add(HostRemoval, parts.host_removal)
    wiring.api.add(Store, base.store)
    wiring.api.add(VersionMonitor, base.version_monitor)
