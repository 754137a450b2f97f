"""A plan for a live cluster leaves the services their resources."""

import pytest
from msgspec.structs import replace

import sim
from scheduler.home.history import EndedTask
from scheduler.model.job import ArrayRange, JobKind
from sim.purchase.live import batch_capacity, service_replicas, service_trend, unserved_jobs
from sim.replay.workload import DAY_S
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace
from tests.sim.planning.live_cluster import Cluster


def test_running_services_reduce_the_capacity_for_batch_jobs() -> None:
    cluster = Cluster(2)
    cluster.submit("web", cores=3, kind=JobKind.SERVICE)
    cluster.submit("batch", cores=1)
    nodes, _ = batch_capacity(cluster.snapshot(), Findings("live"))
    assert nodes.processors == 5


def test_overcommit_increases_the_capacity_for_batch_jobs() -> None:
    nodes, _ = batch_capacity(Cluster(2, cpu_ratio_permille=1500).snapshot(), Findings("live"))
    assert nodes.processors == 12


def test_pending_jobs_are_demand() -> None:
    cluster = Cluster(1)
    for name in ("running", "pending"):
        cluster.submit(name, cores=3, time_limit_s=600.0)
    assert [(job.need, job.limit_s) for job in unserved_jobs(cluster.snapshot(), [], 0.0)] == [(3, 600)]


def test_trend_of_services_continues_their_recorded_growth() -> None:
    live = Cluster(1).snapshot()
    first = EndedTask(
        job=1, index=0, name="web", owner="ann", account="", kind="service", state="cancelled", node="n1", attempt=1,
        exit_code=None, submitted_unix_s=0, started_unix_s=1, ended_unix_s=live.taken_unix_s + 1, time_limit_s=None,
        cpu_milli=1000, memory_bytes=0, gang=0, cpu_ns=0, memory_peak_bytes=0,
    )  # fmt: skip
    one_per_day = [replace(first, submitted_unix_s=live.taken_unix_s - day * DAY_S) for day in range(61)]
    assert service_trend(live, one_per_day, 2, 0.9) == pytest.approx(1.0, abs=0.01)
    assert service_trend(live, one_per_day[:10], 2, 0.9) is None


def services_plan(cores: dict[str, int], replicas: int = 1, failures=None, **options) -> int:
    """Return the number of nodes to add to two with four cores each."""
    cluster = Cluster(2)
    findings = Findings("live")
    for name, count in cores.items():
        cluster.submit(name, cores=count, kind=JobKind.SERVICE, array=ArrayRange(1, replicas) if replicas > 1 else None)
    live = cluster.snapshot()
    no_jobs = BatchTrace(sim.Workload("history"), 0, findings, {})
    today = sim.Scenario(no_jobs, batch_capacity(live, findings, has_jobs=False)[0], services=service_replicas(live))
    request = sim.PurchaseRequest([sim.parse_offer("new:cpu=4,memory=8G,price=1")], **options)
    plan = sim.plan_purchase(today, request, failures)
    assert plan.meets_targets
    return plan.recommendation.add.get("new", 0)


def test_cluster_without_batch_jobs_is_planned_for_its_services() -> None:
    assert services_plan({"a": 3, "b": 3}) == 0
    assert services_plan({"a": 3, "b": 3, "pending": 3}) == 1
    assert services_plan({"a": 3, "b": 3}, retire=["n1"]) == 1
    assert services_plan({"a": 3, "b": 3}, failures=(30 * DAY_S, 3600)) == 1
    assert services_plan({"a": 3, "b": 3, "pending": 2}, failures=(30 * DAY_S, 3600)) == 2


def test_services_grow_by_whole_replicas_or_by_size() -> None:
    assert services_plan({"a": 3}, replicas=2, service_growth=0.1) == 1
    assert services_plan({"a": 3, "b": 3}, service_growth=0.3) == 0
    assert services_plan(dict.fromkeys("abcd", 2), service_growth=0.1) == 2
