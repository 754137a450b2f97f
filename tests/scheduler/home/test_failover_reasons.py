"""Tests for the states, reasons and events of tasks whose host failed together with their home node."""

import pytest

from scheduler.model.codec import encode
from scheduler.model.events import GossipReceived, MessagesReceived, ResourcesMeasured
from scheduler.model.gossip import encode_gossip
from scheduler.model.job import Constraint, OnLost, Operator, State
from scheduler.model.messages import ANSWERED_BEFORE, NODE_RESTARTED, OLDER_LEADER, Gone, Refused, Started
from scheduler.model.notice import NoticeKind
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.placement.requirements import FAILOVER_LABEL
from tests.scheduler.home.harness import CAPACITY, Dispatcher
from tests.scheduler.home.own_task import home_with_own_task


def fail_over(home: Dispatcher, node: str) -> None:
    report = Report(node, int(node[1:]), 1, 10**9, CAPACITY, CAPACITY, labels=((FAILOVER_LABEL, "n3"),))
    home.handle(GossipReceived(node, "report", encode_gossip(report)))


def refuse(home: Dispatcher, node: str, job: int, cause: str = NODE_RESTARTED) -> list[tuple[str, str, str]]:
    """Deliver a refusal that contains epochs, and return the resulting events."""
    (message,) = encode([Refused(job, ((0, 1),), cause, 1798281811, 1798281959)])
    return [(notice.kind, notice.node, notice.text) for notice in home.handle(MessagesReceived(node, message)).notices]


def test_failover_agent_reports_that_the_node_of_a_lost_task_failed():
    home, job = home_with_own_task(OnLost.FAIL)
    home.boot()
    refuse(home, "n9", job)
    (task,) = home.machine.job(job).tasks
    assert (task.state, task.reason) == (State.LOST, "node n9 failed")


@pytest.mark.parametrize(("on_lost", "state"), [(OnLost.FAIL, State.LOST), (OnLost.REQUEUE, State.PENDING)])
def test_gang_that_ran_on_its_failed_home_runs_again_only_if_it_may(on_lost: OnLost, state: State):
    home = Dispatcher(is_failover_agent=True)
    home.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources()))
    job = home.submit(on_lost=on_lost, gang=Gang(1), constraints=(Constraint("node", Operator.IN, ("n9",)),))
    home.boot()
    refuse(home, "n9", job)
    assert home.machine.job(job).tasks[0].state is state


def test_task_that_a_failover_agent_lacks_was_lost_with_its_host():
    home = Dispatcher()
    job = home.submit()
    ((node, id_),) = home.requested_attempts()
    home.receive(node, Started(id_))
    fail_over(home, node)
    home.receive(node, Gone((id_,)))
    assert home.machine.job(job).last_failure.reason == f"node {node} failed"


def test_requeued_task_of_failed_home_has_an_event_and_a_last_failure():
    home, job = home_with_own_task(OnLost.REQUEUE)
    home.boot()
    assert refuse(home, "n9", job) == [(NoticeKind.TASK_LOST, "n9", "lost: node n9 failed")]
    assert home.machine.explain(job).last_failure.reason == "node n9 failed"
    (task,) = home.machine.job(job).tasks
    assert [attempt.reason for attempt in task.previous] == ["node n9 failed"], "the next attempt counts as a restart"


@pytest.mark.parametrize(("failed", "text"), [(True, "failed"), (False, "restarted and does not have the task")])
def test_restarted_home_distinguishes_failed_node_from_restarted_node(failed: bool, text: str):
    home = Dispatcher()
    job = home.submit(on_lost=OnLost.FAIL)
    ((node, _),) = home.requested_attempts()
    home.boot()
    if failed:
        fail_over(home, node)
    refuse(home, node, job)
    assert home.machine.job(job).tasks[0].reason == f"node {node} {text}"


@pytest.mark.parametrize("cause", [NODE_RESTARTED, OLDER_LEADER])
def test_refusal_of_new_attempt_is_no_loss_and_shows_no_epochs(cause: str):
    home = Dispatcher()
    job = home.submit()
    ((node, _),) = home.requested_attempts()
    assert refuse(home, node, job, cause) == []
    assert "1798281811" not in home.machine.job(job).tasks[0].reason


def test_explanation_names_the_failover_node_of_the_queue_leader():
    home = Dispatcher()
    job = home.submit(constraints=(Constraint("node", Operator.IN, ("n7",)),))
    fail_over(home, "n1")
    assert "the queue leader is n1 (running on the failover node n3)" in home.machine.explain(job).summary


def test_explanation_of_a_single_job_names_the_lease_that_it_waits_for():
    home, job = home_with_own_task(OnLost.SINGLE)
    home.boot()
    refuse(home, "n9", job, ANSWERED_BEFORE)
    summary = home.machine.explain(job, home.now).summary
    assert "the next attempt starts when the previous attempt's lease expires in" in summary
    assert "has not responded" not in summary
    assert home.machine.job(job).tasks[0].reason == "n9 no longer has this attempt"
