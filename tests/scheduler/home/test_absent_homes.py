"""Nothing waits without a true reason: for nodes that are away, too few or too small, and for jobs of nobody."""

from __future__ import annotations

from scheduler import Scheduler
from scheduler.model.events import GossipReceived, MemberFailed, MemberForgotten, MemberUp, SetSetting
from scheduler.model.gossip import encode_gossip
from scheduler.model.job import Constraint, Operator
from scheduler.model.messages import PlaceTasks, Started, WatchedJobStatus
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence, User
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import After, Dependency, Queueing
from tests.scheduler.home.test_home_properties import CAPACITY, MIB, SPEC, Dispatcher
from tests.scheduler.test_whole_cluster import replace_spec


def restarted(home: Dispatcher) -> Dispatcher:
    """All agents died; this one is the first that is back."""
    home.boot_epoch += 1
    home.machine = Scheduler(home.config, "n9", 9, home.boot_epoch, 0)
    home.take(home.machine.restore(home.now, home.now, home.disk))
    return home


def test_tasks_on_a_node_that_never_returns_start_elsewhere_after_the_same_grace_as_a_failed_ones():
    home = Dispatcher(lost_grace_s=30.0)
    job = home.submit()
    ((node, id_),) = home.asked()
    home.hear(node, Started(id_))
    other = "n2" if node == "n1" else "n1"
    restarted(home).up(other)
    home.now += 10
    said = home.machine.explain(job, home.now).summary
    assert f"{node} has not been heard of since this node's agent started; tasks there start elsewhere in 20 s" in said
    home.wait(21)
    assert f"{node} is lost" in home.machine.job(job).tasks[0].reason
    home.hear(other, PlaceTasks(1002, 1, job, other, 1))
    assert home.asked()[-1][0] == other


def test_the_home_of_every_number_is_remembered_until_another_has_it():
    home = Dispatcher()
    assert [restarted(home).machine.home_of(number) for number in (1, 2, 3)] == ["n1", "n2", ""]
    assert {node.name: node.number for node in home.machine.nodes()} == {"n1": 1, "n2": 2, "n9": 9}
    home.up("n1")
    home.give(MemberFailed("n1"))
    home.give(MemberForgotten("n1"))
    assert restarted(home).machine.home_of(1) == "n1"
    assert "n1" not in {node.name for node in home.machine.nodes()}, "it is not expected any more"
    home.give(MemberUp("n7", 1, 1))
    assert restarted(home).machine.home_of(1) == "n7"


def test_who_is_expected_in_vain_is_forgotten_after_a_week():
    home = restarted(Dispatcher())
    home.up("n1")
    home.wait(8 * 86_400)
    assert {node.name for node in home.machine.nodes()} == {"n1", "n9"}
    assert home.machine.home_of(2) == "n2"


def test_of_a_job_whose_home_is_away_it_is_said_what_was_known_and_not_that_it_runs():
    home = Dispatcher()
    waits = home.submit(queueing=Queueing(after=(Dependency(After.ANY, 5002),)))
    home.hear("n2", WatchedJobStatus(5002, True, 3.0))
    assert "afterany:5002: that job is running" in home.machine.explain(waits).summary
    home.give(MemberFailed("n2"))
    said = home.machine.explain(waits).summary
    assert "its home, n2, is not in reach; when it was last heard of, that job was running" in said


def test_a_dependency_names_the_home_that_is_away_and_a_number_that_nobody_has():
    home = Dispatcher()
    waits = home.submit(queueing=Queueing(after=(Dependency(After.OK, 5002),)))
    assert "nothing heard from the home of that job yet" in home.machine.explain(waits).summary
    home.give(MemberFailed("n2"))
    assert "afterok:5002: its home, n2, is not in reach" in home.machine.explain(waits).summary
    home.up("n2")
    assert "nothing heard from the home of that job yet" in home.machine.explain(waits).summary
    wrong = Report("n2", 2, 1, 10**9, CAPACITY, CAPACITY, accepting=False, trouble="its clock is wrong", clock_off_s=99)
    home.give(GossipReceived("n2", "report", encode_gossip(wrong)))
    assert "its home, n2, can't be asked: its clock is wrong" in home.machine.explain(waits).summary
    nobodys = replace_spec(queueing=Queueing(after=(Dependency(After.OK, 5077),)))
    (warning,) = home.machine.warnings("user", nobodys, home.now)
    assert warning == "afterok:5077: there is no such job"


def test_what_no_node_could_ever_take_is_told_at_submission():
    home = Dispatcher()

    def warned(**facts: object) -> str:
        return "; ".join(home.machine.warnings("user", replace_spec(**{"request": SPEC.request, **facts}), home.now))

    assert warned() == ""
    assert "cpu is short on 2 of 3 nodes (asks 64 cores, at best 1 core free), 2 of them could never take it" in warned(
        request=Resources(64_000, MIB)
    )
    assert warned(gang=Gang(nodes=2)) == ""
    assert "it asks for 3 nodes at once, only 2 could take its share" in warned(gang=Gang(nodes=3))
    home.give(MemberFailed("n2"))
    assert "1 node not in reach: n2" in warned(constraints=(Constraint("node", Operator.IN, ("n2",)),))
    assert warned() == ""


def test_what_asks_for_more_than_its_limits_is_told_so_at_submission_and_while_it_waits():
    home = Dispatcher()
    home.give(SetSetting("licence/matlab", Licence(count=2), 0.0))
    home.give(SetSetting("user/user", User(cpu_milli_max=150), 0.0))
    greedy = {"request": SPEC.request, "queueing": Queueing(licences={"matlab": 3})}
    said = "it asks for 3, and the limit of licence matlab is 2"
    assert home.machine.warnings("user", replace_spec(**greedy), home.now) == [said]
    assert said in home.machine.explain(home.submit(**greedy)).summary
    wide = replace_spec(request=SPEC.request, gang=Gang(nodes=2))
    assert home.machine.warnings("user", wide, home.now) == [
        "it asks for 0.2 cores, and the limit of user user is 0.15 cores"
    ]


def test_a_full_cluster_is_no_reason_for_a_warning():
    home = Dispatcher()
    for name in ("n1", "n2"):
        full = Report(name, int(name[1:]), 1, 10**9, CAPACITY, CAPACITY, committed=CAPACITY)
        home.give(GossipReceived(name, "report", encode_gossip(full)))
    assert home.machine.warnings("user", replace_spec(request=SPEC.request), home.now) == []
