"""Tests for changing the dependencies, partition and node count of a pending job.

The updated job behaves as if it had been submitted with the new values.
"""

import pytest
from msgspec.structs import replace

from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.events import GossipReceived, ReleaseJob, SetSetting, UpdateJob
from scheduler.model.gossip import LeaderStatus, encode_gossip
from scheduler.model.job import ArrayRange, Constraint, Operator, State
from scheduler.model.messages import DirectiveDeclined, PlaceGang, PlaceTasks
from scheduler.model.settings import Partition
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import After, Dependency, Queueing
from tests.scheduler.cluster import SPEC, Cluster
from tests.scheduler.home.dependent_jobs import depending, state
from tests.scheduler.home.harness import Dispatcher

LONG = 10_000.0
HELD = replace(SPEC, queueing=Queueing(hold=True))
IN_A, IN_B = (Constraint("zone", Operator.IN, (zone,)) for zone in "ab")


def make_update(cluster: Cluster, job: int, queueing: dict[str, object], **fields: object) -> UpdateJob:
    spec = cluster.agent("n1").job(job).spec
    return UpdateJob(job, replace(spec, queueing=replace(spec.queueing, **queueing), **fields))


def send_event(cluster: Cluster, event: object, seconds: float = 2.0) -> None:
    cluster.world.hosts["n1"].request(event, lambda _: None)
    cluster.run(seconds)


def assert_refused(cluster: Cluster, event: UpdateJob, error: type[Exception], pattern: str) -> None:
    before = cluster.agent("n1").job(event.job_id).spec
    with pytest.raises(error, match=pattern):
        cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), event)
    assert cluster.agent("n1").job(event.job_id).spec == before


def nodes_of(cluster: Cluster, job: int) -> list[str]:
    return sorted(task.node for task in cluster.agent("n1").job(job).tasks if task.state is State.RUNNING)


def test_met_dependencies_do_not_carry_over_to_new_ones() -> None:
    cluster = Cluster(run_mean_s=LONG)
    runs = cluster.submit("n2")
    held = cluster.submit("n2", HELD)
    other = cluster.submit("n3", HELD)
    job = cluster.submit("n1", depending(After.AFTER, runs, held))
    cluster.run(2)
    send_event(cluster, make_update(cluster, job, {"after": (Dependency(kind=After.AFTER, job=other),)}))
    assert state(cluster, job) is State.PENDING
    cluster.world.hosts["n3"].request(ReleaseJob(other), lambda _: None)
    cluster.run(2)
    assert state(cluster, job) is State.RUNNING


@pytest.mark.parametrize("kind", [After.OK, After.CORRESPONDING])
def test_array_starts_when_its_dependency_is_removed(kind: After) -> None:
    cluster = Cluster(run_mean_s=LONG)
    array = ArrayRange(0, 1)
    first = cluster.submit("n2", replace(HELD, array=array))
    job = cluster.submit("n1", depending(kind, first, spec=replace(SPEC, array=array)))
    send_event(cluster, make_update(cluster, job, {"after": ()}))
    assert len(nodes_of(cluster, job)) == 2


def test_update_rejects_dependency_cycle() -> None:
    cluster = Cluster()
    first = cluster.submit("n1", HELD)
    third = cluster.submit("n1", depending(After.OK, cluster.submit("n1", depending(After.OK, first))))
    cycle = make_update(cluster, first, {"after": (Dependency(kind=After.OK, job=third),)})
    assert_refused(cluster, cycle, InvalidSpec, "itself")


def test_partition_change_replaces_inherited_values_and_keeps_explicit_ones() -> None:
    cluster = Cluster(run_mean_s=LONG)
    send_event(cluster, SetSetting("partition/a", Partition(constraints=(IN_A,), priority=5, open=False), 0.0))
    send_event(
        cluster, SetSetting("partition/b", Partition(constraints=(IN_B,), priority=2, time_limit_max_s=LONG), 0.0)
    )
    send_event(cluster, SetSetting("partition/theirs", Partition(users=("ben",)), 0.0))
    in_a = replace(SPEC, queueing=Queueing(partition="a"))
    job, bound = (cluster.submit("n1", replace(in_a, constraints=own)) for own in ((), (IN_A,)))
    assert_refused(cluster, make_update(cluster, job, {"partition": "theirs"}), InvalidSpec, "may use")
    assert_refused(
        cluster, make_update(cluster, job, {"partition": "b"}, time_limit_s=2 * LONG), InvalidSpec, "at most"
    )
    for job_id in (job, bound):
        send_event(cluster, make_update(cluster, job_id, {"partition": "b"}))
    spec = cluster.agent("n1").job(job).spec
    assert (spec.priority, spec.time_limit_s, nodes_of(cluster, job)) == (2, LONG, ["n2"])
    assert state(cluster, bound) is State.PENDING


@pytest.mark.parametrize("constraints", [(), (IN_B,)], ids=["removed", "replaced"])
@pytest.mark.parametrize("listed", [(), ("a", "b")], ids=["by update", "by list"])
def test_job_leaves_a_partition_that_has_changed(constraints, listed) -> None:
    cluster = Cluster(run_mean_s=LONG)
    send_event(cluster, SetSetting("partition/a", Partition(constraints=(IN_A,), priority=5, open=False), 0.0))
    send_event(cluster, SetSetting("partition/b", Partition(constraints=(IN_B,), open=False), 0.0))
    job = cluster.submit("n1", replace(SPEC, queueing=Queueing(partition="a", partitions=listed)))
    send_event(cluster, SetSetting("partition/a", Partition(constraints=constraints, priority=1, open=False), 0.0))
    send_event(cluster, SetSetting("partition/b", Partition(constraints=(IN_B,), priority=2), 0.0))
    if not listed:
        update = make_update(cluster, job, {"partition": "b"})
        assert cluster.agent("n1").warnings("ana", update.spec, 0.0) == []
        send_event(cluster, update)
    assert nodes_of(cluster, job) == ["n2"]
    spec = cluster.agent("n1").job(job).spec
    assert (spec.priority, spec.constraints) == (2, (IN_B,))


@pytest.mark.parametrize(("before", "after"), [(4, 2), (4, None), (None, 3)])
def test_pending_job_runs_with_updated_node_count(before: int | None, after: int | None) -> None:
    cluster = Cluster(run_mean_s=LONG)
    job = cluster.submit("n1", replace(SPEC, gang=Gang(nodes=before)) if before else HELD)
    send_event(cluster, make_update(cluster, job, {}, gang=after and Gang(nodes=after)))
    send_event(cluster, ReleaseJob(job))
    assert len(set(nodes_of(cluster, job))) == len(cluster.agent("n1").job(job).tasks) == (after or 1)
    assert_refused(
        cluster, make_update(cluster, job, {}, gang=Gang(nodes=1)), OperationNotAllowed, "has already been placed"
    )


def test_placement_for_outdated_spec_is_declined() -> None:
    home = Dispatcher()
    home.handle(GossipReceived("n1", "leader", encode_gossip(LeaderStatus(1001, 1))))
    job = home.submit()
    single = home.machine.job(job).spec
    home.handle(UpdateJob(job, replace(single, gang=Gang(nodes=2))))
    sent = home.receive("n1", PlaceTasks(1001, 1, job, "n2", 1))
    home.handle(UpdateJob(job, single))
    sent += home.receive("n1", PlaceGang(1001, 2, job, ("n1", "n2")))
    assert [item.directive_id for _, item in sent if isinstance(item, DirectiveDeclined)] == [1, 2]
    assert not home.requested_attempts()
