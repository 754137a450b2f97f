"""Find and delete the conntrack entries of flows that lead to the wrong destination.

The kernel translates only the first packet of a flow, and a UDP flow lasts as long as packets arrive. A client that
keeps sending from one port would therefore never reach an instance that started later. The messages are defined in
linux/netfilter/nfnetlink_conntrack.h.
"""

import socket
import struct
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from itertools import product
from typing import NamedTuple

from node.network.netlink import ACKNOWLEDGED, DUMP, NESTED, NETFILTER, attribute, attributes, query_netlink

_GET = 1 << 8 | 1
_DELETE = 1 << 8 | 2
_ORIGINAL = 1
_REPLY = 2
_PROTOCOL_INFO = 4
_TCP_INFO = 1
_TCP_STATE = 1
_TCP_CLIENT_FLAGS = 4
_ESTABLISHED = b"\x03"
_HALF_CLOSED = (b"\x04", b"\x05")
_CLOSED_FIRST = 0x04
_FILTER = 25
_IP = 1
_PROTOCOL = 2
_IPV4_SOURCE = 1
_IPV4_DESTINATION = 2
_IPV6_SOURCE = 3
_IPV6_DESTINATION = 4
_PROTOCOL_NUMBER = 1
_SOURCE_PORT = 2
_DESTINATION_PORT = 3
_ORIGINAL_FLAGS = 1
_BY_PROTOCOL_AND_DESTINATION_PORT = 0b101000
_REPLY_FLAGS = 2
_BY_PROTOCOL = 0b1000
_BY_SOURCE_AND_PROTOCOL = 0b1001

Endpoint = tuple[str, int]


class Flow(NamedTuple):
    """A tracked UDP flow or open TCP connection."""

    source: Endpoint
    destination: Endpoint
    """Where the client sends its packets."""
    backend: Endpoint
    """Where they arrive after translation."""
    key: bytes
    """The body of the request that deletes the flow."""


def delete_udp_flows(backends: Collection[Endpoint]) -> None:
    """Delete the flows that lead to these backends. Port 0 matches every port. Raises OSError."""
    for flow in _flows_to(backends):
        delete_flow(flow)


def has_udp_flows(backend: Endpoint) -> bool:
    """Return whether a flow leads to this backend. Port 0 matches every port. Raises OSError."""
    return any(_flows_to({backend}))


def translated_connections(backends: Collection[Endpoint]) -> list[Flow]:
    """Return the TCP connections that were redirected to these backends. Port 0 matches every port. Raises OSError."""
    return [flow for flow in _flows_to(backends, socket.IPPROTO_TCP) if flow.destination != flow.backend]


def _flows_to(backends: Collection[Endpoint], protocol: int = socket.IPPROTO_UDP) -> Iterator[Flow]:
    addresses = {address for address, _ in backends}
    ipv6_addresses = {address for address in addresses if ":" in address}
    for address in addresses - ipv6_addresses:
        source = attribute(_IP | NESTED, attribute(_IPV4_SOURCE, ip_address(address).packed))
        wanted = attribute(_REPLY | NESTED, source + _protocol(protocol))
        wanted += _filter(_REPLY_FLAGS, _BY_SOURCE_AND_PROTOCOL)
        flows = _flows(socket.AF_INET, protocol, wanted)
        yield from (flow for flow in flows if flow.backend[0] == address and _leads_to(flow, backends))
    if ipv6_addresses:
        # Some kernels, such as 6.18, invert a filter on an IPv6 address and return all the other flows.
        wanted = attribute(_REPLY | NESTED, _protocol(protocol)) + _filter(_REPLY_FLAGS, _BY_PROTOCOL)
        yield from (flow for flow in _flows(socket.AF_INET6, protocol, wanted) if _leads_to(flow, backends))


def _leads_to(flow: Flow, backends: Collection[Endpoint]) -> bool:
    address, _ = flow.backend
    return flow.backend in backends or (address, 0) in backends


def forget_misdirected(ports: Mapping[int, Collection[Endpoint]]) -> None:
    """Delete the flows to this host's UDP ports that lead to none of the port's backends. Raises OSError."""
    for (port, backends), family in product(ports.items(), (socket.AF_INET, socket.AF_INET6)):
        destination = _protocol(socket.IPPROTO_UDP, attribute(_DESTINATION_PORT, port.to_bytes(2, "big")))
        wanted = attribute(_ORIGINAL | NESTED, destination)
        wanted += _filter(_ORIGINAL_FLAGS, _BY_PROTOCOL_AND_DESTINATION_PORT)
        for flow in _flows(family, socket.IPPROTO_UDP, wanted):
            flow_address, flow_port = flow.destination
            if flow_port == port and flow.backend not in backends and _is_local(family, flow_address):
                delete_flow(flow)


def _flows(family: int, protocol: int, wanted: bytes) -> Iterator[Flow]:
    """Yield a protocol's flows. Kernels before 5.8 ignore the filter `wanted`, so callers must check each flow."""
    head = struct.pack("=BBH", family, 0, 0)
    if family == socket.AF_INET:
        source, destination = _IPV4_SOURCE, _IPV4_DESTINATION
    else:
        source, destination = _IPV6_SOURCE, _IPV6_DESTINATION

    def endpoint(parts: Mapping[int, bytes], address_kind: int, port_kind: int) -> Endpoint:
        address = ip_address(_nested(parts[_IP])[address_kind])
        port = int.from_bytes(_nested(parts[_PROTOCOL])[port_kind], "big")
        return str(address), port

    for message in [*query_netlink(NETFILTER, _GET, DUMP, head + wanted)]:
        tuples = _nested(message[len(head) :])
        original = _nested(tuples[_ORIGINAL])
        reply = _nested(tuples[_REPLY])
        if _nested(original[_PROTOCOL])[_PROTOCOL_NUMBER][0] == protocol and _is_open(tuples):
            key = head + attribute(_ORIGINAL | NESTED, tuples[_ORIGINAL])
            client = endpoint(original, source, _SOURCE_PORT)
            backend = endpoint(reply, source, _SOURCE_PORT)
            yield Flow(client, endpoint(original, destination, _DESTINATION_PORT), backend, key)


def _is_open(entry: Mapping[int, bytes]) -> bool:
    """Return whether an entry's client can still receive data, which it also can after it has stopped sending."""
    protocol_info = _nested(entry.get(_PROTOCOL_INFO, b""))
    tcp_info = _nested(protocol_info.get(_TCP_INFO, b""))
    state = tcp_info.get(_TCP_STATE, _ESTABLISHED)
    if state in _HALF_CLOSED:
        return bool(tcp_info[_TCP_CLIENT_FLAGS][0] & _CLOSED_FIRST)
    return state == _ESTABLISHED


def delete_flow(flow: Flow) -> None:
    """Delete a flow's entry. Raises OSError."""
    with suppress(FileNotFoundError):  # The flow has expired in the meantime.
        list(query_netlink(NETFILTER, _DELETE, ACKNOWLEDGED, flow.key))


def _is_local(family: int, address: str) -> bool:
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address, 0))
        except OSError:
            return False
    return True


def _protocol(number: int, ports: bytes = b"") -> bytes:
    return attribute(_PROTOCOL | NESTED, attribute(_PROTOCOL_NUMBER, bytes([number])) + ports)


def _filter(direction: int, flags: int) -> bytes:
    return attribute(_FILTER | NESTED, attribute(direction, struct.pack("=I", flags)))


def _nested(content: bytes) -> dict[int, bytes]:
    return {kind & ~NESTED: value for kind, value in attributes(content)}
