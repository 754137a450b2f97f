"""Tests for nodes that cannot run a task or have a wrong clock.

The task goes to another node without counting toward the attempt limit, and the reason is reported.
"""

import pytest
from msgspec.structs import replace

from scheduler.executor.clock_check import ClockCheck
from scheduler.model.events import (
    ContainerEnded,
    Drain,
    GossipReceived,
    MemberDown,
    MemberLeft,
    MemberUp,
    ResourcesMeasured,
)
from scheduler.model.gossip import decode_gossip, encode_gossip
from scheduler.model.job import ArrayRange, JobKind, OnLost, State
from scheduler.model.messages import Admitted, Ended, PendingJob, PlaceTasks, Started, Stop
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId, Result
from tests.scheduler.cluster import Cluster, replace_spec
from tests.scheduler.executor.harness import CAPACITY as NODE_CAPACITY
from tests.scheduler.executor.harness import ID, Node, spec
from tests.scheduler.home.clock_offsets import computed_offset
from tests.scheduler.home.harness import CAPACITY, Dispatcher

IMAGE_UNAVAILABLE = Result(error="image busybox: no node that answers has it", unfit=True)


def local_report(node: Node) -> Report:
    return next(status.report for status in node.machine.nodes() if status.name == "n9")


def home(**config):
    """Return a home that places tasks on n1 and n2 and runs none itself."""
    home = Dispatcher(**config)
    home.handle(MemberLeft("n1"))
    home.handle(MemberUp("n1", 1, 1))
    return home


def test_task_moves_from_faulty_node_without_counting_toward_attempt_limit():
    dispatcher = home()
    job = dispatcher.submit(attempts_max=1)
    ((first, id_),) = dispatcher.requested_attempts()
    dispatcher.receive(first, Admitted(job, ((0, 1),)), Ended(id_, IMAGE_UNAVAILABLE))
    pending = [item for _, item in dispatcher.sent if isinstance(item, PendingJob) and item.wanted][-1]
    assert [(constraint.label, constraint.values) for constraint in pending.constraints] == [("node", (first,))]
    second = "n2" if first == "n1" else "n1"
    dispatcher.receive("n1", PlaceTasks(1001, 1, job, second, 1))
    assert dispatcher.requested_attempts()[-1][0] == second
    dispatcher.receive(second, Ended(dispatcher.requested_attempts()[-1][1], IMAGE_UNAVAILABLE))
    view = dispatcher.machine.job(job).tasks[0]
    assert view.state is State.PENDING
    explanation = dispatcher.machine.explain(job, dispatcher.now)
    assert (
        "n1, n2 could not run the task: image busybox: no node that answers has it (retrying in" in explanation.summary
    )
    assert not explanation.constraints


def test_task_with_setup_error_is_retried_on_other_node_first():
    dispatcher = home(restart_s=1.0)
    taken = Result(error="port 8080/tcp of the node is taken by a program of its host")
    job = dispatcher.submit(attempts_max=2)
    first, id_ = dispatcher.requested_attempts()[-1]
    dispatcher.receive(first, Ended(id_, taken))
    dispatcher.wait(1.0)
    pending = [item for _, item in dispatcher.sent if isinstance(item, PendingJob) and item.wanted][-1]
    assert [(constraint.label, constraint.values) for constraint in pending.constraints] == [("node", (first,))]
    dispatcher.receive("n1", PlaceTasks(1001, 1, job, "n2" if first == "n1" else "n1", 1))
    second, id_ = dispatcher.requested_attempts()[-1]
    assert second != first
    dispatcher.receive(second, Ended(id_, taken))
    assert dispatcher.machine.job_state(job) is State.FAILED
    assert taken.error in dispatcher.machine.job(job).tasks[0].reason


