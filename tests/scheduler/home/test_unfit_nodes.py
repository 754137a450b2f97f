"""A node that can't do its work is not given any: others are asked, no try is used up, and people are told why."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from scheduler.executor.clock_check import ClockCheck
from scheduler.model.events import ContainerEnded, GossipReceived, MemberDown, MemberLeft, MemberUp, ResourcesMeasured
from scheduler.model.gossip import decode_gossip, encode_gossip
from scheduler.model.job import ArrayRange, JobKind, OnLost, State
from scheduler.model.messages import Admitted, Ended, PendingJob, PlaceTasks, Started, Stop
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.task import Result
from tests.scheduler.executor.test_executor_properties import CAPACITY as NODE_CAPACITY
from tests.scheduler.executor.test_executor_properties import ID, Node, spec
from tests.scheduler.home.test_home_properties import CAPACITY, Dispatcher
from tests.scheduler.test_whole_cluster import Cluster, replace_spec

OUT_OF_REACH = Result(error="image busybox: no node that answers has it", unfit=True)


def own_report(node: Node) -> Report:
    return next(each.report for each in node.machine.nodes() if each.name == "n9")


def home(**config):
    """Of n1 and n2; it runs nothing itself."""
    home = Dispatcher(**config)
    home.give(MemberLeft("n1"))
    home.give(MemberUp("n1", 1, 1))
    return home


def test_what_a_node_lacks_is_asked_of_another_and_costs_no_try():
    asking = home()
    job = asking.submit(attempts_max=1)
    ((first, id_),) = asking.asked()
    asking.hear(first, Admitted(job, ((0, 1),)), Ended(id_, OUT_OF_REACH))
    waits = [item for _, item in asking.said if isinstance(item, PendingJob) and item.wanted][-1]
    assert [(each.label, each.values) for each in waits.constraints] == [("node", (first,))]
    second = "n2" if first == "n1" else "n1"
    asking.hear("n1", PlaceTasks(1001, 1, job, second, 1))
    assert asking.asked()[-1][0] == second
    asking.hear(second, Ended(asking.asked()[-1][1], OUT_OF_REACH))
    view = asking.machine.job(job).tasks[0]
    assert view.state is State.PENDING
    why = asking.machine.explain(job, asking.now)
    assert f"{first} could not run it: image busybox: no node that answers has it (asked again in" in why.summary
    assert not why.constraints


def test_a_task_that_could_not_be_set_up_is_tried_on_another_node_first():
    asking = home(restart_s=1.0)
    taken = Result(error="port 8080/tcp of the node is taken by a program of its host")
    job = asking.submit(attempts_max=2)
    first, id_ = asking.asked()[-1]
    asking.hear(first, Ended(id_, taken))
    asking.wait(1.0)
    waits = [item for _, item in asking.said if isinstance(item, PendingJob) and item.wanted][-1]
    assert [(each.label, each.values) for each in waits.constraints] == [("node", (first,))]
    asking.hear("n1", PlaceTasks(1001, 1, job, "n2" if first == "n1" else "n1", 1))
    second, id_ = asking.asked()[-1]
    assert second != first
    asking.hear(second, Ended(id_, taken))
    assert asking.machine.job_state(job) is State.FAILED
    assert taken.error in asking.machine.job(job).tasks[0].reason


def test_an_unfit_node_is_asked_again_after_pauses_that_grow():
    asking = home(restart_s=1.0, restart_max_s=8.0, retry_max_s=8.0)
    job = asking.submit(attempts_max=1)
    pauses = []
    for order in range(1, 7):
        node, id_ = asking.asked()[-1]
        asking.hear(node, Ended(id_, OUT_OF_REACH))
        excluded_s = asking.now
        while any(each.excluded for each in asking.machine.parts.home.jobs[job].unfit.values()):
            asking.wait(0.5)
        pauses.append(asking.now - excluded_s)
        asking.hear("n1", PlaceTasks(1001, order, job, node, 1))
    assert pauses == [1.0, 2.0, 4.0, 8.0, 8.0, 8.0]


@pytest.mark.parametrize(("on_lost", "state"), [(OnLost.FAIL, State.LOST), (OnLost.REQUEUE, State.PENDING)])
def test_who_was_killed_for_others_runs_again_if_he_may(on_lost, state):
    asking = home()
    job = asking.submit(on_lost=on_lost, attempts_max=1)
    node, id_ = asking.asked()[-1]
    asking.hear(node, Ended(id_, Result(error="killed for others", unfit=True, started_unix_s=1.0)))
    assert asking.machine.job_state(job) is state


def test_a_job_that_may_not_be_started_twice_goes_on_elsewhere_when_it_never_ran():
    asking = home()
    job = asking.submit(on_lost=OnLost.FAIL, attempts_max=1)
    node, id_ = asking.asked()[-1]
    asking.hear(node, Ended(id_, OUT_OF_REACH))
    assert asking.machine.job_state(job) is State.PENDING


def test_a_node_that_gossips_and_does_not_answer_is_given_up():
    asking = home(lost_grace_s=10.0)
    job = asking.submit(attempts_max=1)
    ((silent, id_),) = asking.asked()
    assert f"{silent} has not answered yet" in asking.machine.explain(job, asking.now).summary
    asking.wait(10.5)
    asking.wait(10.5)
    assert f"{silent} could not run it: it did not answer" in asking.machine.explain(job, asking.now).summary
    assert (silent, Stop(id_, "cancelled")) in asking.said
    other = "n2" if silent == "n1" else "n1"
    asking.hear("n1", PlaceTasks(1001, 1, job, other, 1))
    asking.hear(other, Started(asking.asked()[-1][1]))
    assert asking.machine.job_state(job) is State.RUNNING


@pytest.mark.parametrize(("taken", "restarts"), [(False, False), (True, False), (True, True)])
def test_a_node_whose_agent_died_keeps_what_it_took_and_nothing_else(taken, restarts):
    asking = home(lost_grace_s=10.0)
    job = asking.submit()
    ((node, id_),) = asking.asked()
    if taken:
        asking.hear(node, Started(id_))
    if restarts:  # no ledger has a node's answers
        asking.boot()
    asking.give(MemberDown(node))
    for _ in range(3):
        asking.wait(10.5)
    assert (asking.machine.parts.home.job(job).tasks[0].node == node) is taken


def test_only_who_may_be_started_twice_is_taken_from_a_silent_node():
    asking = home(lost_grace_s=10.0)
    job = asking.submit(on_lost=OnLost.FAIL)
    for _ in range(5):
        asking.wait(10.5)
    assert len({id_ for _, id_ in asking.asked()}) == 1
    assert "has not answered yet" in asking.machine.explain(job, asking.now).summary


def test_a_slow_answer_is_an_answer():
    asking = home(lost_grace_s=10.0)
    asking.submit(kind=JobKind.SERVICE)
    node, id_ = asking.asked()[-1]
    asking.wait(9.0)
    asking.hear(node, Admitted(id_.job, ((0, 1),)))
    for _ in range(5):
        asking.wait(10.5)
    assert len({id_ for _, id_ in asking.asked()}) == 1


def test_all_tasks_of_an_array_go_elsewhere():
    cluster = Cluster(nodes=3, run_mean_s=1.0)
    host = cluster.world.hosts["n2"]
    runs = host._run_container

    def lacks(id_):
        host._end_container(id_, OUT_OF_REACH)

    host._run_container = lacks
    job = cluster.submit("n1", replace_spec(array=ArrayRange(0, 11), attempts_max=1))
    cluster.run(60)
    assert cluster.agent("n1").job_state(job) is State.SUCCEEDED
    assert {task.node for task in cluster.agent("n1").job(job).tasks} == {"n1", "n3"}
    host._run_container = runs


def test_a_node_says_for_a_while_what_a_task_lacked_there():
    node = Node()
    node.admit(ID, spec(10))
    node.give(ContainerEnded(ID, OUT_OF_REACH))
    report = own_report(node)
    assert (report.trouble, report.accepting) == (OUT_OF_REACH.error, True)
    node.now += 61
    node.give(ResourcesMeasured(NODE_CAPACITY, NODE_CAPACITY, Resources()))
    assert own_report(node).trouble == ""


# --- clocks


def judged(mine: tuple[int, float], *others: tuple[int, float]) -> int:
    """What a node finds of its clock, given all nodes' numbers and how far their clocks are ahead of the true time."""
    check = ClockCheck(mine[0], patience_s=10.0)
    for now in (90.0, 95.0, 111.0):
        check.measure(now, 1e9 + now + mine[1])
        for number, ahead_s in others:
            said = Report(f"n{number}", number, 1, 1, CAPACITY, CAPACITY, unix_s=int(1e9 + now + ahead_s))
            check.on_report(now, said)
    check.measure(112.0, 1e9 + 112.0 + mine[1])
    return check.off_s


