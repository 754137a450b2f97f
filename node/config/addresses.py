"""Parse and format the host names and addresses in the configuration."""

import ipaddress
import socket

from node.base.errors import InvalidConfig


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_address(name: str, address: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port` into host and port. Raises InvalidConfig for the setting `name` if malformed."""
    host, colon, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    is_port_valid = port.isascii() and port.isdigit() and 0 < int(port[:6]) < 65_536
    if not (colon and host and is_port_valid):
        raise InvalidConfig(name, address, "Use HOST:PORT, such as 10.78.0.1:7946.")
    return host, int(port)


def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def host_name() -> str:
    """Return the host's short name as a DNS label, which has at most 63 letters, digits and hyphens."""
    short_name, _, _domain = socket.gethostname().partition(".")
    label = "".join(char if char.isascii() and char.isalnum() else "-" for char in short_name.lower())
    return label[:63].strip("-") or "node"
