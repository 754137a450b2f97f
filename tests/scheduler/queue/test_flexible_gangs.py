"""A flexible gang gets its layout when it starts. Each node has four slots."""

import pytest
from msgspec.structs import replace

from scheduler.home.dependencies import progress_of_task
from scheduler.home.history import ended_tasks
from scheduler.home.jobs import Job
from scheduler.model.events import CancelJob, RequeueJob
from scheduler.model.job import ArrayRange, Constraint, JobRecord, JobSpec, Operator, State
from scheduler.model.settings import Partition, User
from scheduler.model.spec.gang import Gang, GangAmount
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import Result, TaskRecord
from scheduler.queries.job_views import job_view
from tests.scheduler.cluster import SPEC, Cluster
from tests.scheduler.queue.tiered_cluster import set_setting, tiered_cluster

PER_TASK = GangAmount(cpu_milli=SPEC.request.cpu_milli, memory_bytes=SPEC.request.memory_bytes)


def flexible(tasks: int, **fields: object) -> JobSpec:
    return replace(SPEC, gang=replace(Gang(tasks=tasks, nodes_max=tasks, per_task=PER_TASK), **fields))


def occupy(cluster: Cluster, time_limit_s: float = 5000.0, **slots: int) -> list[int]:
    jobs = []
    for node, count in slots.items():
        on_node = (Constraint("node", Operator.IN, (node,)),)
        spec = replace(SPEC, request=SPEC.request * count, constraints=on_node, time_limit_s=time_limit_s)
        jobs.append(cluster.submit("n1", spec))
    cluster.run(5)
    return jobs


def layouts(cluster: Cluster, job: int) -> list[dict[str, int]]:
    """Return the tasks by node of each running gang."""
    cluster.run(15)
    view = cluster.agent("n1").job(job)
    firsts = [task for task in view.tasks if task.state is State.RUNNING and not view.spec.rank_of(task.index)]
    return [{share.node: share.tasks for share in task.layout} for task in firsts]


def post(cluster: Cluster, event: object) -> None:
    cluster.world.hosts["n1"].request(event, lambda _: None)


@pytest.mark.parametrize(("per_task", "containers"), [(PER_TASK, 3), (None, 6)])
def test_tasks_use_the_free_slots_of_busy_nodes(per_task: GangAmount | None, containers: int) -> None:
    cluster = Cluster(run_mean_s=1e6)
    occupy(cluster, n1=1, n2=2, n3=3)
    job = cluster.submit("n1", flexible(6, per_task=per_task))
    assert layouts(cluster, job) == [{"n1": 3, "n2": 2, "n3": 1}]
    assert cluster.agent("n1").job(job).counts[State.RUNNING] == containers
    assert [node.report.committed.cpu_milli for node in cluster.agent("n1").nodes()] == [1000] * 3


def test_requeued_gang_gets_another_layout() -> None:
    cluster = Cluster(run_mean_s=1e6)
    others = occupy(cluster, n1=2, n2=2, n3=4)
    job = cluster.submit("n1", flexible(4))
    assert layouts(cluster, job) == [{"n1": 2, "n2": 2}]
    post(cluster, CancelJob(others[2], 0.0))
    cluster.run(10)
    post(cluster, RequeueJob(job))
    assert layouts(cluster, job) == [{"n3": 4}]
    (task,) = cluster.agent("n1").job(job).tasks
    assert [share.node for share in task.previous[0].layout] == ["n1", "n2"]
    post(cluster, CancelJob(job, 0.0))
    cluster.run(1)
    assert cluster.agent("n1").job_state(job) is State.CANCELLED


def test_backfill_does_not_take_the_slots_of_a_waiting_gang() -> None:
    cluster = Cluster(run_mean_s=1e6)
    occupy(cluster, n1=2, n2=2, n3=1)
    (first_to_end,) = occupy(cluster, time_limit_s=100.0, n3=3)
    job = cluster.submit("n1", flexible(7))
    cluster.run(2)
    assert "needs 7 tasks on 1 to 7 nodes, but only 4 fit now" in cluster.agent("n1").explain(job).summary
    long, short = (cluster.submit("n1", replace(SPEC, time_limit_s=limit_s)) for limit_s in (1000.0, 20.0))
    cluster.run(5)
    assert [cluster.agent("n1").job_state(later) for later in (long, short)] == [State.PENDING, State.RUNNING]
    post(cluster, CancelJob(short, 0.0))
    post(cluster, CancelJob(first_to_end, 0.0))
    assert layouts(cluster, job) == [{"n1": 2, "n2": 2, "n3": 3}]


