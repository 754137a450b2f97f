"""Tests that a home takes a task's result only from its newest attempt, for any sequence of responses from nodes."""

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from scheduler import Scheduler
from scheduler.model.actions import JobChanged
from scheduler.model.errors import InvalidSpec, Overloaded, UnknownJob
from scheduler.model.events import (
    CancelJob,
    GossipReceived,
    MemberFailed,
    SetAccepting,
    SubmitJob,
)
from scheduler.model.gossip import LeaderStatus, encode_gossip
from scheduler.model.job import ArrayRange, JobKind, OnLost, State
from scheduler.model.messages import (
    MAY_HAVE_RUN,
    Admit,
    Admitted,
    AllocationStatus,
    Ended,
    EndedAck,
    Gone,
    LeaseRequest,
    PendingJob,
    PlaceTasks,
    Refused,
    Started,
    Stop,
)
from scheduler.model.resources import Resources
from scheduler.model.spec.life import Life, Restart
from scheduler.model.task import AllocationId, Result
from tests.scheduler.home.harness import NODES, SPEC, Dispatcher


class NodeResponseMachine(RuleBasedStateMachine):
    """Send the home false, duplicate and late responses."""

    def __init__(self) -> None:
        super().__init__()
        self.home = Dispatcher()
        self.job = self.home.submit(array=ArrayRange(0, 4), attempts_max=1000)
        self.truth: dict[AllocationId, Result] = {}
        self.finals: dict[int, tuple[State, int]] = {}
        self.missing: set[tuple[str, AllocationId]] = set()
        """The attempts that were lost with their nodes, and have not been reported since."""

    def draw(self, data: st.DataObject) -> tuple[str, AllocationId]:
        """Draw a requested attempt and its node."""
        return data.draw(st.sampled_from(sorted(set(self.home.requested_attempts()))))

    @rule(data=st.data())
    def admitted(self, data):
        node, id_ = self.draw(data)
        self.home.receive(node, Admitted(id_.job, ((id_.index, id_.attempt),)))

    @rule(data=st.data())
    def refused(self, data):
        node, id_ = self.draw(data)
        self.home.receive(node, Refused(id_.job, ((id_.index, id_.attempt),), "cpu", 100, 0))

    @rule(data=st.data())
    def started(self, data):
        node, id_ = self.draw(data)
        self.home.receive(node, Started(id_))
        self.missing.discard((node, id_))

    @rule(data=st.data(), code=st.sampled_from([0, 0, 1, None]))
    def ended(self, data, code):
        node, id_ = self.draw(data)
        error = "never ran" if code is None else None
        result = self.truth.setdefault(id_, Result(exit_code=code, error=error))
        sent = self.home.receive(node, Ended(id_, result))
        assert (node, EndedAck((id_,))) in sent
        self.missing.discard((node, id_))

    @rule(data=st.data(), running=st.booleans())
    def holding(self, data, running):
        node, id_ = self.draw(data)
        task = self.home.machine.job(self.job).tasks[id_.index]
        sent = self.home.receive(node, AllocationStatus((id_,), (running,)))
        is_expected = task.node == node or (node, id_) in self.missing
        outdated = task.attempt != id_.attempt or task.state.final or not is_expected
        if running:
            self.missing.discard((node, id_))
        assert any(isinstance(item, Stop) for _, item in sent) == outdated

    @rule(data=st.data())
    def gone(self, data):
        node, id_ = self.draw(data)
        self.home.receive(node, Gone((id_,)))
        self.missing.discard((node, id_))

    @rule(node=st.sampled_from(NODES), count=st.integers(1, 3), go=st.integers(1, 9))
    def go(self, node, count, go):
        self.home.receive("n1", PlaceTasks(1001, go, self.job, node, count))

    @rule(node=st.sampled_from(NODES), seconds=st.floats(1, 40))
    def failed(self, node, seconds):
        placed = [task for task in self.home.machine.job(self.job).tasks if task.node == node]
        self.home.handle(MemberFailed(node))
        self.home.wait(seconds)
        tasks = self.home.machine.job(self.job).tasks
        for task in placed:
            if tasks[task.index].node == node:
                continue
            # A request that was never answered may have been withdrawn instead, which only the ledger shows.
            row = msgspec.msgpack.decode(self.home.disk["tasks"][f"{self.job}.{task.index}"])
            if task.state is State.RUNNING or row.get("tries_before_loss") is not None:
                self.missing.add((node, AllocationId(self.job, task.index, task.attempt)))
        self.home.up(node)

    @rule(seconds=st.floats(0.1, 20))
    def time(self, seconds):
        self.home.wait(seconds)

    @rule()
    def crash(self):
        self.home.boot()

    @invariant()
    def attempts_are_numbered_one_by_one_each_on_one_node(self):
        nodes: dict[AllocationId, set[str]] = {}
        for node, id_ in self.home.requested_attempts():
            nodes.setdefault(id_, set()).add(node)
        assert all(len(node) == 1 for node in nodes.values())
        for index in range(5):
            attempts = sorted({id_.attempt for id_ in nodes if id_.index == index})
            assert attempts == list(range(1, len(attempts) + 1))

    @invariant()
    def an_end_is_final_and_comes_from_the_newest_attempt(self):
        newest: dict[int, int] = {}
        for _, id_ in self.home.requested_attempts():
            newest[id_.index] = max(id_.attempt, newest.get(id_.index, 0))
        for task in self.home.machine.job(self.job).tasks:
            if not task.state.final:
                assert task.index not in self.finals
                continue
            assert self.finals.setdefault(task.index, (task.state, task.attempt)) == (task.state, task.attempt)
            assert task.attempt == newest[task.index]
            result = self.truth[AllocationId(self.job, task.index, task.attempt)]
            assert task.state is (State.SUCCEEDED if result.success else State.FAILED)

    @invariant()
    def counts_agree_with_the_tasks(self):
        view = self.home.machine.job(self.job)
        for state in State:
            assert view.counts[state] == sum(task.state is state for task in view.tasks)


