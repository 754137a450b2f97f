"""Tests that an executing node never commits more than its permitted capacity, for any sequence of requests from
homes.
"""

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from scheduler.model.actions import RemoveContainer, StartContainer, StopContainer
from scheduler.model.config import RESULT_RETENTION_S
from scheduler.model.errors import BadMessage, InvalidSpec
from scheduler.model.events import (
    ContainerEnded,
    ContainerStarted,
    MemberDown,
    MemberUp,
    MessagesReceived,
    ResourcesMeasured,
    SetAccepting,
    Timer,
)
from scheduler.model.messages import (
    Admit,
    Admitted,
    AllocationStatus,
    Ended,
    EndedAck,
    Gone,
    Reconcile,
    Refused,
    ReportUpdate,
    Stop,
)
from scheduler.model.resources import WHOLE, Resources
from scheduler.model.task import NO_ENDPOINT, AllocationId, Result
from scheduler.placement.fit import fits
from tests.scheduler.executor.harness import CAPACITY, ID, Node, spec


class AdmissionMachine(RuleBasedStateMachine):
    """Apply admissions, exits, stops and crashes in random order, and compare the node with a model of the running
    tasks.
    """

    def __init__(self) -> None:
        super().__init__()
        self.node = Node(cpu_ratio_permille=1500)
        self.permitted = Resources(1500, 1 << 30, (("gpu", 2),))
        self.live: dict[AllocationId, Resources] = {}
        self.finished: dict[AllocationId, Result | None] = {}
        self.boots: dict[AllocationId, int] = {}

    @rule(index=st.integers(0, 5), attempt=st.integers(1, 3), cpu=st.integers(1, 900), gpus=st.integers(0, 2))
    def ask(self, index, attempt, cpu, gpus):
        id_ = AllocationId(1001, index, attempt)
        known = id_ in self.live or id_ in self.finished
        fit = fits(spec(cpu, gpus).request, self.permitted - self.committed())
        before = len(self.node.actions)
        response = self.node.admit(id_, spec(cpu, gpus), self.first_boot(id_))
        started = [action for action in self.node.actions[before:] if isinstance(action, StartContainer)]
        if id_ in self.live:
            assert isinstance(response, Admitted)
        if known:
            assert not started
            return
        assert isinstance(response, Admitted) == bool(started)
        if started:
            assert fit
            assert str(id_) in self.node.disk["allocations"]
            self.live[id_] = spec(cpu, gpus).request

    @rule(data=st.data(), code=st.integers(0, 1))
    def end(self, data, code):
        if self.live:
            id_ = data.draw(st.sampled_from(sorted(self.live)))
            del self.live[id_]
            sent = self.node.sent_items(self.node.handle(ContainerEnded(id_, Result(exit_code=code))), "n1")
            (ended,) = [item for item in sent if isinstance(item, Ended) and item.id == id_]
            assert ended.result == Result(exit_code=code, stopped=ended.result.stopped)
            self.finished[id_] = ended.result

    @rule(data=st.data())
    def start(self, data):
        if self.live:
            self.node.handle(ContainerStarted(data.draw(st.sampled_from(sorted(self.live))), 0.0))

    @rule(index=st.integers(0, 5), attempt=st.integers(1, 3))
    def stop(self, index, attempt):
        id_ = AllocationId(1001, index, attempt)
        self.first_boot(id_)
        actions = self.node.receive("n1", Stop(id_, "a test"))
        assert any(isinstance(action, StopContainer) and action.id == id_ for action in actions) == (id_ in self.live)
        if id_ not in self.live and id_ not in self.finished:
            assert Gone((id_,)) in self.node.sent_items(actions, "n1")
            self.finished[id_] = None

    @rule(index=st.integers(0, 5), attempt=st.integers(1, 3))
    def census(self, index, attempt):
        id_ = AllocationId(1001, index, attempt)
        self.first_boot(id_)
        gone = Gone((id_,)) in self.node.sent_items(self.node.receive("n1", Reconcile((id_,))), "n1")
        assert gone == (id_ not in self.live and self.finished.get(id_) is None)
        if gone:
            self.finished[id_] = None

    @rule(data=st.data())
    def take_end(self, data):
        unacknowledged = [id_ for id_, result in self.finished.items() if result is not None]
        if unacknowledged:
            id_ = data.draw(st.sampled_from(sorted(unacknowledged)))
            actions = self.node.receive("n1", EndedAck((id_,)))
            assert RemoveContainer(id_) in actions
            assert str(id_) not in self.node.disk["allocations"]
            self.finished[id_] = None

    @rule()
    def crash(self):
        self.node.boot()
        for id_ in self.live:
            self.node.handle(ContainerStarted(id_, 0.0))

    @rule(seconds=st.floats(0.1, 30))
    def pass_time(self, seconds):
        self.node.now += seconds
        self.node.handle(Timer())

    def first_boot(self, id_: AllocationId) -> int:
        """Return the node's boot epoch at the time of the first message about this attempt."""
        return self.boots.setdefault(id_, self.node.boot_epoch)

    def committed(self) -> Resources:
        total = Resources()
        for request in self.live.values():
            total = total + request
        return total

    @invariant()
    def what_is_committed_is_what_lives_and_never_more_than_permitted(self):
        (status,) = [node for node in self.node.machine.nodes() if node.name == "n9"]
        assert status.report is not None
        committed = status.report.committed
        assert fits(committed, self.permitted + WHOLE)
        assert all(committed.get(name) == amount for name, amount in self.committed().items())
        assert status.report.containers == len(self.live)

    @invariant()
    def timers_lie_ahead(self):
        due = self.node.machine.next_timer()
        assert due is None or due >= self.node.now


