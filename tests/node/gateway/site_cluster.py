"""A test cluster with real schedulers, site controllers and gateway directories on an in-memory transport.

Containers are simulated. The transport can lose calls. Killing a node discards its containers and its memory, and the
node restarts from its ledger. The cluster uses trio's clock, so tests can run in virtual time.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from node.base.errors import AgentUnreachable
from node.driver.driver import SchedulerDriver
from node.driver.outbox import Outbox
from node.gateway.sites.call_handlers import SiteCallHandlers
from node.gateway.sites.directory import SiteDirectory
from node.gateway.sites.local_sites import LocalSites
from node.peers.rpc import Peers, PlainBodies
from scheduler import Scheduler, SchedulerConfig
from scheduler.model.actions import Action, Publish, RemoveContainer, Send, StartContainer, StopContainer
from scheduler.model.events import (
    ContainerEnded,
    ContainerStarted,
    GossipReceived,
    MemberFailed,
    MemberUp,
    ResourcesMeasured,
)
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import Site
from scheduler.model.task import AllocationId, Endpoint, Result
from tests.node.ledger.memory_ledger import MemoryLedger

NODE = Resources(64_000, 64 << 30)
SPEC = JobSpec("site", ("httpd",), Resources(100, 64 << 20), kind=JobKind.SERVICE, attempts_max=1000)
KEY = "b:u:shimoo:1"
START_S = 0.05
DELAY_S = 0.002


def site(key: str = KEY, **changes: object) -> Site:
    return Site(key, "shimoo", SPEC, 8080, hosts=("shimoo.com.br",), **changes)  # type: ignore[arg-type]


@dataclass
class LossyTransport:
    """An in-memory transport between nodes that can lose requests and responses."""

    random: random.Random
    loss: float = 0.0
    peers: dict[str, Peers] = field(default_factory=dict)
    calls: int = 0

    async def post(
        self, address: str, body: bytes, timeout_s: float, response_bytes_max: int, ticket: str | None = None
    ) -> tuple[int, bytes]:
        self.calls += 1
        await trio.sleep(DELAY_S * self.random.random())
        if self.random.random() < self.loss:
            raise AgentUnreachable(address, "it is cut off")
        if address not in self.peers:  # a powered-off host never responds
            await trio.sleep(timeout_s)
            raise AgentUnreachable(address, "nothing is heard of it")
        response = await self.peers[address].handle(body)
        if address not in self.peers or self.random.random() < self.loss:
            raise AgentUnreachable(address, "its answer was lost")
        return response

    async def close(self) -> None:
        pass


class Node:
    """The parts of a node's agent that sites need."""

    def __init__(self, cluster: Cluster, name: str, number: int, ledger: MemoryLedger, boot_epoch: int) -> None:
        self.cluster, self.name, self.number, self.ledger, self.boot_epoch = cluster, name, number, ledger, boot_epoch
        self.frozen: set[str] = set()
        self.images: list[str] = []
        self.running: dict[AllocationId, str] = {}
        self.scope = trio.CancelScope()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        cluster = self.cluster
        with self.scope:
            async with trio.open_nursery() as nursery:
                self.nursery = nursery
                self.machine = Scheduler(
                    cluster.config, self.name, self.number, self.boot_epoch, cluster.wire.random.getrandbits(64)
                )
                self.driver = SchedulerDriver(self.machine, self.ledger)
                self.peers = Peers(self.name, PlainBodies(self.name), cluster.wire)
                self.outbox = Outbox(self.peers, self.driver.received, self.driver.wait_for_backlog, nursery)
                self.local_sites = LocalSites(self.driver, self.peers, nursery, probe_always_ready)
                self.local_sites.on_awake = lambda spec: self.images.append(spec.image_digest)
                self.call_handlers = SiteCallHandlers(
                    self.driver,
                    self.peers,
                    self.local_sites,
                    self.complete,
                    self.set_frozen,
                    lambda _: None,
                    lambda *_: trio.lowlevel.checkpoint(),
                )
                self.sites = SiteDirectory(self.peers, self.machine.controller_nodes, nursery)
                rows = await self.ledger.load()
                self.driver.enqueue(self.machine.restore(trio.current_time(), trio.current_time(), rows))
                self.driver.post(ResourcesMeasured(NODE, NODE, Resources()))
                nursery.start_soon(self.driver.run, self.perform)
                nursery.start_soon(self.sites.uses.run)
                task_status.started()
                await trio.sleep_forever()

    async def complete(self, owner: str, spec: JobSpec) -> JobSpec:
        await trio.sleep(0)
        return spec

    async def set_frozen(self, container: str, frozen: bool) -> None:
        (self.frozen.add if frozen else self.frozen.discard)(container)

    def perform(self, action: Action) -> None:
        match action:
            case Send():
                self.outbox.send(action.to, action.message)
            case Publish():
                self.cluster.published(self.name, action.key, action.value)
            case StartContainer():
                self.nursery.start_soon(self.start, action.allocation.id, action.allocation.owner)
            case StopContainer():
                self.running.pop(action.id, None)
                self.driver.post(ContainerEnded(action.id, Result(exit_code=0)))
            case RemoveContainer():
                pass
            case _:
                self.local_sites.perform(action)

    async def start(self, id_: AllocationId, owner: str) -> None:
        await trio.sleep(START_S)
        self.cluster.starts += 1
        self.running[id_] = owner
        self.driver.post(ContainerStarted(id_, 0.0, Endpoint((f"10.77.{self.number}.{len(self.running) + 1}",))))


