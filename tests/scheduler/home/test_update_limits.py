"""An update cannot give a job what its submission could not have."""

import pytest
from msgspec.structs import replace

from scheduler.model.events import CancelJob, HoldJob, ReleaseJob, RequeueJob, SetSetting, UpdateJob
from scheduler.model.job import JobKind
from scheduler.model.settings import Account, Partition, Qos, User
from scheduler.model.spec.queueing import Queueing
from tests.scheduler.cluster import Cluster
from tests.scheduler.home.submissions import request, sized


@pytest.mark.parametrize("kind", list(JobKind))
def test_update_cannot_remove_the_time_limit_of_a_limited_user(kind: JobKind) -> None:
    cluster = Cluster(run_mean_s=1e9)
    request(cluster, "n1", SetSetting("user/user", User(job_time_max_s=120.0), 0.0))
    job = cluster.submit("n1", sized(10, kind=kind, time_limit_s=60.0, queueing=Queueing(hold=True)))
    request(
        cluster, "n1", UpdateJob(job, replace(cluster.agent("n1").job(job).spec, time_limit_s=None), operator=False)
    )
    assert cluster.agent("n1").job(job).spec.time_limit_s == 120.0


def test_update_cannot_move_a_job_past_a_limit_on_unfinished_jobs() -> None:
    cluster = Cluster(run_mean_s=1e9)
    request(cluster, "n1", SetSetting("qos/few", Qos(user_submitted_jobs_max=1), 0.0))
    for name, qos in (("debug", "few"), ("batch", "")):
        request(cluster, "n1", SetSetting(f"partition/{name}", Partition(qos=qos), 0.0))
    jobs = [cluster.submit("n1", sized(10, queueing=Queueing(partition="batch", hold=True))) for _ in range(2)]
    for job in jobs:
        spec = cluster.agent("n1").job(job).spec
        moved = replace(spec, queueing=replace(spec.queueing, partition="debug"))
        request(cluster, "n1", UpdateJob(job, moved, operator=False))
    assert [cluster.agent("n1").job(job).spec.queueing.partition for job in jobs] == ["debug", "batch"]


def test_usage_by_job_stays_with_the_account_that_the_job_has_left() -> None:
    cluster = Cluster(run_mean_s=1e9)
    for name in "ab":
        request(cluster, "n1", SetSetting(f"account/{name}", Account(), 0.0))
    job = cluster.submit("n1", sized(1000, queueing=Queueing(account="a")))
    cluster.run(20)
    request(cluster, "n1", HoldJob(job))
    request(cluster, "n1", RequeueJob(job))
    spec = cluster.agent("n1").job(job).spec
    request(cluster, "n1", UpdateJob(job, replace(spec, queueing=replace(spec.queueing, account="b"))))
    request(cluster, "n1", ReleaseJob(job))
    cluster.run(50)
    request(cluster, "n1", CancelJob(job, 0.0))
    cluster.world.hosts["n1"].crash()
    cluster.world.hosts["n1"].start()
    home = cluster.agent("n1")._parts.home
    by_job = {row.account: row.used.core_ms for row in home.usage.of_jobs(home.jobs)}
    assert by_job == {row.account: row.used.core_ms for row in home.usage.rows()}
    assert 0 < by_job["a"] < by_job["b"]