def test_faulty_node_is_retried_with_exponential_backoff():
    dispatcher = home(restart_s=1.0, restart_max_s=8.0, retry_max_s=8.0)
    job = dispatcher.submit(attempts_max=1)
    pauses = []
    for order in range(1, 7):
        node, id_ = dispatcher.requested_attempts()[-1]
        dispatcher.receive(node, Ended(id_, IMAGE_UNAVAILABLE))
        excluded_s = dispatcher.now
        while any(unfit.excluded for unfit in dispatcher.machine._parts.home.jobs[job].unfit.values()):
            dispatcher.wait(0.5)
        pauses.append(dispatcher.now - excluded_s)
        dispatcher.receive("n1", PlaceTasks(1001, order, job, node, 1))
    assert pauses == [1.0, 2.0, 4.0, 8.0, 8.0, 8.0]


@pytest.mark.parametrize(("on_lost", "state"), [(OnLost.FAIL, State.LOST), (OnLost.REQUEUE, State.PENDING)])
def test_task_killed_for_other_tasks_is_requeued_if_allowed(on_lost, state):
    dispatcher = home()
    job = dispatcher.submit(on_lost=on_lost, attempts_max=1)
    node, id_ = dispatcher.requested_attempts()[-1]
    dispatcher.receive(node, Ended(id_, Result(error="killed for others", unfit=True, started_unix_s=1.0)))
    assert dispatcher.machine.job_state(job) is state


def test_non_restartable_job_is_requeued_if_it_never_ran():
    dispatcher = home()
    job = dispatcher.submit(on_lost=OnLost.FAIL, attempts_max=1)
    node, id_ = dispatcher.requested_attempts()[-1]
    dispatcher.receive(node, Ended(id_, IMAGE_UNAVAILABLE))
    assert dispatcher.machine.job_state(job) is State.PENDING


def test_node_that_gossips_but_does_not_respond_is_abandoned():
    dispatcher = home(lost_grace_s=10.0)
    job = dispatcher.submit(attempts_max=1)
    ((silent, id_),) = dispatcher.requested_attempts()
    assert f"{silent} has not responded yet" in dispatcher.machine.explain(job, dispatcher.now).summary
    dispatcher.wait(10.5)
    dispatcher.wait(10.5)
    assert (
        f"{silent} could not run the task: the node did not respond"
        in dispatcher.machine.explain(job, dispatcher.now).summary
    )
    assert (silent, Stop(id_, "cancelled")) in dispatcher.sent
    other = "n2" if silent == "n1" else "n1"
    dispatcher.receive("n1", PlaceTasks(1001, 1, job, other, 1))
    dispatcher.receive(other, Started(dispatcher.requested_attempts()[-1][1]))
    assert dispatcher.machine.job_state(job) is State.RUNNING


@pytest.mark.parametrize(("taken", "restarts"), [(False, False), (True, False), (True, True)])
def test_node_with_crashed_agent_keeps_only_admitted_tasks(taken, restarts):
    dispatcher = home(lost_grace_s=10.0)
    job = dispatcher.submit()
    ((node, id_),) = dispatcher.requested_attempts()
    if taken:
        dispatcher.receive(node, Started(id_))
    if restarts:  # node responses are not persisted
        dispatcher.boot()
    dispatcher.handle(MemberDown(node))
    for _ in range(3):
        dispatcher.wait(10.5)
    assert (dispatcher.machine._parts.home.job(job).tasks[0].node == node) is taken


def test_only_restartable_task_is_moved_from_unresponsive_node():
    dispatcher = home(lost_grace_s=10.0)
    job = dispatcher.submit(on_lost=OnLost.FAIL)
    for _ in range(5):
        dispatcher.wait(10.5)
    assert len({id_ for _, id_ in dispatcher.requested_attempts()}) == 1
    assert "has not responded yet" in dispatcher.machine.explain(job, dispatcher.now).summary


def test_slow_response_is_not_a_timeout():
    dispatcher = home(lost_grace_s=10.0)
    dispatcher.submit(kind=JobKind.SERVICE)
    node, id_ = dispatcher.requested_attempts()[-1]
    dispatcher.wait(9.0)
    dispatcher.receive(node, Admitted(id_.job, ((0, 1),)))
    for _ in range(5):
        dispatcher.wait(10.5)
    assert len({id_ for _, id_ in dispatcher.requested_attempts()}) == 1


