"""Follow the published ports of services through the hosts' rules, and record where they lead after every change."""

from collections.abc import Iterator
from typing import NamedTuple

from cluster.address_book import is_within
from tests.simulation.task_network import address
lazy from tests.simulation.cluster import Cluster, Host, Run


class Fault(NamedTuple):
    unix_s: float
    host: str
    port: int
    destination: Run | None


class PublishedPorts:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.working: set[tuple[str, int]] = set()
        self.route_count = 0
        self.misrouted: list[Fault] = []
        """The times at which a port led to a container that does not publish it."""
        self.failures: list[Fault] = []
        """The times at which a port that had worked would have refused or dropped a connection."""

    def compare(self, unix_s: float) -> None:
        for host in self._cluster.hosts.values():
            ports = host.firewall.service_ports.keys() | {port for name, port in self.working if name == host.name}
            for port in sorted(ports) if host.is_powered else ():
                self._judge(unix_s, host, port)

    def _judge(self, unix_s: float, host: Host, port: int) -> None:
        for run in self.destinations(host, port) or [None]:
            self.route_count += 1
            fault = Fault(unix_s, host.name, port, run)
            if run is not None and not _publishes(run, port):
                self.misrouted.append(fault)
            elif run is not None and run.is_healthy:
                self.working.add((host.name, port))
            elif (host.name, port) in self.working:
                self.failures.append(fault)

    def destinations(self, host: Host, port: int) -> list[Run | None]:
        """Return the container that each backend of a host's port leads to, or None for a backend without one."""
        return [next(self._runs_at(host, *backend), None) for backend in host.firewall.service_ports.get(port, ())]

    def _runs_at(self, source: Host, destination: str, port: int) -> Iterator[Run]:
        for host in self._cluster.hosts.values():
            if host.address == destination:
                container_address = host.firewall.task_ports.get(port)
            elif is_within(destination, [host.config.runtime.address_pool]):
                is_open = source.firewall.has_route(destination) and host.firewall.lets_host_in(
                    source.address, destination
                )
                container_address = destination if host is source or is_open else None
            else:
                continue
            for run in host.workloads.runs:
                if run.ended_unix_s is None and run.spec.network and address(run) == container_address:
                    yield run


def _publishes(run: Run, port: int) -> bool:
    member = run.allocation and run.allocation.spec.service
    return bool(member) and any(published.host_port == port for published in member.publish)
