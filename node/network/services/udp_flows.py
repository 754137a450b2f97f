"""Decide whether established UDP flows stay with a backend that receives no new flows.

An instance is on *standby* if it is ready but others are preferred, for example because its agent has stopped. Gossip
does not monitor a host whose agent has left, and a reboot looks like an agent's restart. Flows therefore stay with such
an instance only while its address responds to probes.
"""

import socket
from collections.abc import Iterable, Set
from concurrent.futures import ThreadPoolExecutor

from node.network.conntrack import delete_udp_flows, has_udp_flows
from node.network.services.service_ports import Backend
from scheduler.model.service import Instance

PROBE_INTERVAL_S = 1.0
PROBE_TIMEOUT_S = 1.5
"""Long enough for one retransmission."""
PROBE_PORT = 9
"""The TCP port of the discard protocol. It is normally closed, so the kernel responds and no program sees the probe."""


def backends_of_instances(instances: Iterable[Instance]) -> set[Backend]:
    """Return all backends that lead to these instances. Port 0 stands for every port of an address."""
    backends: set[Backend] = set()
    for instance in instances:
        backends.update((address, 0) for address in instance.addresses)
        backends.update((port.address, port.target_port) for port in instance.ports)
    return backends


def move_flows(former: Set[Backend], current: Set[Backend], standby: Set[Backend]) -> frozenset[Backend]:
    """Delete the flows to the backends that were withdrawn, and return the standby backends that keep theirs.

    This call blocks. Raises OSError.
    """
    withdrawn = {backend for backend in former if not _is_among(backend, current)}
    in_use = [backend for backend in withdrawn if _is_among(backend, standby) and has_udp_flows(backend)]
    with ThreadPoolExecutor() as pool:
        probes = {address: pool.submit(_responds, address) for address in dict(in_use)}
    draining = frozenset((address, port) for address, port in in_use if probes[address].result())
    delete_udp_flows(withdrawn - draining)
    return draining


def _is_among(backend: Backend, backends: Set[Backend]) -> bool:
    address, _ = backend
    return backend in backends or (address, 0) in backends


def _responds(address: str) -> bool:
    try:
        socket.create_connection((address, PROBE_PORT), PROBE_TIMEOUT_S).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True
