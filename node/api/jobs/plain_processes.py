"""The addresses of tasks on nodes without containers, which use the host's network."""

from node.api.framework.services import Services
from node.config.addresses import split_address
from scheduler.placement.requirements import FAILOVER_LABEL, PLAIN_PROCESSES, RUNTIME


def has_no_containers(services: Services, name: str) -> bool:
    """Return whether a node runs plain processes.

    A failover node's report is ignored, because it does not describe the failed host.
    """
    node = services.jobs.machine.node_status(name)
    labels = dict(node.report.labels) if node is not None and node.report is not None else {}
    return labels.get(RUNTIME) == PLAIN_PROCESSES and FAILOVER_LABEL not in labels


def host_addresses(services: Services, name: str) -> list[str]:
    """Return a list with the node's host address, or an empty list if the address is unknown."""
    address = services.address if name == services.node else services.peers.address_of(name)
    if not address:
        return []
    host, _port = split_address("address", address)
    return [host]
