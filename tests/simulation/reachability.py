"""Record when containers gain and lose their paths to each other, after every change of a host's rules or routes."""

import itertools
from typing import NamedTuple

from tests.simulation.published_ports import PublishedPorts
from tests.simulation.task_network import address
lazy from tests.simulation.cluster import Cluster, Run

HOSTS_MAX = 20
"""Larger clusters exist only in benchmarks, where comparing all pairs after each change would take hours."""
BATCH_TASKS_MAX = 4
"""The number of batch tasks that are watched on each host, which bounds the cost of large arrays."""


class Path(NamedTuple):
    client: Run
    server: Run
    service_address: str = ""
    """The virtual address that the client uses, or "" for the server's own address."""


class Reachability:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._paths: list[Path] = []
        self._is_due = False
        self.ports = PublishedPorts(cluster)
        self.opened_unix_s: dict[Path, float] = {}
        self.lost_unix_s: dict[Path, float] = {}
        """When each path first stopped working, although both containers ran and no other replica took over."""

    def on_change(self) -> None:
        """Compare the paths before virtual time advances."""
        if not self._is_due and len(self._cluster.hosts) <= HOSTS_MAX:
            self._is_due = True
            self._cluster.clock.call_at(self._cluster.clock.now_s, self._compare)

    def _compare(self) -> None:
        self._is_due = False
        unix_s = self._cluster.clock.unix_s()
        self.ports.compare(unix_s)
        runs = self._watched_runs()
        paths = []
        for client, server in itertools.permutations(runs, 2):
            if client.allocation.owner == server.allocation.owner and self.connects(client, server):
                paths.append(Path(client, server))
                backends = self._cluster.hosts[client.host].firewall.backends
                paths += [Path(client, server, virtual) for virtual in backends if address(server) in backends[virtual]]
        for path in set(self._paths).difference(paths):
            if path.client in runs and path.server in runs and not self._has_other_replica(path):
                self.lost_unix_s.setdefault(path, unix_s)
        for path in paths:
            self.opened_unix_s.setdefault(path, unix_s)
        self._paths = paths

    def _has_other_replica(self, path: Path) -> bool:
        backends = self._cluster.hosts[path.client.host].firewall.backends.get(path.service_address, ())
        return any(backend != address(path.server) for backend in backends)

    def _watched_runs(self) -> list[Run]:
        watched = []
        for host in self._cluster.hosts.values():
            running = [run for run in host.workloads.runs if run.ended_unix_s is None]
            networked = [run for run in running if run.allocation and run.spec.network]
            watched += [run for run in networked if run.allocation.spec.service]
            watched += [run for run in networked if not run.allocation.spec.service][:BATCH_TASKS_MAX]
        return watched

    def connects(self, client: Run, server: Run) -> bool:
        """Return whether a request and its reply pass without the help of an agent."""
        return client.host == server.host or (self.delivers(client, server) and self.delivers(server, client))

    def delivers(self, sender: Run, receiver: Run) -> bool:
        packet = address(sender), address(receiver)
        outbound = self._cluster.hosts[sender.host].firewall
        inbound = self._cluster.hosts[receiver.host].firewall
        return outbound.has_route(address(receiver)) and outbound.lets_out(*packet) and inbound.lets_in(*packet)
