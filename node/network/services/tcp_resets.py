"""Reset the TCP connections of clients whose service instance no longer exists.

A failed host closes no connections, so a client that only waits for data would wait forever. The client accepts a
reset only with the right sequence number, which this node does not have. The node therefore deletes the connection's
conntrack entry and sends a stray acknowledgement in the service's name. The client responds to that (RFC 9293, section
3.10.7.4), and the kernel answers the response with a valid reset.

A stateful firewall drops most stray acknowledgements, because they lie outside the connection's window. A SYN-ACK
therefore follows. Linux's conntrack passes it without checking the window, and the client responds with a challenge ACK
(RFC 5961, section 4.2). The plain acknowledgement is still needed. It creates a conntrack entry on this node, without
which the response would be translated to an instance again.
"""

import socket
import struct
from collections.abc import Collection, Iterable
from ipaddress import ip_address

import trio

from node.network.conntrack import Flow, delete_flow, translated_connections
from node.network.services.service_ports import Backend
from node.network.services.udp_flows import PROBE_PORT
from scheduler.model.service import Instance

PROBE_TIMEOUT_S = 8.0
"""Long enough for three retransmissions, because a reset cannot be undone."""
_FIVE_WORD_HEADER = 0x5000
_SYN = 0x02
_ACK = 0x10
_HOP_LIMIT = 64


def remote_backends(instances: Iterable[Instance], *, routed: bool) -> set[Backend]:
    """Return the backends that lead to other nodes' instances. Port 0 stands for every port of an address."""
    if routed:
        return {(address, 0) for instance in instances for address in instance.addresses}
    ports = (port for instance in instances for port in instance.ports)
    return {(port.address, port.target_port) for port in ports if port.protocol == "tcp" and not port.loopback}


async def responds(backend: Backend) -> bool:
    """Return whether a backend accepts or refuses a connection in time."""
    address, port = backend
    with trio.move_on_after(PROBE_TIMEOUT_S), trio.socket.socket(_family(address)) as probe:
        try:
            await probe.connect((address, port or PROBE_PORT))
        except OSError as error:
            return isinstance(error, ConnectionRefusedError)
        return True
    return False


def reset_connections(backends: Collection[Backend]) -> None:
    """Reset the open connections that this node has translated to these backends. Blocks, and raises OSError."""
    for flow in translated_connections(backends):
        delete_flow(flow)
        client, _ = flow.source
        with socket.socket(_family(client), socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for flags in (_ACK, _SYN | _ACK):
                raw.sendto(_stray_segment(flow, flags), (client, 0))


def _family(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _stray_segment(flow: Flow, flags: int) -> bytes:
    """Return an IP packet with an empty TCP segment from a connection's original destination to its client."""
    server, server_port = flow.destination
    client, client_port = flow.source
    addresses = ip_address(server).packed + ip_address(client).packed
    start = struct.pack("!HHIIHH", server_port, client_port, 0, 0, _FIVE_WORD_HEADER | flags, 0)
    segment_bytes = len(start) + 4
    checksum = _checksum(addresses + struct.pack("!HH", socket.IPPROTO_TCP, segment_bytes) + start)
    if ":" in client:
        header = struct.pack("!IHBB", 6 << 28, segment_bytes, socket.IPPROTO_TCP, _HOP_LIMIT)
    else:  # The kernel fills in the length and the checksum.
        header = struct.pack("!B7xBB2x", 0x45, _HOP_LIMIT, socket.IPPROTO_TCP)
    return header + addresses + start + struct.pack("!H2x", checksum)


def _checksum(content: bytes) -> int:
    """Return the Internet checksum of an even number of bytes (RFC 1071)."""
    return -int.from_bytes(content, "big") % 0xFFFF