NodeResponseMachine.TestCase.settings = settings(max_examples=40, stateful_step_count=40, deadline=None)
TestAnswers = NodeResponseMachine.TestCase


def test_job_and_first_attempt_are_persisted_in_one_outcome():
    home = Dispatcher()
    outcome = home.handle(SubmitJob("user", SPEC, 0.0))
    tables = [change.table for change in outcome.changes]
    assert tables == ["jobs", "tasks"]
    assert len(home.requested_attempts()) == 1
    assert outcome.answer == 1009


def test_job_id_is_not_reused_after_newest_job_is_evicted():
    home = Dispatcher(history_jobs=0)
    job = home.submit()
    home.handle(CancelJob(job, 0.0))
    home.wait(1)
    assert not home.disk["jobs"]
    home.boot()
    assert home.submit() == job + 1000


def test_invalid_spec_raises_without_side_effects():
    home = Dispatcher()
    before = {table: dict(rows) for table, rows in home.disk.items()}
    with pytest.raises(InvalidSpec, match="memory"):
        home.submit(request=Resources(100, 5))
    assert home.disk == before
    assert home.submit() == 1009


def test_submission_is_refused_while_unfinished_jobs_are_at_limit():
    home = Dispatcher(jobs_max=1)
    job = home.submit()
    with pytest.raises(Overloaded, match="jobs_max"):
        home.submit()
    home.handle(CancelJob(job, 0.0))
    assert home.submit() == 2009


def test_million_pending_tasks_use_one_row_and_no_task_records():
    home = Dispatcher()
    home.handle(GossipReceived("n1", "leader", encode_gossip(LeaderStatus(1001, 5))))
    before = home.puts
    job = home.submit(array=ArrayRange(0, 999_999))
    assert home.puts - before == 1
    assert home.machine.jobs()[0].counts[State.PENDING] == 1_000_000
    assert [item.wanted for _, item in home.sent if isinstance(item, PendingJob)] == [1_000_000]
    outcome = home.handle(CancelJob(job, 0.0))
    assert len([change for change in outcome.changes if change.table == "tasks"]) == 0
    assert home.machine.job_state(job) is State.CANCELLED
    assert home.machine.job(job, first=999_990).tasks[-1].state is State.CANCELLED


