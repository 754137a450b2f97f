"""Tests for learned overcommit through a node's whole state machine, as homes and other nodes observe it."""

import random
from itertools import count

import pytest

from scheduler import Scheduler, SchedulerConfig
from scheduler.core.records import TABLES
from scheduler.model.actions import Publish, Put, Send
from scheduler.model.codec import decode, encode
from scheduler.model.events import (
    ContainerEnded,
    ContainerStarted,
    GossipReceived,
    MemberUp,
    MessagesReceived,
    ResourcesMeasured,
    TaskUse,
)
from scheduler.model.gossip import REPORT_BYTES_MAX, encode_gossip
from scheduler.model.job import JobSpec
from scheduler.model.messages import Admit, Admitted, EndedAck, Refused
from scheduler.model.resources import Resources
from scheduler.model.spec.limits import Limits
from scheduler.model.task import AllocationId, Result
from scheduler.overcommit.history import GOSSIP_KEY
from scheduler.overcommit.node import Claim, NodeOvercommit, OvercommitPolicy

CORES = 4
CAPACITY = Resources(CORES * 1000, 64 << 30)
STEP_S = 300.0
DAY = 288
DEFAULT_REQUEST = Resources(1000, 64 << 20)


class Node:
    """One node's state machine with an in-memory ledger and simulated task usage."""

    def __init__(self, name="n9", swap_bytes=0, **config):
        self.config = SchedulerConfig(**config)
        self.name = name
        self.swap_bytes = swap_bytes
        self.disk = {table: {} for table in TABLES}
        self.now = 0.0
        self.boots = count(1)
        self.numbers = count(1)
        self.live = {}
        self.published = []
        self.rng = random.Random(5)
        self.boot()

    def boot(self):
        self.epoch = next(self.boots)
        self.machine = Scheduler(self.config, self.name, int(self.name[1:]), self.epoch, 0)
        self.take(self.machine.restore(self.now, self.now, self.disk))
        self.measure()
        self.handle(MemberUp("n1", 1, 1))

    def handle(self, event):
        return self.take(self.machine.handle(self.now, event))

    def take(self, outcome):
        for change in outcome.changes:
            if isinstance(change, Put):
                self.disk[change.table][change.key] = change.value
            else:
                self.disk[change.table].pop(change.key, None)
        self.published += [action for action in outcome.actions if isinstance(action, Publish)]
        return [
            item
            for action in outcome.actions
            if isinstance(action, Send) and action.to == "n1"
            for item in decode(action.message, 1 << 20)
        ]

    def admit(self, request=DEFAULT_REQUEST, memory=0.1, use=0.1, **spec):
        """Request admission of a task, and return its ID or the cause of the refusal.

        `use` is the task's mean CPU usage in cores. `memory` is the fraction of the memory request that it uses.
        """
        id_ = AllocationId(next(self.numbers) * 1000 + 1, 0, 1)
        command = Admit(id_.job, "ana", JobSpec("web", ("x",), request, **spec), ((0, 1),), self.epoch)
        responses = self.handle(MessagesReceived("n1", *encode([command], 1 << 20)))
        (response,) = [response for response in responses if isinstance(response, Admitted | Refused)]
        if isinstance(response, Refused):
            return response.cause
        self.live[id_] = use, round(memory * request.memory_bytes)
        self.handle(ContainerStarted(id_, self.now))
        return id_

    def end(self, id_):
        del self.live[id_]
        self.handle(ContainerEnded(id_, Result(exit_code=0)))
        self.handle(MessagesReceived("n1", *encode([EndedAck((id_,))], 1 << 20)))

    def measure(self, tasks=None):
        labels = (("limits", "guaranteed"),)
        more = {"unix_s": self.now, "swap_bytes": self.swap_bytes, "tasks": tasks}
        self.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), labels, **more))

    def step(self):
        """Advance by one learning step, and return the total CPU usage in millicores."""
        uses = {id_: round(1000 * min(1.0, use * self.rng.expovariate(1))) for id_, (use, _) in self.live.items()}
        self.now += STEP_S
        self.measure(tuple(TaskUse(id_, milli, 0, self.live[id_][1]) for id_, milli in uses.items()))
        return sum(uses.values())

    @property
    def report(self):
        return self.machine._parts.executor.reporter.report()


def fill(node, steps, life=100):
    """Keep the node full of tasks for `steps` steps, and return the number of steps in which CPU demand exceeded
    capacity.
    """
    over = 0
    ends = {}
    for step in range(steps):
        for id_ in [id_ for id_, end in ends.items() if end <= step]:
            node.end(id_)
            del ends[id_]
        while isinstance(id_ := node.admit(), AllocationId):
            ends[id_] = step + node.rng.expovariate(1 / life)
        assert id_ == "cpu"
        over += node.step() > CAPACITY.cpu_milli
    return over


