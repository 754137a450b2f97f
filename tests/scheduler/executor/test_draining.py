"""Tests for draining a node.

Services migrate immediately. Batch tasks migrate at the deadline, if there is one. The drain survives agent restarts.
"""

import msgspec

from scheduler.model.events import Drain, SetAccepting
from scheduler.model.job import Constraint, JobKind, OnLost, Operator, State
from scheduler.model.resources import Resources
from tests.scheduler.cluster import SPEC, Cluster


def placement(cluster: Cluster, job: int) -> tuple[str, int, State]:
    (task,) = cluster.agent(f"n{job % 1000}").job(job).tasks
    return task.node, task.attempt, task.state


def drain(cluster: Cluster, node: str, deadline_s: float | None) -> None:
    host = cluster.world.hosts[node]
    host.post(Drain(deadline_s, host.unix()))


def test_services_migrate_immediately_and_batch_tasks_at_deadline() -> None:
    cluster = Cluster(nodes=3, run_mean_s=5000.0)
    for name in ("n2", "n3"):
        cluster.world.hosts[name].post(SetAccepting(False))
    cluster.run(1)
    service = cluster.submit("n2", msgspec.structs.replace(SPEC, kind=JobKind.SERVICE))
    batch = cluster.submit("n3")
    fixed = cluster.submit("n3", msgspec.structs.replace(SPEC, on_lost=OnLost.FAIL))
    cluster.run(1)
    assert {placement(cluster, job)[0] for job in (service, batch, fixed)} == {"n1"}
    for name in ("n2", "n3"):
        cluster.world.hosts[name].post(SetAccepting(True))
    drain(cluster, "n1", 30.0)
    cluster.run(15)
    assert placement(cluster, service)[0] != "n1"
    assert placement(cluster, service)[1:] == (2, State.RUNNING)
    assert placement(cluster, batch) == ("n1", 1, State.RUNNING)
    cluster.run(30)
    assert placement(cluster, batch)[0] != "n1"
    assert placement(cluster, batch)[1:] == (2, State.RUNNING)
    assert placement(cluster, fixed)[1:] == (1, State.LOST)
    (report,) = [node.report for node in cluster.agent("n2").nodes() if node.name == "n1"]
    assert report is not None
    assert (report.draining, report.accepting, report.containers) == (True, False, 0)


def test_drain_without_deadline_lets_batch_tasks_finish() -> None:
    cluster = Cluster(run_mean_s=20.0)
    batch = cluster.submit("n3")
    cluster.run(1)
    node = placement(cluster, batch)[0]
    drain(cluster, node, None)
    cluster.run(200)
    assert placement(cluster, batch) == (node, 1, State.SUCCEEDED)


def test_drain_and_deadline_survive_agent_restart() -> None:
    cluster = Cluster(run_mean_s=5000.0)
    batch = cluster.submit("n3")
    cluster.run(1)
    node = placement(cluster, batch)[0]
    drain(cluster, node, 30.0)
    cluster.run(5)
    cluster.world.hosts[node].crash()
    cluster.world.hosts[node].start()
    cluster.run(10)
    assert placement(cluster, batch) == (node, 1, State.RUNNING)
    cluster.run(30)
    assert placement(cluster, batch)[0] != node
    cluster.world.hosts[node].post(SetAccepting(True))
    cluster.run(1)
    (report,) = [status.report for status in cluster.agent("n1").nodes() if status.name == node]
    assert report is not None
    assert (report.draining, report.accepting) == (False, True)


def reported_error(cluster: Cluster, node: str) -> str:
    """Return the error in `node`'s report, as received by n1."""
    return next(
        status.report.trouble for status in cluster.agent("n1").nodes() if status.name == node and status.report
    )


def test_draining_node_reports_unreachable_home_that_blocks_migration() -> None:
    cluster = Cluster(run_mean_s=5000.0, lost_grace_s=2.0)
    cluster.world.hosts["n1"].post(SetAccepting(False))
    cluster.world.hosts["n3"].post(SetAccepting(False))
    cluster.run(1)
    service = cluster.submit("n3", msgspec.structs.replace(SPEC, kind=JobKind.SERVICE))
    cluster.run(1)
    assert placement(cluster, service)[0] == "n2"
    cluster.world.hosts["n3"].lose_power()
    cluster.run(10)
    drain(cluster, "n2", None)
    cluster.run(10)
    assert reported_error(cluster, "n2") == "1 task cannot be moved: its home node is unreachable: n3"
    cluster.world.hosts["n1"].post(SetAccepting(True))
    cluster.world.hosts["n3"].power_on()
    cluster.run(30)
    assert reported_error(cluster, "n2") == ""
    assert placement(cluster, service)[0] != "n2"


def test_migration_request_is_retried_until_home_responds() -> None:
    cluster = Cluster(run_mean_s=5000.0)
    service = cluster.submit("n3", msgspec.structs.replace(SPEC, kind=JobKind.SERVICE))
    cluster.run(1)
    node = placement(cluster, service)[0]
    assert node != "n3"
    cluster.world.hosts["n3"].crash()
    drain(cluster, node, None)
    cluster.run(20)
    cluster.world.hosts["n3"].start()
    cluster.run(20)
    assert placement(cluster, service)[0] != node


def test_drain_reason_is_gossiped_until_uncordon() -> None:
    cluster = Cluster(nodes=2)

    def gossiped_reason() -> tuple[str, str, int]:
        cluster.run(15)
        (report,) = [node.report for node in cluster.agent("n2").nodes() if node.name == "n1"]
        assert report is not None
        return report.closed_for

    cluster.world.hosts["n1"].post(Drain(None, 1000.0, "ops", "a fan is broken"))
    assert gossiped_reason() == ("a fan is broken", "ops", 1000)
    cluster.world.hosts["n1"].crash()
    cluster.world.hosts["n1"].start()
    assert gossiped_reason() == ("a fan is broken", "ops", 1000)
    cluster.world.hosts["n1"].post(SetAccepting(True))
    assert gossiped_reason() == ("", "", 0)


def test_services_that_cannot_migrate_are_identified_before_drain() -> None:
    """Each service would fit on another node, but not all of them together."""
    cluster = Cluster(nodes=2, run_mean_s=5000.0)
    cluster.world.hosts["n2"].post(SetAccepting(False))
    cluster.run(1)
    agent = cluster.agent("n1")
    third = msgspec.structs.replace(SPEC, request=Resources(300, 1 << 20), kind=JobKind.SERVICE)
    services = [cluster.submit("n1", third) for _ in range(3)]
    cluster.world.hosts["n2"].post(SetAccepting(True))
    cluster.run(1)
    assert agent.stranded_services(cluster.world.hosts["n1"].clock()) == []
    cluster.submit("n2", msgspec.structs.replace(third, constraints=(Constraint("zone", Operator.IN, ("b",)),)))
    cluster.run(1)
    claims = agent._parts.view.claims()
    (stranded,) = agent.stranded_services(cluster.world.hosts["n1"].clock())
    assert stranded.id.job in services
    assert agent._parts.view.claims() == claims
