"""Tests that pending jobs report an accurate reason when nodes are unreachable, too few or too small, or when a
dependency does not exist.
"""

import msgspec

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
from tests.scheduler.cluster import replace_spec
from tests.scheduler.home.harness import CAPACITY, MIB, SPEC, Dispatcher


def restarted(home: Dispatcher) -> Dispatcher:
    """Restart the home as the first agent to come back after all agents crashed."""
    home.boot_epoch += 1
    home.machine = Scheduler(home.config, "n9", 9, home.boot_epoch, 0)
    home.apply_outcome(home.machine.restore(home.now, home.now, home.disk))
    return home


def test_tasks_on_node_missing_since_restart_are_rescheduled_after_grace_period():
    home = Dispatcher(lost_grace_s=30.0)
    job = home.submit()
    ((node, id_),) = home.requested_attempts()
    home.receive(node, Started(id_))
    other = "n2" if node == "n1" else "n1"
    restarted(home).up(other)
    home.now += 10
    explanation = home.machine.explain(job, home.now).summary
    assert (
        f"{node} has not been seen since this node's agent started; its tasks will be rescheduled in 20 s"
        in explanation
    )
    home.wait(21)
    assert f"node {node} failed" in home.machine.job(job).tasks[0].reason
    home.receive(other, PlaceTasks(1002, 1, job, other, 1))
    assert home.requested_attempts()[-1][0] == other


def test_node_number_maps_to_its_home_until_reassigned():
    home = Dispatcher()
    assert [restarted(home).machine.home_of(number) for number in (1, 2, 3)] == ["n1", "n2", ""]
    assert {node.name: node.number for node in home.machine.nodes()} == {"n1": 1, "n2": 2, "n9": 9}
    home.up("n1")
    home.handle(MemberFailed("n1"))
    home.handle(MemberForgotten("n1"))
    assert restarted(home).machine.home_of(1) == "n1"
    assert "n1" not in {node.name for node in home.machine.nodes()}, "it is not expected any more"
    home.handle(MemberUp("n7", 1, 1))
    assert restarted(home).machine.home_of(1) == "n7"


def test_expected_node_that_never_returns_is_forgotten_after_a_week():
    home = restarted(Dispatcher())
    home.up("n1")
    home.wait(8 * 86_400)
    assert {node.name for node in home.machine.nodes()} == {"n1", "n9"}
    assert home.machine.home_of(2) == "n2"


def test_dependency_on_unreachable_home_reports_last_known_state():
    home = Dispatcher()
    pending_job = home.submit(queueing=Queueing(after=(Dependency(After.ANY, 5002),)))
    home.receive("n2", WatchedJobStatus(5002, True, 3.0, owner="user"))
    assert "afterany:5002: that job is running" in home.machine.explain(pending_job).summary
    home.handle(MemberFailed("n2"))
    explanation = home.machine.explain(pending_job).summary
    assert "its home node, n2, is unreachable; at its last report, that job was running" in explanation


def test_dependency_reports_unreachable_home_and_unknown_node_number():
    home = Dispatcher()
    pending_job = home.submit(queueing=Queueing(after=(Dependency(After.OK, 5002),)))
    assert "no status received yet from the home node of that job" in home.machine.explain(pending_job).summary
    home.handle(MemberFailed("n2"))
    assert "afterok:5002: its home node, n2, is unreachable" in home.machine.explain(pending_job).summary
    home.up("n2")
    assert "no status received yet from the home node of that job" in home.machine.explain(pending_job).summary
    wrong = Report("n2", 2, 1, 10**9, CAPACITY, CAPACITY, accepting=False, trouble="its clock is wrong", clock_off_s=99)
    home.handle(GossipReceived("n2", "report", encode_gossip(wrong)))
    assert "its home node, n2, cannot be contacted: its clock is wrong" in home.machine.explain(pending_job).summary
    unknown_dependency = replace_spec(queueing=Queueing(after=(Dependency(After.OK, 5077),)))
    (warning,) = home.machine.warnings("user", unknown_dependency, home.now)
    assert warning == "afterok:5077: there is no such job"


def test_unschedulable_job_gets_warning_at_submission():
    home = Dispatcher()

    def warned(**fields: object) -> str:
        return "; ".join(home.machine.warnings("user", replace_spec(**{"request": SPEC.request, **fields}), home.now))

    assert warned() == ""
    assert (
        "insufficient cpu on 2 of 3 nodes (requested 64 cores, at most 1 core free), and 2 of those nodes could "
        "never fit" in warned(request=Resources(64_000, MIB))
    )
    assert warned(gang=Gang(nodes=2)) == ""
    assert "needs 3 nodes at once, but only 2 could run its tasks" in warned(gang=Gang(nodes=3))
    home.handle(MemberFailed("n2"))
    assert "1 node unreachable: n2" in warned(constraints=(Constraint("node", Operator.IN, ("n2",)),))
    assert warned() == ""


def test_request_above_limit_is_reported_at_submission_and_while_pending():
    home = Dispatcher()
    home.handle(SetSetting("licence/matlab", Licence(count=2), 0.0))
    home.handle(SetSetting("user/user", User(resources_max={"cpu": 0.15}), 0.0))
    greedy = {"request": SPEC.request, "queueing": Queueing(licences={"matlab": 3})}
    explanation = "the job requests 3 matlab licences, but the cluster has only 2"
    assert home.machine.warnings("user", replace_spec(**greedy), home.now) == [explanation]
    assert explanation in home.machine.explain(home.submit(**greedy)).summary
    wide = replace_spec(request=SPEC.request, gang=Gang(nodes=2))
    assert home.machine.warnings("user", wide, home.now) == [
        "the job requests 0.2 cores, but the limit of user user is 0.15 cores"
    ]


def test_full_cluster_causes_no_warning():
    home = Dispatcher()
    for name in ("n1", "n2"):
        full = Report(name, int(name[1:]), 1, 10**9, CAPACITY, CAPACITY, committed=CAPACITY)
        home.handle(GossipReceived(name, "report", encode_gossip(full)))
    assert home.machine.warnings("user", replace_spec(request=SPEC.request), home.now) == []


def test_quota_reason_states_limit_or_excessive_request():
    home = Dispatcher()
    home.handle(SetSetting("licence/matlab", Licence(count=2), 0.0))
    home.handle(SetSetting("user/user", User(resources_max={"cpu": 1}), 0.0))
    for count, quota, reason in (
        (1, "user/user", "the quota of user user is exhausted (limit: 1 core)"),
        (3, "licence/matlab", "the job requests 3 matlab licences, but the cluster has only 2"),
    ):
        job_id = home.submit(request=SPEC.request, queueing=Queueing(licences={"matlab": count}))
        job = home.machine._parts.home.jobs[job_id]
        job.queue_status = msgspec.structs.replace(job.queue_status, quota=quota)
        explanation = home.machine.explain(job_id)
        assert explanation.quota_reason == reason
        assert reason in explanation.summary
        assert ("exhausted" in explanation.summary) == (count == 1)
