"""Services, their rebalancing, sites and the ingress."""

from collections.abc import Callable
from functools import partial

from node.agent.parts import BaseParts, SchedulerParts
from node.agent.route_checks import RouteChecks
from node.agent.subsystems.wiring import Wiring
from node.features.ingress.caddy_process import CaddyProcess
from node.features.ingress.container_access import ContainerAccess
from node.features.ingress.controller import IngressController
from node.features.ingress.directory import IngressDirectory
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.sites.directory import SiteDirectory
from node.operations.rebalancer import Rebalancer


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts, needed_hosts: Callable[[], frozenset[str]]) -> None:
    wiring.nursery.start_soon(parts.services.run)
    if base.network is not None:
        wiring.nursery.start_soon(RouteChecks(base.network, parts.services, base.peers, parts.hosts).run)
    wiring.api.add(SiteDirectory, parts.sites.directory)
    wiring.api.add(Catalogue, parts.sites.catalogue)
    wiring.api.add(IngressDirectory, parts.ingress)
    rebalancer = Rebalancer(base.store, base.peers, parts.driver.machine, base.operations)
    wiring.api.add(Rebalancer, rebalancer)
    wiring.host_tasks.append(partial(rebalancer.run, needed_hosts))


def start_ingress(wiring: Wiring, base: BaseParts, parts: SchedulerParts, process: CaddyProcess) -> None:
    address_of = parts.services.control.address_of
    controller = IngressController(
        caddy=process,
        directory=parts.ingress,
        machine=parts.driver.machine,
        peers=base.peers,
        address_of=address_of,
        gateway=lambda: parts.sites.gateway.address,
        address=base.gossip.address[0],
    )
    wiring.host_tasks.append(controller.run)
    if base.network is not None:
        wiring.host_tasks.append(ContainerAccess(base.peers.name, parts.ingress, base.network, process).run)