AdmissionMachine.TestCase.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
TestAdmissions = AdmissionMachine.TestCase


def test_refusal_reports_resource_with_needed_and_free_amounts():
    node = Node()
    node.admit(ID, spec(900))
    refused = node.admit(AllocationId(1001, 1, 1), spec(200))
    assert isinstance(refused, Refused)
    assert (refused.cause, refused.need, refused.free) == ("cpu", 200, 100)


def test_admission_response_is_preceded_by_fresh_report():
    node = Node()
    command = Admit(1001, "user", spec(100), ((0, 1),), 1)
    sent = node.sent_items(node.receive("n1", command), "n1")
    kinds = [type(item) for item in sent]
    assert kinds.index(ReportUpdate) < kinds.index(Admitted)
    (fresh,) = [item for item in sent if isinstance(item, ReportUpdate)]
    assert fresh.report.committed.cpu_milli == 100


def test_admission_from_older_leader_is_refused():
    node = Node()
    assert isinstance(node.admit(ID, spec(1), epoch=2001), Admitted)
    refused = node.admit(AllocationId(1001, 1, 1), spec(1), epoch=1001)
    assert isinstance(refused, Refused)
    assert "older leader" in refused.cause


def test_admission_for_earlier_boot_is_refused_unless_already_admitted():
    node = Node()
    node.admit(ID, spec(1))
    node.boot()
    assert isinstance(node.admit(ID, spec(1), boot_epoch=1), Admitted)
    assert isinstance(node.admit(AllocationId(1001, 1, 1), spec(1), boot_epoch=1), Refused)


def test_refused_attempt_never_starts_later():
    node = Node()
    node.admit(ID, spec(1000))
    late = AllocationId(1001, 1, 1)
    assert isinstance(node.admit(late, spec(10)), Refused)
    node.handle(ContainerEnded(ID, Result(exit_code=0)))
    assert isinstance(node.admit(late, spec(10)), Refused)
    assert isinstance(node.admit(AllocationId(1001, 1, 2), spec(10)), Admitted)


def test_newer_attempt_stops_older_attempt():
    node = Node()
    node.admit(ID, spec(10))
    before = len(node.actions)
    node.admit(AllocationId(1001, 0, 2), spec(10))
    assert any(isinstance(action, StopContainer) and action.id == ID for action in node.actions[before:])


def test_stop_from_node_other_than_home_is_ignored():
    node = Node()
    node.admit(ID, spec(10))
    assert not any(isinstance(action, StopContainer) for action in node.receive("n2", Stop(ID, "mischief")))


