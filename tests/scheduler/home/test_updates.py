"""Tests that the limits of a running job change on all nodes or on none, and that no node exceeds its permitted
capacity.
"""

import random

import msgspec
import pytest

from scheduler.model.actions import UpdateContainer
from scheduler.model.errors import InvalidSpec, OperatorRequired
from scheduler.model.events import ContainerStarted, ContainerUpdated, SetSetting, UpdateJob
from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.messages import UpdateTasks
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.limits import Limits
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import AllocationId
from tests.scheduler.cluster import MIB, SPEC, Cluster
from tests.scheduler.executor.harness import Node, spec

LONG = 10_000.0


def amend(cluster: Cluster, home: str, job: int, index: int | None = None, **changes: object) -> object:
    """Request an update and run for a second.

    Return the update's status, or None if the home did not accept the request.
    """
    responses: list[object] = []
    spec: JobSpec = msgspec.structs.replace(cluster.agent(home).job(job).spec, **changes)
    cluster.world.hosts[home].request(
        UpdateJob(job, spec, () if index is None else ((index, index),)), responses.append
    )
    cluster.run(1.0)
    return cluster.agent(home).update_status(job) if responses else None


def committed(cluster: Cluster) -> int:
    return sum(node.report.committed.memory_bytes for node in cluster.agent("n1").nodes() if node.report)


def container_memory_mib(cluster: Cluster, job: int) -> set[int]:
    """Return the memory requests of the job's live containers, in MiB."""
    return {
        container.allocation.spec.request.memory_bytes // MIB
        for host in cluster.world.hosts.values()
        for id_, container in host.containers.items()
        if id_.job == job and container.result is None
    }


def running(cluster: Cluster, job: int) -> int:
    containers = [entry for host in cluster.world.hosts.values() for entry in host.containers.items()]
    return sum(id_.job == job and container.result is None for id_, container in containers)


def test_running_job_gets_new_limits_and_node_commits_them() -> None:
    cluster = Cluster(run_mean_s=LONG)
    job = cluster.submit("n1")
    cluster.run(2.0)
    outcome = amend(cluster, "n1", job, request=Resources(500, 128 * MIB), pids_max=9)
    assert (outcome.done, outcome.tasks, outcome.refusals) == (True, 1, ())
    assert container_memory_mib(cluster, job) == {128}
    assert committed(cluster) == 128 * MIB
    assert cluster.agent("n1").job(job).spec.pids_max == 9
    amend(cluster, "n1", job, request=Resources(250, 64 * MIB))
    assert committed(cluster) == 64 * MIB


def test_placement_rules_do_not_apply_to_an_update() -> None:
    cluster = Cluster(run_mean_s=LONG)
    small = msgspec.structs.replace(SPEC, request=Resources(100, 64 * MIB))
    neighbour = cluster.submit("n1", small)
    cluster.run(5.0)
    placement = msgspec.structs.replace(SPEC.placement, near=(f"id:{neighbour}",))
    job = cluster.submit("n1", msgspec.structs.replace(small, placement=placement))
    cluster.run(5.0)
    outcome = amend(cluster, "n1", job, request=Resources(100, 128 * MIB))
    assert outcome.refusals == ()
    assert container_memory_mib(cluster, job) == {128}


def test_throttle_and_priority_can_change_while_tasks_run() -> None:
    cluster = Cluster(run_mean_s=LONG)
    small = msgspec.structs.replace(SPEC, request=Resources(100, MIB))
    job = cluster.submit("n1", msgspec.structs.replace(small, array=ArrayRange(0, 5, 1, 2)))
    cluster.run(3.0)
    assert running(cluster, job) == 2
    outcome = amend(cluster, "n1", job, array=ArrayRange(0, 5, 1, 5), priority=7)
    assert (outcome.done, outcome.tasks, outcome.refusals) == (True, 0, ())
    cluster.run(5.0)
    assert running(cluster, job) == 5
    amend(cluster, "n1", job, 0, priority=9)  # for a single task
    assert cluster.agent("n1").job(job).spec.priority == 7


class TimeLimitCluster(Cluster):
    """A cluster with a job that runs until its time limit of 100 s."""

    def __init__(self, **fields: object) -> None:
        super().__init__(run_mean_s=1e9)
        self.run(3.0)
        self.begun_unix_s = self.world.hosts["n1"].unix()
        self.job = self.submit("n1", msgspec.structs.replace(SPEC, time_limit_s=100.0, **fields))
        self.run(3.0)

    def update_event(self, limit_s: float | None, *tasks: int, operator: bool = True) -> UpdateJob:
        spec = msgspec.structs.replace(self.agent("n1").job(self.job).spec, time_limit_s=limit_s)
        return UpdateJob(
            self.job, spec, tuple((index, index) for index in tasks), sets_time_limit=True, operator=operator
        )

    def apply(self, update_event: UpdateJob) -> None:
        self.world.hosts["n1"].request(update_event, lambda _: None)
        self.run(1.0)
        outcome = self.agent("n1").update_status(self.job)
        assert (outcome.done, outcome.refusals) == (True, ())

    def handle_directly(self, update_event: UpdateJob) -> None:
        self.agent("n1").handle(self.world.hosts["n1"].clock(), update_event)

    def ran_s(self) -> list[float]:
        self.run(1000.0)
        tasks = self.agent("n1").job(self.job).tasks
        return [round(task.result.ended_unix_s - self.begun_unix_s, -1) for task in tasks]

    def planned_ends_s(self) -> list[float]:
        reports = (node.report for node in self.agent("n1").nodes())
        return [(end.at_ms - report.clock_ms) / 1000 for report in reports for end in report.ends]


