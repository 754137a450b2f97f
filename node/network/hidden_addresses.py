"""Hide the IPv4 addresses of the container bridges from Open MPI and UCX.

These libraries use every interface of a host, and hang when they cannot reach another node's bridge. A default in the
job's environment cannot prevent that. It would override the site's configuration files, and Open MPI aborts if a user
then passes btl_tcp_if_include.

The libraries treat an address's label as the name of its interface, and skip interfaces that are down. A bridge's
address is therefore labelled with an alternative name of an unused interface that stays down. The label begins with the
bridge's name, because NCCL uses the address regardless, and matches the prefixes in NCCL_SOCKET_IFNAME against the
label. Routing and nftables ignore labels.
"""

import socket
import struct
from ipaddress import IPv4Interface

from node.base import logs
from node.network.bridges import NetworkError, has_interface, remove_interface, run_ip
from node.network.host_networks import find_bridge
from node.network.netlink import ACKNOWLEDGED, DUMP, ROUTE, attribute, attributes, query_netlink

PLACEHOLDER = "fofoca-hidden"
FALLBACK_LABEL = f"{PLACEHOLDER}:0"
"""The label if the placeholder cannot get an alternative name, as before Linux 5.5. Release 0.7 always used it.

It is an alias, because UCX would use an address whose label is exactly the primary name of any interface.
"""
LABEL_CHARS_MAX = 15
_NEW_ADDRESS = 20
_DELETE_ADDRESS = 21
_GET_ADDRESS = 22
_ADDRESS = 1
_LOCAL = 2
_LABEL = 3
_CREATE_OR_REPLACE = 0x500
_MESSAGE = struct.Struct("=4BI")
"""The family, prefix length, flags, scope and interface index of an address."""

log = logs.get("network")


def hide_address(bridge: str, address: str) -> None:
    """Hide a bridge's address, unless the bridge includes a host interface and may therefore lead to other nodes.

    A failure is only logged, because containers work without this.
    """
    try:
        state = find_bridge(bridge)
        if state is None:
            return
        if state.has_host_ports:
            reveal_address(bridge, address)
            return
        if not has_interface(PLACEHOLDER):
            run_ip("link", "add", PLACEHOLDER, "type", "bridge")  # Any other type needs another kernel module.
        _relabel(bridge, IPv4Interface(address), _register_label(bridge))
    except (OSError, NetworkError) as error:
        log.warning("cannot hide the container bridge from MPI libraries", bridge=bridge, why=str(error))


def reveal_address(bridge: str, address: str) -> None:
    """Undo `hide_address`, and remove the placeholder interface if no other address needs it."""
    try:
        if has_interface(bridge):
            _relabel(bridge, IPv4Interface(address), bridge)
        if not any(map(_names_placeholder, _labels().values())):
            remove_interface(PLACEHOLDER)
    except OSError as error:
        log.warning("cannot restore the label of a bridge's address", bridge=bridge, why=str(error))


def _hidden_label(bridge: str) -> str:
    return f"{bridge}-hidden"[:LABEL_CHARS_MAX]


def _register_label(bridge: str) -> str:
    """Add a bridge's hidden label to the placeholder's names, and return the label to use."""
    label = _hidden_label(bridge)
    if _names_placeholder(label):
        return label
    try:
        run_ip("link", "property", "add", "dev", PLACEHOLDER, "altname", label)
    except NetworkError as error:
        log.warning("NCCL_SOCKET_IFNAME must also exclude fofoca-hidden", bridge=bridge, why=str(error))
        return FALLBACK_LABEL
    return label


def _names_placeholder(label: str) -> bool:
    try:
        return socket.if_nametoindex(label) == socket.if_nametoindex(PLACEHOLDER)
    except OSError:  # There is no such interface.
        return False


def _labels() -> dict[tuple[int, IPv4Interface], str]:
    """Return the label of each IPv4 address, by interface index and address."""
    labels = {}
    for response in query_netlink(ROUTE, _GET_ADDRESS, DUMP, _MESSAGE.pack(socket.AF_INET, 0, 0, 0, 0)):
        _, prefix_length, _, _, index = _MESSAGE.unpack_from(response)
        fields = dict(attributes(response[_MESSAGE.size :]))
        label = fields.get(_LABEL, b"").rstrip(b"\0").decode(errors="replace")
        labels[index, IPv4Interface((fields[_LOCAL], prefix_length))] = label
    return labels


def _relabel(bridge: str, address: IPv4Interface, new_label: str) -> None:
    """Change an address's label, which requires deleting the address. An operator's own label is preserved.

    A temporary /32 copy preserves the bridge's routes and the connections of running containers.
    """
    index = socket.if_nametoindex(bridge)
    copy = IPv4Interface(address.ip)
    own_labels = (bridge, _hidden_label(bridge), FALLBACK_LABEL)
    old_label = _labels().get((index, address), "")
    if old_label in own_labels and old_label != new_label:
        _change(_NEW_ADDRESS, index, copy, new_label)
        _change(_DELETE_ADDRESS, index, address, old_label)
        _change(_NEW_ADDRESS, index, address, new_label)
    copy_label = _labels().get((index, copy), "")
    if copy_label in own_labels:  # The copy may also be from an agent that was killed here.
        _change(_DELETE_ADDRESS, index, copy, copy_label)


def _change(kind: int, index: int, address: IPv4Interface, label: str) -> None:
    """Add or delete an address. Older releases of `ip` refuse a label that names another interface."""
    body = _MESSAGE.pack(socket.AF_INET, address.network.prefixlen, 0, 0, index)
    body += attribute(_LOCAL, address.ip.packed) + attribute(_ADDRESS, address.ip.packed)
    body += attribute(_LABEL, label.encode() + b"\0")
    flags = ACKNOWLEDGED | (_CREATE_OR_REPLACE if kind == _NEW_ADDRESS else 0)
    list(query_netlink(ROUTE, kind, flags, body))  # The generator sends nothing until it is consumed.