@pytest.fixture(scope="module")
def knowing():
    """A node that has run tasks for a day. Tests must not modify it."""
    node = Node(learn_cpu=True)
    fill(node, DAY + 20)
    return node


def test_node_learns_high_overcommit_ratio_and_keeps_it_after_restart():
    node = Node(learn_cpu=True)
    assert fill(node, 1) == 0
    assert len(node.live) == CORES, "at first it promises nothing twice"
    over = fill(node, DAY + 20)
    ratio = node.report.cpu_ratio_permille
    assert ratio > 3000
    assert over <= 2
    assert node.report.outlook.confidence_permille == 1000
    assert len(encode_gossip(node.report)) < REPORT_BYTES_MAX
    live = len(node.live)
    node.boot()
    assert node.report.cpu_ratio_permille == pytest.approx(ratio, rel=0.02)
    assert len(node.live) == live


def test_guaranteed_task_counts_in_full_regardless_of_usage():
    node = Node(learn_cpu=True)
    for _ in range(2):
        node.admit(limits=Limits(guaranteed=True), use=0.0)
    fill(node, DAY + 20)
    before = node.report.free.cpu_milli, node.report.outlook.peak.cpu_milli
    assert before[1] >= 2000
    assert node.admit(limits=Limits(guaranteed=True), request=Resources(before[0] + 100, 1 << 20)) == "cpu"


def test_memory_is_overcommitted_only_with_limits_swap_or_operator_setting():
    half = Resources(10, CAPACITY.memory_bytes // 2)
    nodes = {
        "nothing": Node(learn_memory=True),
        "swap": Node(learn_memory=True, swap_bytes=CAPACITY.memory_bytes // 2),
        "operator": Node(learn_memory=True, memory_ratio_permille_max=1500),
        "limits": Node(learn_memory=True),
    }
    for name, node in nodes.items():
        limit = Resources(0, CAPACITY.memory_bytes // 4) if name == "limits" else Resources()
        for _ in range(2):
            assert isinstance(node.admit(half, limit=limit), AllocationId)
        for _ in range(DAY):
            node.step()
        third = node.admit(half, limit=limit)
        assert (third == "memory") is (name == "nothing"), name


def test_new_node_starts_from_gossiped_statistics(knowing):
    digest = [action.value for action in knowing.published if action.key == GOSSIP_KEY][-1]
    assert len(digest) < 200
    fresh = Node("n8", learn_cpu=True)
    seeded = Node("n7", learn_cpu=True)
    seeded.handle(GossipReceived("n9", GOSSIP_KEY, digest))
    assert fill(fresh, 12) + fill(seeded, 12) == 0
    assert len(seeded.live) > 1.5 * len(fresh.live)


def test_idle_node_gossips_no_statistics():
    node = Node(learn_cpu=True)
    node.admit(use=0.0)
    for _ in range(30):
        node.step()
    assert [action for action in node.published if action.key == GOSSIP_KEY] == []


def test_task_larger_than_node_is_infeasible_despite_overcommit(knowing):
    view = knowing.machine._parts.view
    assert knowing.report.permitted.cpu_milli > 2 * CAPACITY.cpu_milli
    assert not view.is_feasible(Resources(CAPACITY.cpu_milli + 1000), ())
    assert view.is_feasible(Resources(CAPACITY.cpu_milli), ())


def test_cpu_wait_counts_as_demand_only_if_task_is_rarely_idle():
    id_ = AllocationId(1, 0, 1)
    assert TaskUse(id_, 300, 650, 0).wanted_milli == 950
    assert TaskUse(id_, 20, 400, 0).wanted_milli == 20


def test_releasing_all_tasks_in_any_order_leaves_zero_peak():
    """Floating-point sums do not cancel exactly, so the remainder could be negative."""
    for seed in range(50):
        rng = random.Random(seed)
        node = NodeOvercommit(OvercommitPolicy(None, None))
        node.learn(0, {}, CAPACITY)
        node.cpu.steps = DAY
        node.cpu.variance = 0.1
        keys = list(range(20))
        for key in keys:
            node.reserve(key, Claim(Resources(rng.choice((20, 100, 400, 700)), rng.randrange(1 << 30))))
        rng.shuffle(keys)
        for key in keys:
            node.release(key)
            node.peak()
        assert node.peak() == Resources()
