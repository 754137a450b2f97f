"""Access to the site components of simulated agents."""

from functools import partial
from typing import Any

import trio

from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import Site
from tests.simulation.cluster import IMAGE, Cluster, Host, HostSpec, Run
from tests.simulation.edges.process import CURRENT

SPEC = JobSpec("site", ("httpd",), Resources(100, 64 << 20), image=IMAGE, kind=JobKind.SERVICE, attempts_max=1000)
KEY = "b:u:shimoo:1"


def site(key: str = KEY, **changes: Any) -> Site:
    return Site(key, "shimoo", SPEC, 8080, hosts=("shimoo.com.br",), **changes)


class Node:
    def __init__(self, host: Host) -> None:
        self.host = host
        self.name = host.name
        self.machine = host.parts.driver.machine
        self.sites = host.parts.sites.directory
        self.calls = 0
        """The number of calls to other nodes that the scenario's own requests have caused."""
        self._call_peer = host.base.peers.call
        host.base.peers.call = self._call

    async def _call(self, *arguments: Any, **options: Any) -> bytes:
        call = partial(self._call_peer, *arguments, **options)
        if CURRENT.get() is not None:
            return await call()
        self.calls += 1
        return await self.host.call(call)

    @property
    def frozen(self) -> bool:
        return any(container.frozen for container in self.host.workloads.running())


class SiteCluster:
    def __init__(self, simulation: Cluster) -> None:
        self._simulation = simulation
        self.nodes = {name: Node(host) for name, host in simulation.hosts.items()}

    async def add(self, name: str) -> None:
        """Add a host, or restart the agent of an existing one."""
        host = self._simulation.hosts.get(name) or self._simulation.add_host(HostSpec())
        host.crash()
        host.start()
        await host.wait_ready()
        await trio.sleep(1)
        self.nodes[name] = Node(host)

    def alive(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.host.is_running]

    def controllers(self, key: str = KEY) -> list[Node]:
        return [node for node in self.alive() if node.machine.controls_site(key)]

    def containers(self) -> list[Run]:
        return [run for run in self._simulation.runs() if run.ended_unix_s is None]

    @property
    def starts(self) -> int:
        return len(self._simulation.runs())

    @property
    def calls(self) -> int:
        return sum(node.calls for node in self.nodes.values())


async def start(simulation: Cluster, count: int, **gateway: int) -> SiteCluster:
    await simulation.start([HostSpec(config={"scheduler": {"lost_grace_s": 3.0}, "gateway": gateway})] * count)
    return SiteCluster(simulation)
