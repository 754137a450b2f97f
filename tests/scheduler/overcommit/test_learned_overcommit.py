"""A node that learns how much it may promise: through its whole machine, as homes and other nodes see it."""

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
from scheduler.overcommit.node import Claim, NodeOvercommit, Permission

CORES = 4
HAS = Resources(CORES * 1000, 64 << 30)
STEP_S, DAY = 300.0, 288
USUAL = Resources(1000, 64 << 20)


class Node:
    """Its machine and ledger; `use` says what a task uses of its core."""

    def __init__(self, name="n9", swap_bytes=0, **config):
        self.config, self.name, self.swap_bytes = SchedulerConfig(**config), name, swap_bytes
        self.disk = {table: {} for table in TABLES}
        self.now, self.boots, self.numbers = 0.0, count(1), count(1)
        self.live, self.said, self.rng = {}, [], random.Random(5)
        self.boot()

    def boot(self):
        self.epoch = next(self.boots)
        self.machine = Scheduler(self.config, self.name, int(self.name[1:]), self.epoch, 0)
        self.take(self.machine.restore(self.now, self.now, self.disk))
        self.measure()
        self.give(MemberUp("n1", 1, 1))

    def give(self, event):
        return self.take(self.machine.handle(self.now, event))

    def take(self, outcome):
        for change in outcome.changes:
            if isinstance(change, Put):
                self.disk[change.table][change.key] = change.value
            else:
                self.disk[change.table].pop(change.key, None)
        self.said += [each for each in outcome.actions if isinstance(each, Publish)]
        return [
            item
            for each in outcome.actions
            if isinstance(each, Send) and each.to == "n1"
            for item in decode(each.message, 1 << 20)
        ]

    def ask(self, request=USUAL, memory=0.1, use=0.1, **spec):
        """Ask for a task; return why it was refused, or its id."""
        id_ = AllocationId(next(self.numbers) * 1000 + 1, 0, 1)
        order = Admit(id_.job, "ana", JobSpec("web", ("x",), request, **spec), ((0, 1),), self.epoch)
        answers = self.give(MessagesReceived("n1", *encode([order], 1 << 20)))
        (answer,) = [each for each in answers if isinstance(each, Admitted | Refused)]
        if isinstance(answer, Refused):
            return answer.cause
        self.live[id_] = use, round(memory * request.memory_bytes)
        self.give(ContainerStarted(id_, self.now))
        return id_

    def end(self, id_):
        del self.live[id_]
        self.give(ContainerEnded(id_, Result(exit_code=0)))
        self.give(MessagesReceived("n1", *encode([EndedAck((id_,))], 1 << 20)))

    def measure(self, tasks=None):
        labels = (("limits", "guaranteed"),)
        more = {"unix_s": self.now, "swap_bytes": self.swap_bytes, "tasks": tasks}
        self.give(ResourcesMeasured(HAS, HAS, Resources(), labels, **more))

    def step(self):
        """Let a step of learning pass."""
        uses = {id_: round(1000 * min(1.0, use * self.rng.expovariate(1))) for id_, (use, _) in self.live.items()}
        self.now += STEP_S
        self.measure(tuple(TaskUse(id_, milli, 0, self.live[id_][1]) for id_, milli in uses.items()))
        return sum(uses.values())

    @property
    def report(self):
        return self.machine.parts.executor.reporter.report()


def fill(node, steps, life=100):
    """Offer tasks without end, each for some steps; return how often they wanted more than there is."""
    over, ends = 0, {}
    for step in range(steps):
        for id_ in [id_ for id_, end in ends.items() if end <= step]:
            node.end(id_)
            del ends[id_]
        while isinstance(id_ := node.ask(), AllocationId):
            ends[id_] = step + node.rng.expovariate(1 / life)
        assert id_ == "cpu"
        over += node.step() > HAS.cpu_milli
    return over


@pytest.fixture(scope="module")
def knowing():
    """A node that has had tasks for a day; nobody changes it."""
    node = Node(learn_cpu=True)
    fill(node, DAY + 20)
    return node


