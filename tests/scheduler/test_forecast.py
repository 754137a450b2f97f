"""Dry runs of jobs and deployments agree with the real requests."""

import pytest
from msgspec.structs import replace

from scheduler.model.job import JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence, PreemptMode, User
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import After, Dependency, Queueing
from scheduler.queries.forecast import Forecast, with_verdict
from scheduler.services.instance_spec import instance_spec
from tests.scheduler.cluster import SPEC, Cluster
from tests.scheduler.queue.tiered_cluster import set_setting, tiered_cluster
from tests.scheduler.queue.tiered_cluster import spec as whole_node
from tests.scheduler.services.service_cluster import ServiceCluster, version


def forecast(cluster: Cluster, spec: JobSpec, owner: str = "user") -> Forecast:
    agent = cluster.agent("n2")
    now = cluster.world.hosts["n2"].clock()
    headroom = cluster.agent(agent.leader).quota_headroom(agent.quota_draws(owner, spec, now))
    return agent.forecast(owner, spec, now, headroom)


@pytest.mark.parametrize("gang", [None, Gang(nodes=2)])
@pytest.mark.parametrize("quota", ["user/user", "licence/solver"])
def test_forecast_reports_a_quota_in_use(quota: str, gang: Gang | None) -> None:
    cluster = Cluster(run_mean_s=1e6)
    tasks = gang.size if gang else 1
    licensed = quota.startswith("licence")
    set_setting(
        cluster,
        quota,
        Licence(count=tasks) if licensed else User(resources_max={"cpu": tasks * SPEC.request.cpu_milli / 1000}),
    )
    cluster.run(5)
    spec = replace(SPEC, gang=gang, queueing=Queueing(licences={"solver": 1} if licensed else {}))
    assert sum(forecast(cluster, spec).places.values()) == tasks
    first = cluster.submit("n3", spec)
    cluster.run(10)
    predicted = forecast(cluster, spec)
    second = cluster.submit("n3", spec)
    cluster.run(10)
    assert [cluster.agent("n3").job_state(job) for job in (first, second)] == [State.RUNNING, State.PENDING]
    assert (predicted.places, predicted.start_in_s) == ({}, None)
    assert predicted.why.quota == cluster.agent("n3").explain(second).quota == quota


def test_forecast_reports_that_a_singleton_waits_for_a_job_of_the_same_name() -> None:
    cluster = Cluster(run_mean_s=1e6)
    singleton = replace(SPEC, queueing=Queueing(singleton=True))
    assert forecast(cluster, singleton).places
    cluster.submit("n2")
    predicted = forecast(cluster, singleton)
    assert (predicted.places, predicted.why.blocks[0].kind) == ({}, "dependency")


def test_forecast_reports_holds_dependencies_and_start_times() -> None:
    cluster = Cluster(run_mean_s=1e6)
    after = (Dependency(kind=After.OK, job=cluster.submit("n2")),)
    for queueing, kind in ((Queueing(hold=True), "hold"), (Queueing(after=after), "dependency")):
        predicted = forecast(cluster, replace(SPEC, queueing=queueing))
        assert (predicted.places, predicted.start_in_s, predicted.why.blocks[0].kind) == ({}, None, kind)
    cluster.run(10)
    satisfied = Queueing(after=(replace(after[0], kind=After.AFTER),))
    assert forecast(cluster, replace(SPEC, queueing=satisfied)).places
    begin = Queueing(begin_unix_s=cluster.world.hosts["n2"].unix() + 600)
    predicted = forecast(cluster, replace(SPEC, queueing=begin))
    assert (predicted.places, predicted.start_in_s) == ({}, pytest.approx(600, abs=5))
    assert len(predicted.expected_nodes) == 1


@pytest.mark.parametrize(("cpu_milli", "fails"), [(100, False), (99_000, True)])
def test_plan_fails_only_if_the_deployment_fails(cpu_milli: int, fails: bool) -> None:
    cluster = ServiceCluster()
    spec = replace(version(1), request=Resources(cpu_milli, version(1).request.memory_bytes))
    plan = cluster.request(cluster.deploy_event(spec, plan=True))
    predicted = cluster.agent("n1").forecast("ana", instance_spec(plan.service, 1), cluster.world.hosts["n1"].clock())
    plan = with_verdict(plan, predicted)
    cluster.request(cluster.deploy_event(spec))
    cluster.advance(20.0)
    assert bool(plan.would_fail) == bool(cluster.show().service.failed) == fails
    assert not plan.warnings


@pytest.mark.parametrize("gang", [None, Gang(nodes=2)])
@pytest.mark.parametrize(
    ("mode", "partition", "preempts"),
    [(PreemptMode.REQUEUE, "high", True), (PreemptMode.REQUEUE, "", False), (PreemptMode.OFF, "high", False)],
)
def test_preemption_cannot_beat_the_forecast(
    mode: PreemptMode, partition: str, preempts: bool, gang: Gang | None
) -> None:
    # At the time of the forecast, the running tasks have not reached their minimum run time.
    cluster = tiered_cluster(mode=mode, run_min_s=20.0)
    for _ in range(2):
        cluster.submit("n1", whole_node(time_limit_s=3600.0))
    cluster.run(10)
    urgent = whole_node(partition, gang=gang)
    predicted = forecast(cluster, urgent)
    job = cluster.submit("n2", urgent)
    cluster.run(40)
    assert (cluster.agent("n2").job_state(job) is State.RUNNING) == predicted.needs_preemption == preempts
    assert predicted.start_in_s == (0 if preempts else pytest.approx(3600, abs=60))
    assert len(set(predicted.expected_nodes)) == (gang.nodes if gang else 1)