def test_operator_extends_time_limit_on_all_nodes_and_queue_uses_it() -> None:
    cluster = TimeLimitCluster(gang=Gang(nodes=2))
    cluster.apply(cluster.update_event(700.0))
    cluster.run(3.0)
    assert cluster.planned_ends_s() == [pytest.approx(700, abs=30)] * 2
    assert cluster.ran_s() == [700, 700]


def test_owner_can_shorten_running_job_and_extend_only_pending_job() -> None:
    cluster = TimeLimitCluster()
    for longer_s in (101.0, None):
        with pytest.raises(OperatorRequired, match="is 100 seconds"):
            cluster.handle_directly(cluster.update_event(longer_s, operator=False))
    cluster.apply(cluster.update_event(50.0, operator=False))
    assert cluster.ran_s() == [50]
    waiting = TimeLimitCluster(request=Resources(100_000, MIB))
    waiting.apply(waiting.update_event(500.0, operator=False))
    assert waiting.agent("n1").job(waiting.job).spec.time_limit_s == 500.0


def test_time_limit_in_the_past_times_task_out() -> None:
    cluster = TimeLimitCluster()
    cluster.apply(cluster.update_event(1.0))
    job = cluster.agent("n1").job(cluster.job)
    assert (job.spec.time_limit_s, job.tasks[0].result.timed_out) == (1.0, True)


def test_element_time_limit_survives_other_updates_and_home_restart() -> None:
    cluster = TimeLimitCluster(array=ArrayRange(0, 1))
    cluster.apply(cluster.update_event(300.0, 1))
    cluster.world.hosts["n1"].crash()
    cluster.world.hosts["n1"].start()
    cluster.run(15.0)
    assert amend(cluster, "n1", cluster.job, pids_max=9).refusals == ()
    assert [task.time_limit_s for task in cluster.agent("n1").job(cluster.job).tasks] == [msgspec.UNSET, 300.0]
    assert cluster.ran_s() == [100, 300]


def test_only_operator_can_exceed_partition_time_limit() -> None:
    cluster = TimeLimitCluster()
    cluster.world.hosts["n1"].post(SetSetting("partition/short", Partition(time_limit_max_s=200.0), 1.0))
    cluster.run(1.0)
    cluster.job = cluster.submit("n1", msgspec.structs.replace(SPEC, queueing=Queueing(partition="short", hold=True)))
    with pytest.raises(InvalidSpec, match="at most 200 s"):
        cluster.handle_directly(cluster.update_event(500.0, operator=False))
    cluster.apply(cluster.update_event(500.0))
    cluster.apply(cluster.update_event(400.0, operator=False))


def test_update_that_does_not_fit_is_refused_with_dimension() -> None:
    cluster = Cluster(run_mean_s=LONG)
    job = cluster.submit("n1")
    cluster.run(2.0)
    outcome = amend(cluster, "n1", job, request=Resources(250, 4096 * MIB))
    assert outcome.done
    (refusal,) = outcome.refusals
    assert refusal.startswith(f"task 0 on {outcome.refused_by}:")
    assert "memory" in refusal
    assert "needs" in refusal
    assert container_memory_mib(cluster, job) == {64}
    assert cluster.agent("n1").job(job).spec.request == SPEC.request
    assert committed(cluster) == 64 * MIB


def test_runtime_refusal_is_reported_and_commitment_is_reverted() -> None:
    cluster = Cluster(run_mean_s=LONG)
    job = cluster.submit("n1")
    cluster.run(2.0)
    outcome = amend(cluster, "n1", job, request=Resources(900, 8 * MIB))
    assert outcome.refusals[0].endswith("the memory is in use")
    assert committed(cluster) == 64 * MIB
    assert cluster.agent("n1").job(job).spec.request == SPEC.request


def test_unsupported_limit_is_refused_with_reason() -> None:
    cluster = Cluster(run_mean_s=LONG)
    job = cluster.submit("n1")
    cluster.run(2.0)
    outcome = amend(cluster, "n1", job, limits=Limits(swappiness=5))
    assert "no support for per-container swappiness" in outcome.refusals[0]


