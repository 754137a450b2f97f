"""Parts of GPUs and GPUs of a minimum size in a simulated cluster, whose checker judges every container's GPUs."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from scheduler.model.errors import InvalidSpec
from scheduler.model.events import CancelJob
from scheduler.model.gpus import Gpu, GpuNeed
from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.row_sizes import joined
from scheduler.model.settings import Partition, Preemption, PreemptMode, Qos, Ranking, User
from scheduler.model.spec.gang import Gang, GangAmount
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec.rows import Rows, RowSizes
from scheduler.model.task import Allocation
from scheduler.model.validate import validate
from scheduler.settings.submit_rule import submission_of
from sim.faults.gpus import SHARING
from tests.scheduler.cluster import MIB, Cluster, replace_spec
from tests.scheduler.queue.tiered_cluster import set_setting

GIB = 1 << 30
LARGE = Gpu("", "large", 80 * GIB)
SMALL = Gpu("", "small", 16 * GIB)
SLICE = Gpu("", "slice", 10 * GIB, is_slice=True)
FOREVER_S = 1e9


def job(gib: int = 0, gpus: int = 0, partition: str = "", milli: int = 0, type: str = "", **fields: object) -> JobSpec:
    extra = (("gpu", gpus), *([(f"gpu/{type}", gpus)] if type else ())) if gpus else ()
    need = GpuNeed(gib * GIB, milli, "" if gpus else type)
    defaults = {"queueing": Queueing(partition=partition), "stop_grace_s": 0.1}
    return replace_spec(request=Resources(10, 8 * MIB, extra), gpu=need, **defaults | fields)


def cluster_of(*hosts: Sequence[Gpu]) -> Cluster:
    return Cluster(nodes=len(hosts), run_mean_s=FOREVER_S, gpus=hosts)


def running(cluster: Cluster) -> list[tuple[str, Allocation]]:
    cluster.run(3)
    hosts = cluster.world.hosts.values()
    return [(host.name, one.allocation) for host in hosts for one in host.containers.values() if one.result is None]


def places(cluster: Cluster) -> dict[int, str]:
    return {task.id.job: f"{node}:{','.join(task.gpus)}" for node, task in running(cluster)}


def cancel(cluster: Cluster, job_id: int) -> None:
    cluster.world.hosts[f"n{job_id % 1000}"].request(CancelJob(job_id, 0.0), lambda _: None)
    cluster.run(1)


def reason(cluster: Cluster, job_id: int) -> str:
    return cluster.agent(f"n{job_id % 1000}").explain(job_id, cluster.world.kernel.now).summary


@pytest.mark.parametrize("hosts", [[(LARGE, LARGE), (), ()], [(), (LARGE,), (LARGE,)]])
@pytest.mark.parametrize("spec", [job(8), job(milli=100)])
@pytest.mark.parametrize("homes", [["n1"], ["n1", "n2", "n3"], []])
def test_sixteen_tenths_run_on_two_gpus(hosts: list[tuple[Gpu, ...]], spec: JobSpec, homes: list[str]) -> None:
    cluster = cluster_of(*hosts)
    if not homes:
        cluster.submit("n2", replace(spec, array=ArrayRange(0, 15)))
    for number in range(16 if homes else 0):
        cluster.submit(homes[number % len(homes)], spec)
    assert [task.gpu_part_bytes for _, task in running(cluster)] == [8 * GIB] * 16


def test_large_array_fills_the_gpus_and_no_more() -> None:
    cluster = cluster_of((LARGE, SMALL), (SMALL,))
    cluster.submit("n2", job(7, array=ArrayRange(0, 199)))
    assert len(running(cluster)) == 11 + 2 + 2


def test_part_takes_the_fullest_gpu_and_keeps_the_others_whole() -> None:
    cluster = cluster_of((LARGE, LARGE, LARGE))
    jobs = [cluster.submit("n1", spec) for spec in (job(50), job(60), job(20), job(25), job(gpus=1))]
    assert [places(cluster)[id_] for id_ in jobs] == ["n1:0", "n1:1", "n1:1", "n1:0", "n1:2"]


def test_part_prefers_the_node_with_a_shared_gpu() -> None:
    cluster = cluster_of((LARGE,), (LARGE, LARGE, LARGE))
    whole = cluster.submit("n1", job(gpus=1))
    first = cluster.submit("n1", job(10))
    cancel(cluster, whole)
    second = cluster.submit("n1", job(10))
    assert places(cluster) == {first: "n2:0", second: "n2:0"}


def test_smallest_sufficient_gpu_is_used() -> None:
    cluster = cluster_of((LARGE, SMALL, LARGE, SMALL))
    jobs = [cluster.submit("n1", spec) for spec in (job(4), job(gpus=1), job(20, gpus=1), job(17))]
    assert [places(cluster)[id_] for id_ in jobs] == ["n1:1", "n1:3", "n1:0", "n1:2"]


def test_whole_gpus_wait_for_their_size() -> None:
    cluster = cluster_of((LARGE, SMALL))
    first, second = (cluster.submit("n1", job(20, gpus=1)) for _ in range(2))
    assert places(cluster) == {first: "n1:0"}
    assert "insufficient gpu-memory on 1 of 1 nodes (requested 20G, at most 16G free)" in reason(cluster, second)
    cancel(cluster, first)
    assert places(cluster) == {second: "n1:0"}


def test_waiting_jobs_have_true_reasons() -> None:
    cluster = cluster_of((LARGE,))
    jobs = [cluster.submit("n1", spec) for spec in (job(60), job(30), job(gpus=1), job(milli=500), job(81))]
    cluster.run(3)
    part, whole, fraction, oversized = (reason(cluster, id_) for id_ in jobs[1:])
    assert "gpu-memory on 1 of 1 nodes (requested 30G, at most 20G free)" in part
    assert "gpu on 1 of 1 nodes (requested 1, at most 0 free)" in whole
    assert "(requested 50%, at most 25% free)" in fraction
    assert "never" not in part + whole + fraction
    assert "share_gpus" not in part
    assert "could never fit" in oversized
    explanation = cluster.agent("n1").explain(jobs[-1], cluster.world.kernel.now)
    assert (
        explanation.unschedulable == "the job requests 81G on one GPU, and the largest suitable GPU of any node has 80G"
    )


@pytest.mark.parametrize("gpu", [Gpu(""), replace(LARGE, is_shareable=False), SLICE])
def test_gpu_gives_no_parts(gpu: Gpu) -> None:
    cluster = cluster_of((gpu,))
    parts = [cluster.submit("n1", spec) for spec in (job(1), job(milli=1))]
    assert not running(cluster)
    reasons = {cluster.agent("n1").explain(part, cluster.world.kernel.now).unschedulable for part in parts}
    assert reasons == {"no node has a GPU that this job can share"}


def test_slice_is_given_only_on_request() -> None:
    cluster = cluster_of((SLICE, LARGE))
    first, _, sliced = (cluster.submit("n1", spec) for spec in (job(gpus=1), job(gpus=1), job(gpus=1, type="slice")))
    assert places(cluster) == {first: "n1:1", sliced: "n1:0"}


def test_several_gpus_are_linked() -> None:
    gpus = [replace(LARGE, distances={str(other): other != (own + 2) % 4 for other in range(4)}) for own in range(4)]
    cluster = cluster_of(gpus)
    cluster.submit("n1", job(gpus=2))
    assert list(places(cluster).values()) == ["n1:0,2"]


@pytest.mark.parametrize(
    ("first", "second", "count"), [("", "", 1), (SHARING, "", 1), ("", SHARING, 1), (SHARING, SHARING, 2)]
)
def test_users_share_only_if_both_partitions_allow_it(first: str, second: str, count: int) -> None:
    cluster = cluster_of((), (LARGE,))
    set_setting(cluster, f"partition/{SHARING}", Partition(share_gpus=True))
    cluster.submit("n1", job(8, partition=first), owner="ana")
    cluster.run(3)
    waiting = cluster.submit("n1", job(8, partition=second), owner="ben")
    assert len(running(cluster)) == count
    assert cluster.agent("n1").job(waiting).tasks[0].attempt == count - 1  # A refusal would use an attempt.
    assert ("needs share_gpus=true" in reason(cluster, waiting)) == (count == 1)


def test_waiting_part_follows_its_partition() -> None:
    cluster = cluster_of((), (LARGE,))
    set_setting(cluster, f"partition/{SHARING}", Partition(share_gpus=True))
    blocker = cluster.submit("n1", job(50, partition=SHARING), owner="ana")
    first = cluster.submit("n1", job(8, partition=SHARING), owner="ana")
    second = cluster.submit("n1", job(40, partition=SHARING), owner="ben")
    set_setting(cluster, f"partition/{SHARING}", Partition())
    cancel(cluster, blocker)
    assert list(places(cluster)) == [first]
    assert "insufficient gpu-memory" in reason(cluster, second)
    set_setting(cluster, f"partition/{SHARING}", Partition(share_gpus=True))
    assert list(places(cluster)) == [first, second]


def test_parts_survive_a_restart_and_a_cordon() -> None:
    cluster = cluster_of((LARGE, LARGE))
    host = cluster.world.hosts["n1"]
    first = cluster.submit("n1", job(50))
    host.withdraw_gpu("0", has_failed=False)
    host.crash()
    host.start()
    cluster.run(3)
    whole = cluster.submit("n1", job(gpus=1))
    small, _ = cluster.submit("n1", job(30)), cluster.submit("n1", job(31))
    assert places(cluster) == {first: "n1:0", whole: "n1:1"}
    assert "never" not in reason(cluster, small)
    host.restore_gpus()
    assert places(cluster) == {first: "n1:0", whole: "n1:1", small: "n1:0"}


@pytest.mark.parametrize("large", [job(gpus=1), job(gpus=2), job(50, gpus=1), job(70)])
def test_stream_of_parts_does_not_starve_a_large_job(large: JobSpec) -> None:
    cluster = cluster_of((), (LARGE, LARGE))
    waiting = 0
    for second in range(0, 60, 2):
        cluster.submit("n2", job(20, time_limit_s=20.0 + second % 7))
        cluster.run(1.9)
        if second == 20:
            waiting = cluster.submit("n1", replace(large, time_limit_s=1000.0))
    assert waiting in places(cluster)


def test_short_part_is_backfilled_on_a_reserved_gpu() -> None:
    cluster = cluster_of((LARGE,))
    first = cluster.submit("n1", job(8, time_limit_s=100.0))
    cluster.submit("n1", job(gpus=1, time_limit_s=100.0))
    _, short = (cluster.submit("n1", job(8, time_limit_s=limit_s)) for limit_s in (200.0, 30.0))
    assert list(places(cluster)) == [first, short]


def test_preemption_empties_one_gpu() -> None:
    cluster = cluster_of((), (LARGE, LARGE))
    set_setting(cluster, "partition/high", Partition(tier=10))
    set_setting(cluster, "preemption/default", Preemption(mode=PreemptMode.REQUEUE, run_min_s=0.0, patience_s=1.0))
    cluster.submit("n1", job(20, array=ArrayRange(0, 7)))
    cluster.run(15)
    whole = cluster.submit("n1", job(gpus=1, partition="high"))
    cluster.run(30)
    assert whole in places(cluster)
    assert len(running(cluster)) == 1 + 4
    assert len(cluster.world.checks.started) == 8 + 1


def test_gang_of_parts() -> None:
    cluster = cluster_of((LARGE,), (LARGE,))
    cluster.submit("n1", job(40, gang=Gang(nodes=2, tasks_per_node=2)))
    assert [node for node, _ in running(cluster)] == ["n1", "n1", "n2", "n2"]


@pytest.mark.parametrize("spec", [job(20), job(milli=250), job(20, type="large")])
@pytest.mark.parametrize(("limit", "count"), [(0, 0), (1, 4), (2, 8)])
def test_quota_counts_fractions(spec: JobSpec, limit: int, count: int) -> None:
    cluster = cluster_of((), (LARGE, LARGE, LARGE))
    set_setting(cluster, "user/user", User(resources_max={"gpu/large" if spec.gpu.type else "gpu": limit}))
    cluster.run(15)
    cluster.submit("n1", replace(spec, array=ArrayRange(0, 5)))
    jobs = [cluster.submit("n2", spec) for _ in range(4)]
    assert len(running(cluster)) == count
    if not limit:
        assert "requests 0.25 of gpu" in reason(cluster, jobs[0])


def sweep(*sizes: JobSpec) -> JobSpec:
    array = ArrayRange(1, len(sizes))
    rows = Rows(("n",), tuple((str(row),) for row in range(len(sizes))))
    table = replace(sizes[0], rows=rows, row_sizes=RowSizes(numbers=bytes(range(len(sizes)))))
    return joined(table, {row: replace(size, array=array) for row, size in enumerate(sizes, 1)})


@pytest.mark.parametrize("first", [job(), job(8)])
def test_each_row_counts_with_its_own_part(first: JobSpec) -> None:
    cluster = cluster_of((), (LARGE, LARGE, LARGE))
    set_setting(cluster, "user/user", User(resources_max={"gpu": 1}))
    cluster.run(15)
    cluster.submit("n1", sweep(first, job(20), job(40), job(60)))
    assert [task.gpu_part_bytes // GIB for _, task in running(cluster)] == [first.gpu.memory_bytes // GIB, 20, 40]


def test_waiting_rows_follow_their_partition() -> None:
    cluster = cluster_of((LARGE,))
    set_setting(cluster, f"partition/{SHARING}", Partition())
    cluster.submit("n1", job(8, partition=SHARING), owner="ana")
    rows = cluster.submit("n1", sweep(job(8, partition=SHARING), job(16, partition=SHARING)), owner="ben")
    set_setting(cluster, f"partition/{SHARING}", Partition(share_gpus=True))
    cancel(cluster, rows - 1000)
    cluster.submit("n1", job(8, partition=SHARING), owner="ana")
    assert len(running(cluster)) == 3


def test_parts_and_whole_gpus_share_a_quota() -> None:
    cluster = cluster_of((LARGE, LARGE, LARGE))
    set_setting(cluster, "user/user", User(resources_max={"gpu": 2}))
    cluster.run(15)
    whole, part, _, _ = (cluster.submit("n1", spec) for spec in (job(gpus=1), job(60), job(gpus=1), job(21)))
    assert list(places(cluster)) == [whole, part]
    (quota,) = cluster.agent("n1").shares("user").quotas
    assert quota.used == 1.75


@pytest.mark.parametrize(
    ("qos", "count"), [(Qos(job_resources_max={"gpu": 0}), 0), (Qos(job_resources_min={"gpu": 1}), 1)]
)
def test_limits_of_one_job(qos: Qos, count: int) -> None:
    cluster = cluster_of((LARGE,))
    set_setting(cluster, "qos/normal", qos)
    cluster.run(15)
    cluster.submit("n1", job(8))
    assert len(running(cluster)) == count


@pytest.mark.parametrize("spec", [job(20), job(milli=250)])
def test_charges_count_the_fraction(spec: JobSpec) -> None:
    cluster = cluster_of((), (LARGE,))
    set_setting(cluster, "ranking/default", Ranking(billing={"gpu": 8.0}))
    cluster.submit("n1", replace(spec, time_limit_s=100.0))
    cluster.run(110)
    (usage,) = cluster.agent("n1").usage_of_jobs()
    assert usage.used.run_ms > 0
    assert usage.used.extra_ms == (("gpu", round(usage.used.run_ms / 4)),)
    assert usage.used.charged_ms == 2 * usage.used.run_ms


@pytest.mark.parametrize(("minutes", "count"), [(2, 0), (3, 1)])
def test_budget_counts_the_fraction(minutes: int, count: int) -> None:
    cluster = cluster_of((LARGE,))
    set_setting(cluster, "user/user", User(minutes_max={"gpu": minutes}))
    cluster.run(15)
    cluster.submit("n1", job(20, time_limit_s=600.0, array=ArrayRange(0, 1)))
    assert len(running(cluster)) == count


def test_submission_rule_sees_parts_as_gpus() -> None:
    seen = submission_of("ana", job(8, gang=Gang(nodes=3, tasks_per_node=2)), default_partition="")
    assert (seen.gpus, seen.gpus_max) == (6, 6)


@pytest.mark.parametrize(
    ("spec", "advice"),
    [
        (job(8, queueing=Queueing(exclusive=True)), "share the node"),
        (job(8, milli=100), "either as memory or in thousandths"),
        (job(milli=1001), "at most one GPU"),
        (job(gpus=1, milli=100), "either whole GPUs or a part"),
        (job(8, type="a:b"), "GPU type"),
        (job(8, gang=Gang(gpus=2, per_task=GangAmount())), "for each node"),
        (replace_spec(request=Resources(10, MIB, (("gpu:p:1", 1),))), "name of a custom resource"),
    ],
)
def test_unsupported_request_is_rejected(spec: JobSpec, advice: str) -> None:
    with pytest.raises(InvalidSpec, match=advice):
        validate(spec)
