"""A job that waits may get other dependencies, another partition and other nodes, and is then as if submitted so."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from scheduler.model.errors import InvalidSpec, NotPossible
from scheduler.model.events import GossipReceived, ReleaseJob, SetSetting, UpdateJob
from scheduler.model.gossip import Leads, encode_gossip
from scheduler.model.job import ArrayRange, Constraint, Operator, State
from scheduler.model.messages import OrderDeclined, PlaceGang, PlaceTasks
from scheduler.model.settings import Partition
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import After, Dependency, Queueing
from tests.scheduler.home.test_dependencies import depending, state
from tests.scheduler.home.test_home_properties import Dispatcher
from tests.scheduler.test_whole_cluster import SPEC, Cluster

LONG = 10_000.0
HELD = replace(SPEC, queueing=Queueing(hold=True))
IN_A, IN_B = (Constraint("zone", Operator.IN, (zone,)) for zone in "ab")


def changed(cluster: Cluster, job: int, queueing: dict[str, object], **fields: object) -> UpdateJob:
    spec = cluster.agent("n1").job(job).spec
    return UpdateJob(job, replace(spec, queueing=replace(spec.queueing, **queueing), **fields))


def tell(cluster: Cluster, event: object, seconds: float = 2.0) -> None:
    cluster.world.hosts["n1"].ask(event, lambda _: None)
    cluster.run(seconds)


def refused(cluster: Cluster, event: UpdateJob, error: type[Exception], words: str) -> None:
    before = cluster.agent("n1").job(event.job_id).spec
    with pytest.raises(error, match=words):
        cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), event)
    assert cluster.agent("n1").job(event.job_id).spec == before


def nodes_of(cluster: Cluster, job: int) -> list[str]:
    return sorted(task.node for task in cluster.agent("n1").job(job).tasks if task.state is State.RUNNING)


def test_what_was_met_of_former_dependencies_does_not_count_for_new_ones() -> None:
    cluster = Cluster(run_mean_s=LONG)
    runs, held, other = cluster.submit("n2"), cluster.submit("n2", HELD), cluster.submit("n3", HELD)
    job = cluster.submit("n1", depending(After.AFTER, runs, held))
    cluster.run(2)
    tell(cluster, changed(cluster, job, {"after": (Dependency(kind=After.AFTER, job=other),)}))
    assert state(cluster, job) is State.PENDING
    cluster.world.hosts["n3"].ask(ReleaseJob(other), lambda _: None)
    cluster.run(2)
    assert state(cluster, job) is State.RUNNING


@pytest.mark.parametrize("kind", [After.OK, After.CORRESPONDING])
def test_an_array_without_its_dependency_starts(kind: After) -> None:
    cluster, array = Cluster(run_mean_s=LONG), ArrayRange(0, 1)
    first = cluster.submit("n2", replace(HELD, array=array))
    job = cluster.submit("n1", depending(kind, first, spec=replace(SPEC, array=array)))
    tell(cluster, changed(cluster, job, {"after": ()}))
    assert len(nodes_of(cluster, job)) == 2


def test_a_job_is_not_made_to_wait_for_itself() -> None:
    cluster = Cluster()
    first = cluster.submit("n1", HELD)
    third = cluster.submit("n1", depending(After.OK, cluster.submit("n1", depending(After.OK, first))))
    circle = changed(cluster, first, {"after": (Dependency(kind=After.OK, job=third),)})
    refused(cluster, circle, InvalidSpec, "itself")


def test_a_job_that_moves_leaves_what_its_partition_gave_it_and_keeps_its_own() -> None:
    cluster = Cluster(run_mean_s=LONG)
    tell(cluster, SetSetting("partition/a", Partition(constraints=(IN_A,), priority=5, open=False), 0.0))
    tell(cluster, SetSetting("partition/b", Partition(constraints=(IN_B,), priority=2, time_limit_max_s=LONG), 0.0))
    tell(cluster, SetSetting("partition/theirs", Partition(users=("ben",)), 0.0))
    in_a = replace(SPEC, queueing=Queueing(partition="a"))
    job, bound, late = (cluster.submit("n1", replace(in_a, constraints=own)) for own in ((), (IN_A,), ()))
    refused(cluster, changed(cluster, job, {"partition": "theirs"}), InvalidSpec, "may use")
    refused(cluster, changed(cluster, job, {"partition": "b"}, time_limit_s=2 * LONG), InvalidSpec, "at most")
    for each in (job, bound):
        tell(cluster, changed(cluster, each, {"partition": "b"}))
    spec = cluster.agent("n1").job(job).spec
    assert (spec.priority, spec.time_limit_s, nodes_of(cluster, job)) == (2, LONG, ["n2"])
    assert state(cluster, bound) is State.PENDING
    tell(cluster, SetSetting("partition/a", Partition(constraints=(IN_B,), open=False), 0.0))
    refused(cluster, changed(cluster, late, {"partition": "b"}), NotPossible, "not as it was")


@pytest.mark.parametrize(("before", "after"), [(4, 2), (4, None), (None, 3)])
def test_a_job_that_waits_runs_on_as_many_nodes_as_it_is_given(before: int | None, after: int | None) -> None:
    cluster = Cluster(run_mean_s=LONG)
    job = cluster.submit("n1", replace(SPEC, gang=Gang(nodes=before)) if before else HELD)
    tell(cluster, changed(cluster, job, {}, gang=after and Gang(nodes=after)))
    tell(cluster, ReleaseJob(job))
    assert len(set(nodes_of(cluster, job))) == len(cluster.agent("n1").job(job).tasks) == (after or 1)
    refused(cluster, changed(cluster, job, {}, gang=Gang(nodes=1)), NotPossible, "was given nodes")


def test_an_order_for_what_a_job_was_is_declined() -> None:
    home = Dispatcher()
    home.give(GossipReceived("n1", "leader", encode_gossip(Leads(1001, 1))))
    job = home.submit()
    single = home.machine.job(job).spec
    home.give(UpdateJob(job, replace(single, gang=Gang(nodes=2))))
    said = home.hear("n1", PlaceTasks(1001, 1, job, "n2", 1))
    home.give(UpdateJob(job, single))
    said += home.hear("n1", PlaceGang(1001, 2, job, ("n1", "n2")))
    assert [item.go for _, item in said if isinstance(item, OrderDeclined)] == [1, 2]
    assert not home.asked()
