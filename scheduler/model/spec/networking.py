"""A task's network options other than the network mode: interfaces, bandwidth limits, published ports and names.

A job cannot choose an IP address, because addresses belong to nodes and a task can run on any node. The stable ways to
reach a task are its DNS name, `task-INDEX.job-ID.fofoca`, and its published ports.
"""

import enum
import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_address

from scheduler.model.spec.files import Need
from scheduler.model.spec.part import Part, require

BRIDGE = "bridge"
"""The `JobSpec.network` mode in which each task has its own addresses."""
HOST_NETWORK = "host"
"""The `JobSpec.network` mode in which tasks use the node's addresses."""
SHARED = "shared"
"""The `JobSpec.network` mode in which a gang's tasks on the same node share a network namespace."""
PORTS_MAX = 256
NETWORKS_MAX = 4
SEGMENTS_MAX = 32
ALWAYS_ISOLATED = (
    "Projects are always isolated, as in Docker. Remove the setting. To connect two projects, give their services a "
    "network that both files declare with `external: true`."
)
HOSTS_MAX = 64
SYSCTLS_MAX = 32
HOST_GATEWAY = "host-gateway"
"""Docker's name for the address at which a container reaches its host."""
MTU_MIN = 1280
MTU_MAX = 65_535
"""The minimum MTU that IPv6 requires, and the maximum packet size."""
RATE_BYTES_MIN = 1_000
RATE_BYTES_MAX = 1 << 37
_NAME = re.compile(r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?")
HOSTNAME_PATTERN = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
_HOST = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,252})")
SYSCTL = re.compile(r"net(\.[\w-]{1,64}){1,6}=[\w.:,-]([\w.:, \t-]{0,254}[\w.:,-])?", re.ASCII)
"""Matches the sysctls of a network namespace. The kernel hides or rejects any that would affect the host."""
_MAC = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")
LOCAL_BIT = 0x02
GROUP_BIT = 0x01


class Protocol(enum.StrEnum):
    TCP = "tcp"
    UDP = "udp"


class Publish(Part, frozen=True):
    """A task port that is published on the task's node."""

    port: int
    host_port: int = 0
    """The port on the node. With 0, the node picks one from its port range."""
    protocol: Protocol = Protocol.TCP
    local: bool = False
    """For a service, whether only nodes that run an instance publish the port. This preserves the client addresses."""
    loopback: bool = False
    """Whether the port is published only on the nodes' loopback addresses. Only a service can have this."""

    @property
    def text(self) -> str:
        text = f"{self.host_port}:{self.port}/{self.protocol.value}"
        if self.local:
            text += ":local"
        if self.loopback:
            text += ":loopback"
        return text


class Networking(Part, frozen=True):
    """A task's interfaces, bandwidth limits (in bytes per second), published ports and names."""

    publish: tuple[Publish, ...] = ()
    rate_in: int = 0
    rate_out: int = 0
    mac: str = ""
    mtu: int | None = None
    networks: tuple[str, ...] = ()
    ipv6: bool = False
    open: bool = False
    traffic_class: str = ""
    hostname: str = ""
    hosts: tuple[str, ...] = ()
    """Additional entries for /etc/hosts, as NAME=ADDRESS."""
    sysctls: tuple[str, ...] = ()
    """Kernel parameters, as NAME=VALUE."""
    segments: tuple[str, ...] = ()
    """The Compose networks that the task belongs to (see scheduler/services/segments.py)."""
    isolated: bool | None = None
    """Whether the task is separated from its owner's other tasks. Admission sets it for all projects."""
    internal: bool = False
    """Whether the task can open connections only to the cluster's tasks and services."""


