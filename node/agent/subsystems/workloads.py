"""Services, their rebalancing, and sites."""

from collections.abc import Callable
from functools import partial

from node.agent.parts import BaseParts, SchedulerParts
from node.agent.route_checks import RouteChecks
from node.agent.subsystems.wiring import Wiring
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.sites.directory import SiteDirectory
from node.operations.rebalancer import Rebalancer


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts, needed_hosts: Callable[[], frozenset[str]]) -> None:
    wiring.nursery.start_soon(parts.services.run)
    if base.network is not None:
        wiring.nursery.start_soon(RouteChecks(base.network, parts.services, base.peers, parts.hosts).run)
    wiring.api.add(SiteDirectory, parts.sites.directory)
    wiring.api.add(Catalogue, parts.sites.catalogue)
    rebalancer = Rebalancer(base.store, base.peers, parts.driver.machine, base.operations)
    wiring.api.add(Rebalancer, rebalancer)
    wiring.host_tasks.append(partial(rebalancer.run, needed_hosts))