def test_gang_preempts_only_for_the_slots_that_it_lacks() -> None:
    cluster = tiered_cluster(nodes=3)
    victims = [victim for _ in range(3) for victim in occupy(cluster, n1=1, n2=1, n3=1)]
    job = cluster.submit("n1", replace(flexible(5), queueing=Queueing(partition="high")))
    (layout,) = layouts(cluster, job)
    assert sorted(layout.values()) == [1, 1, 3]
    assert sum(bool(cluster.agent("n1").job(victim).tasks[0].previous) for victim in victims) == 2


def test_array_throttles_cancels_and_requeues_whole_gangs() -> None:
    cluster = Cluster(run_mean_s=1e6)
    job = cluster.submit("n1", replace(flexible(3, nodes=2), array=ArrayRange(1, 4, throttle=2)))
    assert [list(layout.values()) for layout in layouts(cluster, job)] == [[2, 1], [2, 1]]
    post(cluster, CancelJob(job, 0.0, tasks=((1, 1),)))
    post(cluster, RequeueJob(job, tasks=((2, 2),)))
    assert len(layouts(cluster, job)) == 2
    tasks = cluster.agent("n1").job(job).tasks
    assert (tasks[0].state, len(tasks[1].previous), tasks[2].state) == (State.CANCELLED, 1, State.RUNNING)
    assert sum(node.report.committed.cpu_milli for node in cluster.agent("n1").nodes()) == 1500


def test_gang_spreads_only_as_far_as_its_quota_of_nodes_allows() -> None:
    cluster = Cluster(nodes=4, run_mean_s=1e6)
    set_setting(cluster, "user/user", User(resources_max={"nodes": 5}))
    widest = replace(SPEC, gang=Gang(nodes_max=3, prefer_most_nodes=True), array=ArrayRange(1, 3))
    assert list(map(len, layouts(cluster, cluster.submit("n1", widest)))) == [3, 2]


@pytest.mark.parametrize(
    ("partition", "expected"),
    [
        (Partition(job_resources_min={"nodes": 3}), [[2, 2, 2]]),
        (Partition(job_resources_max={"nodes": 2}), [[3, 3]]),
        (Partition(job_resources_max={"nodes": 1}), []),
        (Partition(memory_per_node_bytes_max=2 * SPEC.request.memory_bytes), [[2, 2, 2]]),
    ],
)
def test_layout_stays_within_the_bounds_of_its_partition(partition: Partition, expected: list[list[int]]) -> None:
    cluster = Cluster(run_mean_s=1e6)
    set_setting(cluster, "partition/p", partition)
    job = cluster.submit("n1", replace(flexible(6, per_task=None), queueing=Queueing(partition="p")))
    assert [list(layout.values()) for layout in layouts(cluster, job)] == expected


def test_history_has_the_size_of_each_member() -> None:
    cluster = Cluster(run_mean_s=1e6)
    job = cluster.submit("n1", flexible(7))
    cluster.run(10)
    post(cluster, CancelJob(job, 0.0))
    cluster.run(10)
    rows, _ = ended_tasks(cluster.agent("n1")._parts.home.jobs, owner=None, after=(0, 0), count=10)
    assert [(row.cpu_milli, row.nodes) for row in rows] == [(1000, 2), (750, 2)]
    assert rows[0].total == (1750, 7 * SPEC.request.memory_bytes, 0)


def test_element_has_the_state_and_exit_code_of_its_failed_member() -> None:
    job = Job(JobRecord(1, "user", replace(SPEC, gang=Gang(nodes=2), array=ArrayRange(5, 5)), 0.0), since_s=0.0)
    first, second = job.members(5)
    job.put(first, TaskRecord(State.SUCCEEDED, 1, "n1", result=Result(exit_code=0)))
    job.put(second, TaskRecord(State.RUNNING, 1, "n2"))
    assert not progress_of_task(job, 5, now=0.0).ended
    job.put(second, TaskRecord(State.FAILED, 1, "n2", result=Result(exit_code=3)))
    (element,) = job_view(job, "n1", explain=str, chosen=None, first=0, count=None).tasks
    assert (job.state, element.state, element.exit_code) == (State.FAILED, State.FAILED, 3)