def test_update_is_rolled_back_on_all_tasks_if_one_refuses() -> None:
    cluster = Cluster(nodes=2, run_mean_s=LONG)
    job = cluster.submit("n1", msgspec.structs.replace(SPEC, array=ArrayRange(0, 3), request=Resources(400, 64 * MIB)))
    cluster.run(3.0)
    filler = cluster.submit("n1", msgspec.structs.replace(SPEC, request=Resources(100, 800 * MIB)))
    cluster.run(3.0)
    assert container_memory_mib(cluster, filler) == {800}
    before = committed(cluster)
    outcome = amend(cluster, "n1", job, request=Resources(400, 200 * MIB))
    assert outcome.done
    assert outcome.refusals
    assert container_memory_mib(cluster, job) == {64}
    assert committed(cluster) == before
    assert cluster.agent("n1").job(job).spec.request.memory_bytes == 64 * MIB


def test_updating_one_task_leaves_job_spec_unchanged() -> None:
    cluster = Cluster(run_mean_s=LONG)
    job = cluster.submit("n1", msgspec.structs.replace(SPEC, array=ArrayRange(0, 1)))
    cluster.run(2.0)
    outcome = amend(cluster, "n1", job, index=1, request=Resources(250, 128 * MIB))
    assert (outcome.done, outcome.tasks) == (True, 1)
    assert container_memory_mib(cluster, job) == {64, 128}
    assert cluster.agent("n1").job(job).spec.request == SPEC.request


def test_pending_job_is_updated_immediately_and_placed_by_new_request() -> None:
    cluster = Cluster(run_mean_s=LONG)
    job = cluster.submit("n1", msgspec.structs.replace(SPEC, request=Resources(250, 9999 * MIB)))
    cluster.run(2.0)
    assert container_memory_mib(cluster, job) == set()
    outcome = amend(cluster, "n1", job, request=SPEC.request)
    assert (outcome.done, outcome.tasks) == (True, 0)
    cluster.run(5.0)
    assert container_memory_mib(cluster, job) == {64}


def test_unresponsive_node_counts_as_refusal() -> None:
    cluster = Cluster(run_mean_s=LONG)
    job = cluster.submit("n1")
    cluster.run(2.0)
    (node,) = {task.node for task in cluster.agent("n1").job(job).tasks}
    home = next(name for name in cluster.world.hosts if name != node)
    if node == "n1":
        job = next(
            job_id for job_id in (cluster.submit(home) for _ in range(20))
            if (cluster.run(1.0) or cluster.agent(home).job(job_id).tasks[0].node) != home
        )  # fmt: skip
        node = cluster.agent(home).job(job).tasks[0].node
    else:
        home = "n1"
    cluster.world.hosts[node].crash()
    cluster.run(0.5)
    amend(cluster, home, job, request=Resources(250, 128 * MIB))
    cluster.run(20.0)
    outcome = cluster.agent(home).update_status(job)
    assert outcome.done
    assert f"on {outcome.refused_by}: no response" in outcome.refusals[0]


@pytest.mark.parametrize("seed", range(8))
def test_random_updates_never_exceed_permitted_capacity(seed: int) -> None:
    rng = random.Random(seed)
    cluster = Cluster(nodes=3, run_mean_s=8.0)
    jobs: list[tuple[str, int]] = []
    for _ in range(40):
        home = f"n{rng.randint(1, 3)}"
        if rng.random() < 0.4 or not jobs:
            array = ArrayRange(0, rng.randint(0, 3)) if rng.random() < 0.5 else None
            jobs.append((home, cluster.submit(home, msgspec.structs.replace(SPEC, array=array))))
        else:
            owner, job = rng.choice(jobs)
            request = Resources(rng.randint(50, 600), rng.randint(16, 500) * MIB)
            spec = msgspec.structs.replace(cluster.agent(owner).job(job).spec, request=request)
            cluster.world.hosts[owner].request(UpdateJob(job, spec), lambda _: None)
        cluster.run(rng.uniform(0.0, 1.0))  # the checkers inspect every container
    cluster.run(300.0)
    assert committed(cluster) == 0, f"seed {seed}"


def test_late_older_update_does_not_undo_newer_one() -> None:
    node = Node()
    id_ = AllocationId(1001, 0, 1)
    node.admit(id_, spec(100))
    node.handle(ContainerStarted(id_, 1.0))
    for revision, cpu in ((1, 200), (2, 300), (1, 200)):
        command = UpdateTasks(1001, revision, spec(cpu), ((0, 1),))
        for action in node.receive("n1", command):
            if isinstance(action, UpdateContainer):
                node.handle(ContainerUpdated(id_, action.revision, ""))
    assert [
        action.allocation.spec.request.cpu_milli for action in node.actions if isinstance(action, UpdateContainer)
    ] == [
        200,
        300,
    ]