def test_new_job_does_not_bypass_non_empty_queue():
    home = Dispatcher()
    home.handle(GossipReceived("n1", "leader", encode_gossip(LeaderStatus(1001, 1))))
    job = home.submit()
    assert not home.requested_attempts()
    assert [(to, item.wanted) for to, item in home.sent if isinstance(item, PendingJob) and item.job == job] == [
        ("n1", 1)
    ]


def test_refused_task_is_queued_at_leader_and_not_retried_by_home():
    home = Dispatcher()
    job = home.submit()
    ((node, id_),) = home.requested_attempts()
    sent = home.receive(node, Refused(job, ((0, 1),), "memory", 7, 3))
    assert [to for to, item in sent if isinstance(item, PendingJob)] == ["n1"]
    home.wait(10)
    assert home.requested_attempts() == [(node, id_)]
    assert f"{node} refused: memory: requested 7, free 3" in home.machine.job(job).tasks[0].reason


@pytest.mark.parametrize("cause", MAY_HAVE_RUN)
def test_at_most_once_task_waits_for_lease_expiry_after_ambiguous_refusal(cause: str) -> None:
    """The home restarted, and the executing node either lost its state or is a different host with the same name."""
    home = Dispatcher(lease_s=60.0)
    job = home.submit(on_lost=OnLost.SINGLE)
    ((node, id_),) = home.requested_attempts()
    home.receive(node, Admitted(job, ((0, 1),)), LeaseRequest((id_,), 1, 5.0), Started(id_))
    home.boot()
    home.receive(node, Refused(job, ((0, 1),), cause))
    waits = [item.wanted for _, item in home.wait(60.0) if isinstance(item, PendingJob)]
    assert (waits, len({allocation_id.attempt for _, allocation_id in home.requested_attempts()})) == ([], 1)
    assert any(isinstance(item, PendingJob) and item.wanted == 1 for _, item in home.wait(10.0))


@pytest.mark.parametrize("cause", MAY_HAVE_RUN)
def test_non_restartable_task_is_lost_if_it_may_have_run(cause: str) -> None:
    home = Dispatcher()
    job = home.submit(on_lost=OnLost.FAIL)
    ((node, id_),) = home.requested_attempts()
    home.receive(node, Started(id_))
    home.boot()
    home.receive(node, Refused(job, ((0, 1),), cause))
    assert home.machine.job_state(job) is State.LOST


@pytest.mark.parametrize("on_lost", [OnLost.FAIL, OnLost.SINGLE])
def test_task_refused_before_home_restart_stays_pending(on_lost: OnLost) -> None:
    home = Dispatcher()
    job = home.submit(on_lost=on_lost)
    ((node, _),) = home.requested_attempts()
    home.receive(node, Refused(job, ((0, 1),), "cpu", 100, 0))
    home.sent.clear()
    home.boot()
    assert home.requested_attempts() == []
    assert any(isinstance(item, PendingJob) and item.wanted == 1 for _, item in home.sent)


def test_unanswered_admission_is_resent_as_same_attempt():
    home = Dispatcher()
    home.submit()
    home.wait(1)
    home.wait(2)
    assert len(home.requested_attempts()) >= 2
    assert len(set(home.requested_attempts())) == 1


def test_placement_from_older_leader_is_ignored():
    home = Dispatcher()
    home.handle(GossipReceived("n1", "leader", encode_gossip(LeaderStatus(2001, 1))))
    job = home.submit()
    assert not any(isinstance(item, Admit) for _, item in home.receive("n2", PlaceTasks(1002, 1, job, "n2", 1)))
    assert any(isinstance(item, Admit) for _, item in home.receive("n1", PlaceTasks(2001, 1, job, "n2", 1)))