def test_all_array_tasks_avoid_faulty_node():
    cluster = Cluster(nodes=3, run_mean_s=1.0)
    host = cluster.world.hosts["n2"]
    runs = host.runtime.run

    def fail_as_unfit(id_):
        host.runtime.end(id_, IMAGE_UNAVAILABLE)

    host.runtime.run = fail_as_unfit
    job = cluster.submit("n1", replace_spec(array=ArrayRange(0, 11), attempts_max=1))
    cluster.run(60)
    assert cluster.agent("n1").job_state(job) is State.SUCCEEDED
    assert {task.node for task in cluster.agent("n1").job(job).tasks} == {"n1", "n3"}
    host.runtime.run = runs


def test_task_setup_error_is_not_reported_as_the_reason_for_a_drain():
    node = Node()
    node.admit(ID, spec(10))
    node.handle(ContainerEnded(ID, IMAGE_UNAVAILABLE))
    node.handle(Drain(None, 0.0))
    assert (local_report(node).draining, local_report(node).trouble) == (True, "")


def test_node_reports_task_setup_error_temporarily():
    node = Node()
    node.admit(ID, spec(10))
    node.handle(ContainerEnded(ID, IMAGE_UNAVAILABLE))
    report = local_report(node)
    assert (report.trouble, report.accepting) == (IMAGE_UNAVAILABLE.error, True)
    node.now += 61
    node.handle(ResourcesMeasured(NODE_CAPACITY, NODE_CAPACITY, Resources()))
    assert local_report(node).trouble == ""


# --- Clocks


def test_clock_that_differs_from_majority_is_wrong():
    clocks = [(1, 3600.0), (2, 0.0), (3, 5.0), (4, -5.0)]
    offsets = [computed_offset(mine, *(clock for clock in clocks if clock != mine)) for mine in clocks]
    assert abs(offsets[0] - 3600) < 10
    assert offsets[1:] == [0, 0, 0]


def test_lower_node_number_decides_which_of_two_differing_clocks_is_right():
    assert computed_offset((1, -7200.0), (2, 0.0)) == 0
    assert abs(computed_offset((2, 0.0), (1, -7200.0)) - 7200) < 2


def test_three_differing_clocks_leave_one_node_working():
    clocks = [(1, 0.0), (2, 1000.0), (3, 2000.0)]
    offsets = [computed_offset(mine, *(clock for clock in clocks if clock != mine)) for mine in clocks]
    assert [bool(offset) for offset in offsets] == [False, True, True]


def test_stale_reports_after_suspend_do_not_mark_clock_wrong():
    check = ClockCheck(2, grace_s=10.0)
    check.measure(1000.0, 1e9 + 1000)
    for sent_s in range(0, 1000, 10):
        check.on_report(1000.0, Report("n1", 1, 1, sent_s, CAPACITY, CAPACITY, unix_s=int(1e9 + sent_s)))
        check.measure(1000.0, 1e9 + 1000)
    check.on_report(1009.0, Report("n1", 1, 1, 1009, CAPACITY, CAPACITY, unix_s=int(1e9 + 1009)))
    check.measure(1012.0, 1e9 + 1012)
    assert check.offset_s == 0


def test_corrected_clock_is_accepted_at_next_measurement():
    check = ClockCheck(2, grace_s=10.0)
    for now, ahead_s in ((0.0, 900.0), (1.0, 900.0), (12.0, 900.0), (14.0, 0.0)):
        check.measure(now, 1e9 + now + ahead_s)
        if now < 2:
            check.on_report(now, Report("n1", 1, 1, 1, CAPACITY, CAPACITY, unix_s=int(1e9 + now)))
        if now == 12.0:
            assert check.offset_s == 900
    assert check.offset_s == 0


