"""Test helpers for the scheduler driver: a state machine with its ledger, and peers on an in-memory network."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from cluster import KeyRing
from node.base.errors import AgentUnreachable
from node.driver.driver import SchedulerDriver
from node.ledger.protocol import Content
from node.peers.rpc import Peers, body_cipher
from scheduler import Scheduler, SchedulerConfig
from scheduler.model.actions import Action, Change, Send
from scheduler.model.events import ResourcesMeasured, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from tests.node.ledger.memory_ledger import MemoryLedger

GIB = 1 << 30
NODE = Resources(4000, 8 * GIB)
SPEC = JobSpec(name="job", argv=("exit", "0"), request=Resources(100, GIB))


class Wire:
    """An in-memory transport between peers. Addresses in `cut` are unreachable."""

    def __init__(self, delay_s: float = 0.0) -> None:
        self.delay_s = delay_s
        self.nodes: dict[str, Peers] = {}
        self.cut: set[str] = set()
        self.posts = 0

    def join(self, name: str) -> Peers:
        peers = self.nodes[name] = Peers(name, body_cipher(name, KeyRing(bytes(32))), self)
        for number, node in enumerate(self.nodes, start=1):
            for other in self.nodes.values():
                other.set_member(node, number, node)
        return peers

    async def post(
        self, address: str, body: bytes, timeout_s: float, answer_bytes_max: int, ticket: str | None = None
    ) -> tuple[int, bytes]:
        self.posts += 1
        await trio.sleep(self.delay_s)
        if address in self.cut:
            raise AgentUnreachable(address, "it is cut off")
        return await self.nodes[address].handle(body)

    async def close(self) -> None:
        pass


class CountingLedger(MemoryLedger):
    """A ledger that records the number of changes in each commit."""

    def __init__(self, commit_delay_s: float = 0.0) -> None:
        super().__init__(commit_delay_s=commit_delay_s)
        self.commits: list[int] = []

    @property
    def durable(self) -> Content:
        """The content that would survive a crash at this point."""
        return self._copy()

    async def commit(self, changes: Sequence[Change]) -> None:
        self.commits.append(len(changes))
        await super().commit(changes)


@dataclass
class Node:
    """A node without a runtime.

    It records the scheduler's actions and delivers only the messages addressed to itself.
    """

    ledger: MemoryLedger
    effects: SchedulerDriver = field(init=False)
    done: list[Action] = field(default_factory=list)
    watcher: Callable[[Action], None] = lambda action: None

    def __post_init__(self) -> None:
        machine = Scheduler(SchedulerConfig(), "n1", number=1, boot_epoch=1, seed=0)
        self.effects = SchedulerDriver(machine, self.ledger)

    def perform(self, action: Action) -> None:
        self.watcher(action)
        self.done.append(action)
        if isinstance(action, Send) and action.to == "n1":
            self.effects.received("n1", action.message)

    def of(self, kind: type[Action]) -> list[Action]:
        return [action for action in self.done if isinstance(action, kind)]

    async def submit(self, spec: JobSpec = SPEC) -> int:
        response = await self.effects.request(SubmitJob("ann", spec, 0.0))
        assert isinstance(response, int)
        return response


@asynccontextmanager
async def running(ledger: MemoryLedger) -> AsyncIterator[Node]:
    """Run the driver of a node that has four cores and an empty ledger."""
    node = Node(ledger)
    node.effects.enqueue(node.effects.machine.restore(trio.current_time(), 0.0, {}))
    node.effects.post(ResourcesMeasured(NODE, NODE, Resources()))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.effects.run, node.perform)
        yield node
        nursery.cancel_scope.cancel()