def test_a_node_learns_to_promise_several_times_what_it_has_and_goes_on_with_it_after_a_restart():
    node = Node(learn_cpu=True)
    assert fill(node, 1) == 0
    assert len(node.live) == CORES, "at first it promises nothing twice"
    over = fill(node, DAY + 20)
    ratio = node.report.cpu_ratio_permille
    assert ratio > 3000
    assert over <= 2
    assert node.report.outlook.sure_permille == 1000
    assert len(encode_gossip(node.report)) < REPORT_BYTES_MAX
    live = len(node.live)
    node.boot()
    assert node.report.cpu_ratio_permille == pytest.approx(ratio, rel=0.02)
    assert len(node.live) == live


def test_what_is_guaranteed_counts_in_full_however_little_of_it_is_used():
    node = Node(learn_cpu=True)
    for _ in range(2):
        node.ask(limits=Limits(guaranteed=True), use=0.0)
    fill(node, DAY + 20)
    before = node.report.free.cpu_milli, node.report.outlook.peak.cpu_milli
    assert before[1] >= 2000
    assert node.ask(limits=Limits(guaranteed=True), request=Resources(before[0] + 100, 1 << 20)) == "cpu"


def test_memory_is_promised_twice_only_as_far_as_limits_and_swap_could_catch_it():
    half = Resources(10, HAS.memory_bytes // 2)
    nodes = {
        "nothing": Node(learn_memory=True),
        "swap": Node(learn_memory=True, swap_bytes=HAS.memory_bytes // 2),
        "operator": Node(learn_memory=True, memory_ratio_permille_max=1500),
        "limits": Node(learn_memory=True),
    }
    for name, node in nodes.items():
        limit = Resources(0, HAS.memory_bytes // 4) if name == "limits" else Resources()
        for _ in range(2):
            assert isinstance(node.ask(half, limit=limit), AllocationId)
        for _ in range(DAY):
            node.step()
        third = node.ask(half, limit=limit)
        assert (third == "memory") is (name == "nothing"), name


def test_a_new_node_begins_with_what_others_know(knowing):
    digest = [each.value for each in knowing.said if each.key == GOSSIP_KEY][-1]
    assert len(digest) < 200
    fresh, told = Node("n8", learn_cpu=True), Node("n7", learn_cpu=True)
    told.give(GossipReceived("n9", GOSSIP_KEY, digest))
    assert fill(fresh, 12) + fill(told, 12) == 0
    assert len(told.live) > 1.5 * len(fresh.live)


def test_a_node_where_nothing_works_tells_others_nothing():
    node = Node(learn_cpu=True)
    node.ask(use=0.0)
    for _ in range(30):
        node.step()
    assert [each for each in node.said if each.key == GOSSIP_KEY] == []


def test_a_task_larger_than_the_node_is_never_expected_to_fit(knowing):
    view = knowing.machine.parts.view
    assert knowing.report.permitted.cpu_milli > 2 * HAS.cpu_milli
    assert not view.is_feasible(Resources(HAS.cpu_milli + 1000), ())
    assert view.is_feasible(Resources(HAS.cpu_milli), ())


def test_who_waits_for_a_core_all_the_time_wants_more_and_who_is_idle_now_and_then_does_not():
    id_ = AllocationId(1, 0, 1)
    assert TaskUse(id_, 300, 650, 0).wanted_milli == 950
    assert TaskUse(id_, 20, 400, 0).wanted_milli == 20


def test_tasks_that_come_and_go_in_any_order_leave_nothing_counted():
    """Sums of floating-point numbers don't: what is left may be below 0."""
    for seed in range(50):
        rng, node = random.Random(seed), NodeOvercommit(Permission(None, None))
        node.learn(0, {}, HAS)
        node.cpu.steps, node.cpu.variance = DAY, 0.1
        keys = list(range(20))
        for key in keys:
            node.reserve(key, Claim(Resources(rng.choice((20, 100, 400, 700)), rng.randrange(1 << 30))))
        rng.shuffle(keys)
        for key in keys:
            node.release(key)
            node.peak()
        assert node.peak() == Resources()