def test_result_is_resent_until_acknowledged_and_survives_restart():
    node = Node()
    node.admit(ID, spec(10))
    node.handle(ContainerEnded(ID, Result(exit_code=3)))
    node.boot()
    node.now += 5
    assert Ended(ID, Result(exit_code=3)) in node.sent_items(node.actions[-20:], "n1")
    node.receive("n1", EndedAck((ID,)))
    assert not node.disk["allocations"]


def test_unacknowledged_result_eventually_expires():
    node = Node()
    node.admit(ID, spec(10))
    node.handle(ContainerEnded(ID, Result(exit_code=0)))
    node.now += RESULT_RETENTION_S + 1
    assert RemoveContainer(ID) in node.handle(Timer())
    assert not node.disk["allocations"]


def test_allocation_status_is_sent_to_home_periodically():
    node = Node(holding_interval_s=10.0)
    node.admit(ID, spec(10))
    node.handle(ContainerStarted(ID, 1700.0))
    node.now += 10.5
    assert AllocationStatus((ID,), (True,), (NO_ENDPOINT,), (), (1700.0,)) in node.sent_items(
        node.handle(Timer()), "n1"
    )


@pytest.mark.parametrize("is_running", [True, False])
def test_repeated_admission_of_running_task_is_followed_by_its_status(is_running):
    node = Node(holding_interval_s=10.0)
    node.admit(ID, spec(10))
    if is_running:
        node.handle(ContainerStarted(ID, 1700.0))
    node.now += 1.0
    node.admit(ID, spec(10))
    node.handle(Timer())
    statuses = [item.running for item in node.sent_items(node.actions, "n1") if isinstance(item, AllocationStatus)]
    assert statuses == [(True,)] * is_running


def test_status_is_sent_as_soon_as_the_home_returns():
    node = Node(holding_interval_s=10.0)
    node.admit(ID, spec(10))
    node.handle(ContainerStarted(ID, 1700.0))
    node.handle(MemberDown("n1"))
    node.now += 1.0
    actions = [*node.handle(MemberUp("n1", 1, 2)), *node.handle(Timer())]
    assert [item.running for item in node.sent_items(actions, "n1") if isinstance(item, AllocationStatus)] == [(True,)]


def test_unknown_container_is_stopped_and_removed():
    node = Node()
    unknown_id = AllocationId(5001, 0, 1)
    assert any(isinstance(action, StopContainer) for action in node.handle(ContainerStarted(unknown_id, 0.0)))
    assert RemoveContainer(unknown_id) in node.handle(ContainerEnded(unknown_id, Result(signal=9)))


def test_cordoned_node_refuses_tasks_with_reason():
    node = Node()
    node.handle(SetAccepting(False))
    refused = node.admit(ID, spec(10))
    assert isinstance(refused, Refused)
    assert refused.cause == "the node is not accepting new tasks"


def test_node_with_full_disk_refuses_tasks_until_space_is_freed():
    node = Node()
    node.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), fault="its disk is full"))
    refused = node.admit(ID, spec(10))
    assert isinstance(refused, Refused)
    assert refused.cause == "its disk is full"
    assert not is_accepting(node)
    node.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources()))
    assert is_accepting(node)
    assert isinstance(node.admit(AllocationId(ID.job, ID.index, ID.attempt + 1), spec(10)), Admitted)


def is_accepting(node):
    (status,) = [status for status in node.machine.nodes() if status.name == "n9"]
    return status.report.accepting


def test_oversized_labels_are_rejected_without_side_effects():
    node = Node()
    labels = tuple((f"label{number}", "x" * 40) for number in range(40))
    with pytest.raises(InvalidSpec, match="labels"):
        node.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), labels))
    assert isinstance(node.admit(ID, spec(10)), Admitted)


@pytest.mark.parametrize("message", [b"", b"\xc1", b"\x93\x01\x02\x03", msgspec.msgpack.encode([["stop", 1]])])
def test_malformed_message_is_rejected_without_side_effects(message):
    node = Node()
    with pytest.raises(BadMessage):
        node.handle(MessagesReceived("n1", message))
    assert isinstance(node.admit(ID, spec(10)), Admitted)
