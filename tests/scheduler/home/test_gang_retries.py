"""A gang with `retries` runs again as a whole after one of its tasks has failed."""

from msgspec.structs import replace

from scheduler.model.job import State
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.life import Life
from scheduler.model.task import AllocationId, Result
from tests.scheduler.cluster import SPEC, Cluster


def attempts_after(exits: list[tuple[int, int]], backoff_s: float = 0.0) -> list[tuple[int, State]]:
    """Run a gang with two retries, apply each (rank, exit code), and return each task's attempt and state."""
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    spec = replace(SPEC, life=Life(backoff_s=backoff_s))
    job = cluster.submit("n1", replace(spec, gang=Gang(nodes=2), retries=2, attempts_max=1, stop_grace_s=1.0))
    cluster.run(3)
    for rank, code in exits:
        tasks = cluster.agent("n1").job(job).tasks
        allocation = AllocationId(job, rank, tasks[rank].attempt)
        cluster.world.hosts[tasks[rank].node].runtime.end(allocation, Result(exit_code=code))
        cluster.run(30)
    tasks = cluster.agent("n1").job(job).tasks
    return [(tasks[rank].attempt, tasks[rank].state) for rank in range(2)]


def test_failures_of_all_ranks_count_against_one_limit() -> None:
    assert attempts_after([(0, 1), (1, 1)]) == [(3, State.RUNNING)] * 2
    assert attempts_after([(0, 1), (1, 1), (0, 1)]) == [(3, State.FAILED), (3, State.CANCELLED)]


def test_gang_waits_for_its_restart_backoff() -> None:
    assert attempts_after([(0, 1)], backoff_s=100.0) == [(1, State.PENDING)] * 2


def test_gang_is_not_retried_after_task_has_succeeded() -> None:
    assert attempts_after([(0, 0), (1, 1)]) == [(1, State.SUCCEEDED), (1, State.FAILED)]


def test_attempt_history_includes_node_whose_prolog_failed() -> None:
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    job = cluster.submit("n1", replace(SPEC, gang=Gang(nodes=2), stop_grace_s=1.0))
    cluster.run(3)
    nodes = [task.node for task in cluster.agent("n1").job(job).tasks]
    cluster.world.hosts[nodes[1]].runtime.end(AllocationId(job, 1, 1), Result(error="prolog failed", unfit=True))
    cluster.run(3)
    assert [attempt.node for task in cluster.agent("n1").job(job).tasks for attempt in task.previous] == nodes


def test_gang_restarts_ever_less_often_while_one_of_its_nodes_is_unfit() -> None:
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    job = cluster.submit("n1", replace(SPEC, gang=Gang(nodes=2), stop_grace_s=1.0))
    for _ in range(300):
        cluster.run(2)
        if (task := cluster.agent("n1").job(job).tasks[1]).state is State.RUNNING:
            failure = Result(error="no such account", unfit=True)
            cluster.world.hosts[task.node].runtime.end(AllocationId(job, 1, task.attempt), failure)
    assert 5 < task.attempt <= 11


def test_gang_restarts_only_after_its_other_members_have_exited(monkeypatch) -> None:
    cluster = Cluster(nodes=2, run_mean_s=1e6)
    job = cluster.submit("n1", replace(SPEC, gang=Gang(nodes=2), retries=1, stop_grace_s=600.0))
    cluster.run(3)
    slow, failing = (cluster.world.hosts[task.node] for task in cluster.agent("n1").job(job).tasks)
    end = slow.runtime.end
    monkeypatch.setattr(slow.runtime, "end", lambda *_: None)
    failing.runtime.end(AllocationId(job, 1, 1), Result(exit_code=1))
    cluster.run(60)
    assert cluster.agent("n1").job_state(job) is State.PENDING
    end(AllocationId(job, 0, 1), Result(exit_code=143))
    cluster.run(5)
    assert cluster.agent("n1").job_state(job) is State.RUNNING