@dataclass
class Cluster:
    """Up to nine nodes that discover each other immediately and detect a failure after `detect_s` seconds."""

    wire: LossyTransport
    nursery: trio.Nursery
    config: SchedulerConfig
    nodes: dict[str, Node] = field(default_factory=dict)
    starts: int = 0
    detect_s: float = 2.0
    gossip: dict[tuple[str, str], bytes] = field(default_factory=dict)

    async def add(self, name: str) -> Node:
        old = self.nodes.get(name)
        number = old.number if old is not None else len(self.nodes) + 1
        ledger = old.ledger if old is not None else MemoryLedger()
        node = Node(self, name, number, ledger, old.boot_epoch + 1 if old is not None else 1)
        self.nodes[name] = node
        await self.nursery.start(node.run)
        self.wire.peers[name] = node.peers
        for other in self.alive():
            for one, two in ((node, other), (other, node)):
                one.peers.set_member(two.name, two.number, two.name)
                one.sites.on_node_returned(two.name)
                if one is not two:
                    one.driver.post(MemberUp(two.name, two.number, two.boot_epoch))
                    one.nursery.start_soon(one.call_handlers.compare, two.name)
        for (sender, key), value in [each for each in self.gossip.items() if each[0][0] != name]:
            node.driver.post(GossipReceived(sender, key, value))
        return node

    def alive(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.name in self.wire.peers]

    def published(self, name: str, key: str, value: bytes) -> None:
        self.gossip[name, key] = value
        for node in self.alive():
            if node.name != name:
                node.driver.post(GossipReceived(name, key, value))

    def kill(self, name: str) -> None:
        """Power off a host. The other nodes detect the failure after `detect_s` seconds."""
        del self.wire.peers[name]
        self.nodes[name].scope.cancel()
        self.nursery.start_soon(self._detect_failure, name)

    async def _detect_failure(self, name: str) -> None:
        await trio.sleep(self.detect_s)
        if name not in self.wire.peers:
            for node in self.alive():
                node.driver.post(MemberFailed(name))
                node.sites.on_node_failed(name)

    def containers(self) -> list[AllocationId]:
        return [id_ for node in self.alive() for id_ in node.running]

    def controllers(self, key: str = KEY) -> list[Node]:
        return [node for node in self.alive() if node.machine.controls_site(key)]


@asynccontextmanager
async def cluster_of(count: int, seed: int, loss: float = 0.0, **config: float) -> AsyncIterator[Cluster]:
    """Run a cluster of nodes n1, n2, ... that have received each other's capacity reports."""
    print("seed", seed)
    async with trio.open_nursery() as nursery:
        cluster = Cluster(LossyTransport(random.Random(seed)), nursery, SchedulerConfig(lost_grace_s=3.0, **config))  # type: ignore[arg-type]
        for number in range(1, count + 1):
            await cluster.add(f"n{number}")
        await trio.sleep(1.0)
        cluster.wire.loss = loss
        yield cluster
        nursery.cancel_scope.cancel()


async def probe_always_ready(address: str, port: int, path: str, ready_s: float) -> str:
    """A fake readiness probe that always succeeds."""
    await trio.sleep(DELAY_S)
    return ""
