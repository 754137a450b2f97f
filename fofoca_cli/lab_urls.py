"""Print the URLs at which this machine reaches the services of a lab."""

import time

from fofoca.documents import ServiceDocument
from fofoca.local_system import require_linux
from fofoca_cli.lab import layout
from fofoca_cli.support import connect
lazy from fofoca_cli.lab import state

RELAY_TIMEOUT_S = 3.0
POLL_S = 0.1
HTTPS = "443/tcp"
NOT_HTTP = {f"{port}/tcp" for port in (22, 25, 53, 1433, 1883, 3306, 4222, 5432, 5672, 6379, 9092, 11211, 27017)}
"""The container ports of common databases, message brokers and other servers that do not use HTTP."""


def _has_relay() -> bool:
    """Return whether the selected cluster is a lab that relays published ports to this machine."""
    return connect.lab_runtime() == "lxc" and layout.relayed_ports_path().exists()


def print_urls(service: ServiceDocument) -> None:
    """Print a URL for each published port and ingress rule of a service in a lab."""
    if not _has_relay() or not service["ready"]:
        return
    name = service["name"]
    ports = [_node_port(text) for text in service["publish"]]
    addresses = _wait_for_relay(ports)
    for port, published in zip(ports, service["publish"], strict=True):
        if port in addresses:
            if port.endswith("/udp"):
                scheme = "udp"
            elif published.split(":")[1] in NOT_HTTP:
                scheme = "tcp"
            else:
                scheme = "https" if port == HTTPS else "http"
            print(f"{name} is published at {scheme}://{addresses[port]}")
    if HTTPS not in addresses:
        return
    for rule in connect.agents().list_host_names().json():
        if rule["service"] == name and rule["owner"] == service["owner"]:
            url = f"https://{rule['host']}{rule['path']}"
            print(f"{name} is behind the ingress. Try: curl -k --connect-to ::{addresses[HTTPS]} {url}")


def print_project_urls(project: str, names: set[str], owner: str | None) -> None:
    """Print the URLs of a project's services in a lab. If `project` is empty, `names` selects the services."""
    if not _has_relay():
        return
    agents = connect.agents()
    owner = owner or agents.get_identity().json()["user"]
    for service in agents.list_services(owner=owner).json():
        is_selected = service.get("project") == project if project else service["name"] in names
        if is_selected:  # The list can lag behind the service's controller.
            print_urls(agents.get_service(service["name"], owner=owner).json())


def _node_port(published: str) -> str:
    """Convert a text such as `8088:80/tcp:local` to `8088/tcp`."""
    number, container_port = published.split(":")[:2]
    _, _, protocol = container_port.partition("/")
    return f"{number}/{protocol}"


def _wait_for_relay(ports: list[str]) -> dict[str, str]:
    require_linux("A lab")
    deadline_s = time.monotonic() + RELAY_TIMEOUT_S
    while True:
        addresses = state.relayed_ports()
        if addresses.keys() >= set(ports) or time.monotonic() > deadline_s:
            return addresses
        time.sleep(POLL_S)