def test_the_clock_that_differs_from_most_is_wrong():
    clocks = [(1, 3600.0), (2, 0.0), (3, 5.0), (4, -5.0)]
    offsets = [judged(mine, *(each for each in clocks if each != mine)) for mine in clocks]
    assert abs(offsets[0] - 3600) < 10
    assert offsets[1:] == [0, 0, 0]


def test_of_two_clocks_the_one_of_the_lower_number_is_believed():
    assert judged((1, -7200.0), (2, 0.0)) == 0
    assert abs(judged((2, 0.0), (1, -7200.0)) - 7200) < 2


def test_three_clocks_that_all_differ_leave_one_node_at_work():
    clocks = [(1, 0.0), (2, 1000.0), (3, 2000.0)]
    offsets = [judged(mine, *(each for each in clocks if each != mine)) for mine in clocks]
    assert [bool(each) for each in offsets] == [False, True, True]


def test_a_node_that_slept_is_not_wrong_for_what_it_hears_late():
    check = ClockCheck(2, patience_s=10.0)
    check.measure(1000.0, 1e9 + 1000)
    for sent_s in range(0, 1000, 10):
        check.on_report(1000.0, Report("n1", 1, 1, sent_s, CAPACITY, CAPACITY, unix_s=int(1e9 + sent_s)))
        check.measure(1000.0, 1e9 + 1000)
    check.on_report(1009.0, Report("n1", 1, 1, 1009, CAPACITY, CAPACITY, unix_s=int(1e9 + 1009)))
    check.measure(1012.0, 1e9 + 1012)
    assert check.off_s == 0