def test_node_with_wrong_clock_gets_no_tasks_and_does_not_lead():
    dispatcher = home()
    assert dispatcher.machine.leader == "n1"
    error = "its clock is 3600 s ahead of most others', which refuse its calls"
    wrong = Report("n1", 1, 1, 10**6, CAPACITY, CAPACITY, accepting=False, trouble=error, clock_off_s=3600)
    dispatcher.handle(GossipReceived("n1", "report", encode_gossip(wrong)))
    assert dispatcher.machine.leader == "n2"
    dispatcher.submit()
    assert dispatcher.requested_attempts()[-1][0] == "n2"
    job = dispatcher.submit(request=Resources(2000, 1 << 20))
    assert f"1 node unfit: n1, {error}" in dispatcher.machine.explain(job).summary
    right = replace(wrong, sequence=10**6 + 1, accepting=True, trouble="", clock_off_s=0)
    dispatcher.handle(GossipReceived("n1", "report", encode_gossip(right)))
    assert dispatcher.machine.leader == "n1"


def test_report_includes_clock_offset():
    node = Node()
    for now in (0.0, 1.0, 13.0):
        node.now = now
        node.handle(ResourcesMeasured(NODE_CAPACITY, NODE_CAPACITY, Resources(), unix_s=1e9 + now + 3600))
        other = Report("n1", 1, 1, int(now) + 1, CAPACITY, CAPACITY, unix_s=int(1e9 + now))
        node.handle(GossipReceived("n1", "report", encode_gossip(other)))
    report = local_report(node)
    assert report.clock_off_s == 3600
    assert not report.accepting
    assert decode_gossip(encode_gossip(report), Report) == report


def test_cluster_replaces_leader_whose_clock_jumps():
    cluster = Cluster(nodes=3, run_mean_s=2.0, lost_grace_s=10.0)
    world = cluster.world
    ahead_s = dict.fromkeys(world.hosts, 0.0)
    deliver = world.network.send

    def send(source, target, payload):
        """Drop calls between nodes whose clocks differ, as real agents do. Gossip still passes."""
        if abs(ahead_s[source] - ahead_s[target]) <= 30:
            deliver(source, target, payload)

    def measure():
        for name, host in world.hosts.items():
            unix_s = 1e9 + world.kernel.now + ahead_s[name]
            host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels, unix_s=unix_s))
        world.kernel.after(2.0, measure)

    world.network.send = send
    measure()
    cluster.run(15)
    assert {cluster.agent(name).leader for name in world.hosts} == {"n1"}
    ahead_s["n1"] = 3600.0
    jobs = [cluster.submit(home, replace_spec(array=ArrayRange(0, 19), attempts_max=1)) for home in ("n2", "n3")]
    cluster.run(90)
    assert {cluster.agent(name).leader for name in world.hosts} == {"n2"}
    assert [cluster.agent(f"n{job % 1000}").job_state(job) for job in jobs] == [State.SUCCEEDED] * 2
    pending = cluster.submit("n1")
    cluster.run(30)
    reported = cluster.agent("n1").explain(pending).summary
    assert "its home node, n1, cannot contact other nodes: its clock is 36" in reported
    ahead_s["n1"] = 0.0
    cluster.run(60)
    assert cluster.agent("n1").job_state(pending) is State.SUCCEEDED
    assert {cluster.agent(name).leader for name in world.hosts} == {"n1"}


def test_task_that_no_node_can_start_is_not_retried_faster_in_a_larger_cluster():
    cluster = Cluster(nodes=20, run_mean_s=1e6)
    job = cluster.submit("n1", spec(100))
    for _ in range(600):
        cluster.run(0.2)
        if (task := cluster.agent("n1").job(job).tasks[0]).state is State.RUNNING:
            cluster.world.hosts[task.node].runtime.end(AllocationId(job, 0, task.attempt), IMAGE_UNAVAILABLE)
    assert 20 < task.attempt < 60