def check(networking: Networking) -> None:
    count = len(networking.segments)
    require(count <= SEGMENTS_MAX, "networking.segments", count, f"A task can join at most {SEGMENTS_MAX} networks.")
    for name in networking.segments:
        require(_HOST.fullmatch(name), "networking.segments", name, "Use letters, digits, '_', '.' or '-'.")
    _check_published(networking.publish)
    for field in ("rate_in", "rate_out"):
        rate = getattr(networking, field)
        valid = rate == 0 or RATE_BYTES_MIN <= rate <= RATE_BYTES_MAX
        require(
            valid, f"networking.{field}", rate, f"Use at least {RATE_BYTES_MIN} bytes per second, or 0 for no limit."
        )
    mac = networking.mac
    mtu = networking.mtu
    networks = networking.networks
    require(
        not mac or _is_local_unicast(mac),
        "networking.mac",
        mac,
        "Use a locally administered address such as 02:00:00:00:00:01. The first byte must end in 2, 6, a or e.",
    )
    require(mtu is None or MTU_MIN <= mtu <= MTU_MAX, "networking.mtu", mtu, f"Use {MTU_MIN} to {MTU_MAX} bytes.")
    unique = len(networks) <= NETWORKS_MAX and len(set(networks)) == len(networks)
    require(
        unique, "networking.networks", ", ".join(networks), f"List at most {NETWORKS_MAX} networks, each only once."
    )
    for name in networks:
        require(
            _NAME.fullmatch(name),
            "networking.networks",
            name,
            "Use the name of a network that an operator has defined.",
        )
    name = networking.traffic_class
    require(
        not name or _NAME.fullmatch(name),
        "networking.traffic_class",
        name,
        "Use the name of a traffic class that an operator has defined.",
    )
    valid = not networking.hostname or HOSTNAME_PATTERN.fullmatch(networking.hostname)
    require(
        valid,
        "networking.hostname",
        networking.hostname,
        "Use a single DNS label of up to 63 letters, digits or hyphens.",
    )
    require(
        len(networking.hosts) <= HOSTS_MAX,
        "networking.hosts",
        len(networking.hosts),
        f"A job can add at most {HOSTS_MAX} hosts.",
    )
    for host in networking.hosts:
        require(
            _is_host(host), "networking.hosts", host, f"Use NAME=ADDRESS, or NAME={HOST_GATEWAY} for the task's node."
        )
    count = len(networking.sysctls)
    require(count <= SYSCTLS_MAX, "networking.sysctls", count, f"A job can set at most {SYSCTLS_MAX} sysctls.")
    for sysctl in networking.sysctls:
        expected = (
            "Use NAME=VALUE with a name that starts with 'net.', such as net.core.somaxconn=1024. "
            "Other parameters belong to the node."
        )
        require(SYSCTL.fullmatch(sysctl), "networking.sysctls", sysctl, expected)


def _is_host(text: str) -> bool:
    name, _, address = text.partition("=")
    try:
        return _HOST.fullmatch(name) is not None and (address == HOST_GATEWAY or bool(ip_address(address)))
    except ValueError:
        return False


def _check_published(ports: tuple[Publish, ...]) -> None:
    require(len(ports) <= PORTS_MAX, "networking.publish", len(ports), f"A job can publish at most {PORTS_MAX} ports.")
    for port in ports:
        is_valid = not port.loopback or port.protocol is Protocol.TCP
        require(is_valid, "networking.publish", port.text, "Only TCP ports can be published on loopback.")
        require(1 <= port.port <= 65_535, "networking.publish.port", port.port, "Use a port from 1 to 65535.")
        require(
            0 <= port.host_port <= 65_535,
            "networking.publish.host_port",
            port.host_port,
            "Use a port from 1 to 65535, or 0 to let the node pick one.",
        )
    fixed_ports = [f"{port.host_port}/{port.protocol.value}" for port in ports if port.host_port]
    duplicates = ", ".join(sorted({host_port for host_port in fixed_ports if fixed_ports.count(host_port) > 1}))
    require(not duplicates, "networking.publish.host_port", duplicates, "Use each host port only once.")


def _is_local_unicast(mac: str) -> bool:
    """Return whether a MAC address is a locally administered unicast address."""
    if _MAC.fullmatch(mac) is None:
        return False
    first_byte = int(mac[:2], 16)
    return first_byte & (LOCAL_BIT | GROUP_BIT) == LOCAL_BIT


def needs(networking: Networking, service_ports: Iterable[Publish] = ()) -> Iterator[Need]:
    """Yield the node features that these options require.

    `service_ports` are the ports that the task's service publishes.
    """
    if any(port.local for port in (*networking.publish, *service_ports)):
        yield "network", "local-ports"
    yield from (("networks", name) for name in networking.networks)
    if networking.traffic_class:
        yield "classes", networking.traffic_class