def test_a_clock_set_right_is_right_at_the_next_measurement():
    check = ClockCheck(2, patience_s=10.0)
    for now, ahead_s in ((0.0, 900.0), (1.0, 900.0), (12.0, 900.0), (14.0, 0.0)):
        check.measure(now, 1e9 + now + ahead_s)
        if now < 2:
            check.on_report(now, Report("n1", 1, 1, 1, CAPACITY, CAPACITY, unix_s=int(1e9 + now)))
        if now == 12.0:
            assert check.off_s == 900
    assert check.off_s == 0


def test_a_node_with_a_wrong_clock_gets_nothing_and_does_not_lead():
    asking = home()
    assert asking.machine.leader == "n1"
    trouble = "its clock is 3600 s ahead of most others', which refuse its calls"
    wrong = Report("n1", 1, 1, 10**6, CAPACITY, CAPACITY, accepting=False, trouble=trouble, clock_off_s=3600)
    asking.give(GossipReceived("n1", "report", encode_gossip(wrong)))
    assert asking.machine.leader == "n2"
    asking.submit()
    assert asking.asked()[-1][0] == "n2"
    job = asking.submit(request=Resources(2000, 1 << 20))
    assert f"1 node unfit: n1, {trouble}" in asking.machine.explain(job).summary
    right = replace(wrong, sequence=10**6 + 1, accepting=True, trouble="", clock_off_s=0)
    asking.give(GossipReceived("n1", "report", encode_gossip(right)))
    assert asking.machine.leader == "n1"


def test_the_report_of_a_node_whose_clock_is_off_says_so():
    node = Node()
    for now in (0.0, 1.0, 13.0):
        node.now = now
        node.give(ResourcesMeasured(NODE_CAPACITY, NODE_CAPACITY, Resources(), unix_s=1e9 + now + 3600))
        other = Report("n1", 1, 1, int(now) + 1, CAPACITY, CAPACITY, unix_s=int(1e9 + now))
        node.give(GossipReceived("n1", "report", encode_gossip(other)))
    report = own_report(node)
    assert report.clock_off_s == 3600
    assert not report.accepting
    assert decode_gossip(encode_gossip(report), Report) == report


def test_when_the_leaders_clock_jumps_the_others_go_on_without_it():
    cluster = Cluster(nodes=3, run_mean_s=2.0, lost_grace_s=10.0)
    world = cluster.world
    ahead_s = dict.fromkeys(world.hosts, 0.0)
    deliver = world.network.send

    def send(source, target, payload):
        """As calls are: refused where the clocks of the two differ, while gossip passes."""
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
    waits = cluster.submit("n1")
    cluster.run(30)
    said = cluster.agent("n1").explain(waits).summary
    assert "its home, n1, can't ask others: its clock is 36" in said
    ahead_s["n1"] = 0.0
    cluster.run(60)
    assert cluster.agent("n1").job_state(waits) is State.SUCCEEDED
    assert {cluster.agent(name).leader for name in world.hosts} == {"n1"}