def test_duplicate_placement_is_applied_once():
    home = Dispatcher()
    home.handle(GossipReceived("n1", "leader", encode_gossip(LeaderStatus(1001, 1))))
    job = home.submit(array=ArrayRange(0, 9))
    home.receive("n1", PlaceTasks(1001, 4, job, "n2", 2))
    home.receive("n1", PlaceTasks(1001, 4, job, "n2", 2))
    assert len(home.requested_attempts()) == 2


def test_throttled_array_respects_concurrency_limit():
    home = Dispatcher()
    job = home.submit(array=ArrayRange(0, 9, 1, 3))
    assert len(home.requested_attempts()) == 3
    home.receive("n1", PlaceTasks(1001, 1, job, "n2", 5))
    assert len(home.requested_attempts()) == 3
    node, id_ = home.requested_attempts()[0]
    sent = home.receive(node, Ended(id_, Result(exit_code=0)))
    assert [item.wanted for _, item in sent if isinstance(item, PendingJob)] == [1]


def test_cancel_is_immediate_and_stop_is_resent_until_task_exits():
    home = Dispatcher()
    job = home.submit()
    ((node, id_),) = home.requested_attempts()
    home.receive(node, Started(id_))
    outcome = home.handle(CancelJob(job, 0.0))
    assert JobChanged(job) in outcome.actions
    assert home.machine.job_state(job) is State.CANCELLED
    home.wait(1.1)
    assert any(isinstance(item, Stop) for _, item in home.wait(1.1))
    home.receive(node, Ended(id_, Result(exit_code=0)))
    assert home.machine.job_state(job) is State.CANCELLED
    assert not any(isinstance(item, Stop) for _, item in home.wait(9))


def test_node_failure_starts_new_attempt_only_after_grace_period():
    home = Dispatcher(lost_grace_s=30.0)
    job = home.submit()
    ((node, id_),) = home.requested_attempts()
    home.receive(node, Started(id_))
    home.handle(MemberFailed(node))
    home.wait(29)
    assert home.machine.job(job).tasks[0].node == node
    home.wait(2)
    task = home.machine.job(job).tasks[0]
    assert (task.state, task.node) == (State.PENDING, "")
    assert f"node {node} failed" in task.reason
    other = next(name for name in (*NODES, "n9") if name != node)
    home.receive("n1", PlaceTasks(1001, 1, job, other, 1))
    assert home.requested_attempts()[-1] == (other, AllocationId(job, 0, 2))
    home.up(node)
    sent = home.receive(node, AllocationStatus((id_,), (True,)))
    assert any(isinstance(item, Stop) for _, item in sent)
    home.receive(node, Ended(id_, Result(exit_code=0)))
    assert home.machine.job_state(job) is State.PENDING


@pytest.mark.parametrize(
    ("facts", "state"), [({"on_lost": OnLost.FAIL}, State.LOST), ({"attempts_max": 1}, State.LOST)]
)
def test_non_requeueable_job_is_lost_with_its_node(facts, state):
    home = Dispatcher(lost_grace_s=1.0)
    job = home.submit(**facts)
    ((node, id_),) = home.requested_attempts()
    home.receive(node, Started(id_))
    home.handle(MemberFailed(node))
    home.wait(2)
    assert home.machine.job_state(job) is State.LOST


def test_service_restarts_with_increasing_backoff():
    home = Dispatcher(restart_s=0.5, restart_max_s=60.0)
    job = home.submit(kind=JobKind.SERVICE)
    pauses = []
    for go in range(1, 5):
        node, id_ = home.requested_attempts()[-1]
        home.receive(node, Ended(id_, Result(exit_code=1)))
        began = home.now
        while not any(isinstance(item, PendingJob) and item.wanted for _, item in home.wait(0.25)):
            assert home.now < began + 60
        pauses.append(home.now - began)
        home.receive("n1", PlaceTasks(1001, go, job, "n2", 1))
    assert pauses == sorted(pauses)
    assert pauses[-1] > 2 * pauses[0]
    assert home.requested_attempts()[-1][1].attempt == 5


