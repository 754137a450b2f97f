"""Deletes conntrack entries of UDP flows that lead to the wrong destination.

The kernel translates only the first packet of a flow, and a UDP flow lasts as long as packets arrive. A client that
keeps sending from one port would therefore never reach an instance that started later. The messages are defined in
linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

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
_BY_SOURCE_AND_PROTOCOL = 0b1001

Endpoint = tuple[str, int]


class _Flow(NamedTuple):
    """A tracked UDP flow."""

    destination: Endpoint
    """Where the client sends its packets."""
    backend: Endpoint
    """Where they arrive after translation."""
    key: bytes
    """The body of the request that deletes the flow."""


def delete_udp_flows(backends: Collection[Endpoint]) -> None:
    """Delete the flows that lead to these backends. Port 0 matches every port. Raises OSError."""
    for flow in _flows_to(backends):
        _delete(flow)


def has_udp_flows(backend: Endpoint) -> bool:
    """Return whether a flow leads to this backend. Port 0 matches every port. Raises OSError."""
    return any(_flows_to({backend}))


def _flows_to(backends: Collection[Endpoint]) -> Iterator[_Flow]:
    for address in {address for address, _ in backends}:
        packed = ip_address(address).packed
        family, source_kind = (socket.AF_INET, _IPV4_SOURCE) if len(packed) == 4 else (socket.AF_INET6, _IPV6_SOURCE)
        source = attribute(_IP | NESTED, attribute(source_kind, packed))
        wanted = attribute(_REPLY | NESTED, source + _udp()) + _filter(_REPLY_FLAGS, _BY_SOURCE_AND_PROTOCOL)
        for flow in _flows(family, wanted):
            backend_address, _ = flow.backend
            if flow.backend in backends or (backend_address, 0) in backends:
                yield flow


def forget_misdirected(ports: Mapping[int, Collection[Endpoint]]) -> None:
    """Delete the flows to this host's UDP ports that lead to none of the port's backends. Raises OSError."""
    for (port, backends), family in product(ports.items(), (socket.AF_INET, socket.AF_INET6)):
        wanted = attribute(_ORIGINAL | NESTED, _udp(attribute(_DESTINATION_PORT, port.to_bytes(2, "big"))))
        for flow in _flows(family, wanted + _filter(_ORIGINAL_FLAGS, _BY_PROTOCOL_AND_DESTINATION_PORT)):
            flow_address, flow_port = flow.destination
            if flow_port == port and flow.backend not in backends and _is_local(family, flow_address):
                _delete(flow)


def _flows(family: int, wanted: bytes) -> Iterator[_Flow]:
    """Yield tracked UDP flows. Kernels before 5.8 ignore the filter `wanted`, so callers must check each flow."""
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
        if _nested(original[_PROTOCOL])[_PROTOCOL_NUMBER][0] == socket.IPPROTO_UDP:
            key = head + attribute(_ORIGINAL | NESTED, tuples[_ORIGINAL])
            yield _Flow(endpoint(original, destination, _DESTINATION_PORT), endpoint(reply, source, _SOURCE_PORT), key)


def _delete(flow: _Flow) -> None:
    with suppress(FileNotFoundError):  # The flow has expired in the meantime.
        list(query_netlink(NETFILTER, _DELETE, ACKNOWLEDGED, flow.key))


def _is_local(family: int, address: str) -> bool:
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address, 0))
        except OSError:
            return False
    return True


def _udp(ports: bytes = b"") -> bytes:
    return attribute(_PROTOCOL | NESTED, attribute(_PROTOCOL_NUMBER, bytes([socket.IPPROTO_UDP])) + ports)


def _filter(direction: int, flags: int) -> bytes:
    return attribute(_FILTER | NESTED, attribute(direction, struct.pack("=I", flags)))


def _nested(content: bytes) -> dict[int, bytes]:
    return {kind & ~NESTED: value for kind, value in attributes(content)}
