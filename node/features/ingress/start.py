"""Start the ingress, and report its problems."""

from functools import partial

import msgspec

from cluster.problems.facts import Facts, HostName
from node.agent.data_directory import DataDirectory
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.wiring import Wiring
from node.driver.host_views import Hosts
from node.features.ingress.caddy_process import CaddyProcess
from node.features.ingress.container_access import ContainerAccess
from node.features.ingress.controller import IngressController
from node.features.ingress.directory import IngressDirectory
from node.features.ingress.documents import host_names, node_problems


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    machine = parts.driver.machine
    directory = IngressDirectory(base.store, base.credentials, machine)
    wiring.ingress = parts.cluster_access.ingress = directory
    wiring.api.add(IngressDirectory, directory)
    wiring.duties.append(lambda: dict.fromkeys(directory.nodes, "it runs the ingress"))
    wiring.fact_sources.append(partial(_add_facts, directory, parts.hosts))
    if machine.config.is_failover_agent:
        return
    caddy = wiring.edges.program(CaddyProcess)(DataDirectory(wiring.config.data_dir).ingress)
    controller = IngressController(
        caddy=caddy,
        directory=directory,
        machine=machine,
        peers=base.peers,
        address_of=parts.services.control.address_of,
        gateway=lambda: parts.sites.gateway.address,
        address=base.gossip.address[0],
    )
    wiring.host_tasks.append(controller.run)
    if base.network is not None:
        wiring.host_tasks.append(ContainerAccess(base.peers.name, directory, base.network, caddy).run)


def _add_facts(directory: IngressDirectory, hosts: Hosts, facts: Facts) -> Facts:
    routes = host_names(directory, "") if directory.nodes else ()
    return msgspec.structs.replace(
        facts,
        ingress_errors=node_problems(hosts, directory),
        host_names=[msgspec.convert(route, HostName, from_attributes=True) for route in routes if route.service],
    )