@pytest.mark.parametrize(
    ("restart", "exit_code", "state"),
    [
        (Restart.ON_FAILURE, 0, State.SUCCEEDED),
        (Restart.ON_FAILURE, 1, State.PENDING),
        (Restart.NEVER, 1, State.FAILED),
        (Restart.NEVER, None, State.PENDING),
    ],
)
def test_restart_policy_decides_whether_service_exit_is_final(restart, exit_code, state):
    home = Dispatcher()
    job = home.submit(kind=JobKind.SERVICE, life=Life(restart=restart))
    node, id_ = home.requested_attempts()[-1]
    home.receive(node, Ended(id_, Result(exit_code=exit_code, error=None if exit_code is not None else "no image")))
    assert home.machine.job_state(job) is state


@pytest.mark.parametrize(
    ("result", "state"),
    [
        (Result(exit_code=127, error="the image has no command /bin/nope"), State.FAILED),
        (Result(error="the image can't be fetched now"), State.PENDING),
    ],
)
def test_only_retryable_start_errors_are_retried(result, state):
    home = Dispatcher()
    job = home.submit()
    node, id_ = home.requested_attempts()[-1]
    home.receive(node, Ended(id_, result))
    assert home.machine.job_state(job) is state


@pytest.mark.parametrize(("attempts", "states"), [(2, [State.PENDING, State.LOST]), (1, [State.LOST])])
def test_task_with_unknown_exit_is_lost_and_retried_immediately(attempts, states):
    home = Dispatcher()
    job = home.submit(attempts_max=attempts)
    for state in states:
        node, id_ = home.requested_attempts()[-1]
        home.receive(node, Started(id_))
        home.receive(node, Ended(id_, Result(error="its supervisor was killed", started_unix_s=1.0, ended_unix_s=2.0)))
        assert home.machine.job_state(job) is state
        if state is State.PENDING:
            home.receive("n1", PlaceTasks(1001, 1, job, "n2", 1))


def test_unknown_job_raises():
    home = Dispatcher()
    with pytest.raises(UnknownJob):
        home.handle(CancelJob(1009, 0.0))
    with pytest.raises(UnknownJob):
        home.machine.job(1009)


def test_node_missing_since_home_restart_is_lost_after_grace_period():
    home = Dispatcher(lost_grace_s=20.0, left_grace_s=200.0)
    home.handle(SetAccepting(False))
    job = home.submit()
    ((node, _),) = home.requested_attempts()
    home.boot_epoch += 1
    home.machine = Scheduler(home.config, "n9", 9, home.boot_epoch, 0)
    home.apply_outcome(home.machine.restore(home.now, home.now, home.disk))
    home.wait(19)
    assert home.machine.job(job).tasks[0].node == node
    home.wait(2)
    assert f"node {node} failed" in home.machine.job(job).tasks[0].reason


def test_history_is_bounded_and_evicted_rows_are_deleted():
    home = Dispatcher(history_jobs=3)
    for _ in range(10):
        job = home.submit()
        node, id_ = home.requested_attempts()[-1]
        home.receive(node, Ended(id_, Result(exit_code=0)))
    home.wait(1)
    assert len(home.disk["jobs"]) == len(home.disk["tasks"]) == 3
    assert str(job) in home.disk["jobs"]


def test_direct_placement_by_home_is_suspended_after_refusal():
    home = Dispatcher()
    job = home.submit()
    ((node, id_),) = home.requested_attempts()
    home.receive(node, Refused(job, ((id_.index, id_.attempt),), "cpu", 100, 0))
    home.handle(CancelJob(job, 0.0))
    second = home.submit()
    assert len(home.requested_attempts()) == 1
    home.handle(CancelJob(second, 0.0))
    home.wait(2.1)
    home.submit()
    assert len(home.requested_attempts()) == 2
