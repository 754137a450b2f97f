"""Tests that frozen sites do not block other work.

Their capacity is released, and they are evicted when their memory is needed.
"""

import msgspec
import pytest

from scheduler.model.actions import CapMemory, StopContainer, SwapOut
from scheduler.model.condition import Condition
from scheduler.model.events import ContainerCondition, MemoryMeasured, WakeSiteTask
from scheduler.model.job import JobKind, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.site import Site, is_site_job
from scheduler.model.task import AllocationId
from tests.scheduler.cluster import SPEC, Cluster

MIB = 1 << 20
NODE = Resources(1000, 1024 * MIB)


def container(share: float) -> object:
    request = Resources(int(NODE.cpu_milli * share), int(NODE.memory_bytes * share))
    spec = msgspec.structs.replace(SPEC, request=request, kind=JobKind.SERVICE)
    return Site("b:u:ana:1", "ana", spec, 8080, ("ana.example",)).container


def set_frozen(cluster: Cluster, job: int, frozen: bool) -> None:
    host = cluster.world.hosts["n1"]
    id_ = AllocationId(job, 0, 1)
    checks = cluster.world.checks
    allocation = host.containers[id_].allocation
    (checks.asleep if frozen and is_site_job(allocation.spec) else checks.thawed)("n1", allocation)
    host.post(ContainerCondition(id_, Condition(frozen=frozen)))
    cluster.run(1)


def try_wake(cluster: Cluster, job: int) -> bool:
    responses: list[object] = []
    cluster.world.hosts["n1"].request(WakeSiteTask(AllocationId(job, 0, 1)), responses.append)
    cluster.run(2)
    (response,) = responses
    assert isinstance(response, bool)
    if response:
        set_frozen(cluster, job, False)
    return response


def running(cluster: Cluster, *jobs: int) -> list[bool]:
    tasks = [cluster.agent("n1").job(job).tasks[0] for job in jobs]
    return [(task.state, task.attempt) == (State.RUNNING, 1) for task in tasks]


def committed(cluster: Cluster) -> Resources:
    (node,) = cluster.agent("n1").nodes()
    return node.report.committed


def full_of_sleepers() -> tuple[Cluster, list[int]]:
    cluster = Cluster(nodes=1, run_mean_s=1e6)
    jobs = [cluster.submit("n1", container(0.5)) for _ in range(2)]
    cluster.run(2)
    for job in jobs:
        set_frozen(cluster, job, True)
    return cluster, jobs


def test_node_full_of_sleeping_sites_admits_another() -> None:
    cluster, jobs = full_of_sleepers()
    late = cluster.submit("n1", container(0.5))
    cluster.run(2)
    assert running(cluster, *jobs, late) == [True, True, True]


def test_waking_site_recommits_capacity_or_is_evicted_if_there_is_none() -> None:
    cluster, (first, second) = full_of_sleepers()
    late = cluster.submit("n1", container(0.5))
    cluster.run(2)
    assert try_wake(cluster, first)
    assert committed(cluster).memory_bytes == NODE.memory_bytes
    assert not try_wake(cluster, second)
    cluster.run(SPEC.stop_grace_s - 1.5)
    assert running(cluster, first, second, late) == [True, False, True]
    assert "while it was asleep" in cluster.agent("n1").job(second).tasks[0].reason


def test_manually_thawed_site_recommits_capacity() -> None:
    cluster, (first, _) = full_of_sleepers()
    set_frozen(cluster, first, False)
    assert committed(cluster).memory_bytes == NODE.memory_bytes // 2


def test_memory_pressure_evicts_longest_sleeping_sites_one_at_a_time() -> None:
    cluster, jobs = full_of_sleepers()
    batch = cluster.submit("n1")
    cluster.run(2)
    host = cluster.world.hosts["n1"]
    assert cluster.agent("n1").guarded() == [AllocationId(jobs[0], 0, 1)]
    for left in ([False, True, True], [False, False, True]):
        host.post(MemoryMeasured(50 * MIB, ()))
        host.post(MemoryMeasured(50 * MIB, ()))  # while the first is still stopping
        cluster.run(3)
        assert running(cluster, *jobs, batch) == left


def sleepers(count: int) -> tuple[Cluster, list[int]]:
    """Return a one-node cluster and its 64 MiB sites, in the order in which they were frozen."""
    cluster = Cluster(nodes=1, run_mean_s=1e6)
    jobs = [cluster.submit("n1", container(1 / 16)) for _ in range(count)]
    cluster.run(2)
    for job in jobs:
        set_frozen(cluster, job, True)
    return cluster, jobs


def apply_measurement(cluster: Cluster, measured: MemoryMeasured) -> tuple[list[int], list[int]]:
    """Apply a memory measurement, and return the jobs that are swapped out and the jobs that are stopped."""
    actions = cluster.agent("n1").handle(cluster.world.kernel.now, measured).actions
    swapped = [id_.job for action in actions if isinstance(action, SwapOut) for id_ in action.ids]
    return swapped, [action.id.job for action in actions if isinstance(action, StopContainer)]


def test_sleeping_sites_are_evicted_to_keep_fifth_of_memory_free() -> None:
    cluster, jobs = sleepers(4)
    assert apply_measurement(cluster, MemoryMeasured(210 * MIB, ())) == ([], [])
    assert apply_measurement(cluster, MemoryMeasured(110 * MIB, ())) == ([], jobs[:2])
    assert apply_measurement(cluster, MemoryMeasured(110 * MIB, ())) == ([], []), "those are still ending"


def test_evicted_site_gets_its_grace_period_unless_memory_runs_out() -> None:
    cluster, (first, second) = sleepers(2)

    def stops(free_mib: int) -> list[tuple[int, float]]:
        actions = cluster.agent("n1").handle(cluster.world.kernel.now, MemoryMeasured(free_mib * MIB, ())).actions
        return [(action.id.job, action.grace_s) for action in actions if isinstance(action, StopContainer)]

    assert stops(180) == [(first, SPEC.stop_grace_s)]
    assert stops(50) == [(first, 0.0), (second, 0.0)]
    assert stops(50) == []


def test_sleeping_sites_are_swapped_out_until_swap_is_full_then_stopped() -> None:
    cluster, jobs = sleepers(4)
    assert apply_measurement(cluster, MemoryMeasured(110 * MIB, (), swap_free_bytes=200 * MIB)) == (jobs[:2], [])
    assert apply_measurement(cluster, MemoryMeasured(150 * MIB, (), swap_free_bytes=150 * MIB, swapping=True)) == (
        [],
        [],
    )
    assert apply_measurement(cluster, MemoryMeasured(110 * MIB, (), swap_free_bytes=72 * MIB)) == (jobs[2:3], [])
    assert apply_measurement(cluster, MemoryMeasured(180 * MIB, (), swap_free_bytes=8 * MIB)) == ([], jobs[:1])


def test_sleeping_sites_are_compressed_once_although_memory_is_free() -> None:
    cluster, jobs = sleepers(3)
    assert apply_measurement(cluster, MemoryMeasured(800 * MIB, (), swap_free_bytes=1 << 40)) == ([], [])
    assert apply_measurement(cluster, MemoryMeasured(800 * MIB, (), compressible_bytes=130 * MIB)) == (jobs[:2], [])
    assert apply_measurement(cluster, MemoryMeasured(800 * MIB, (), compressible_bytes=1 << 40)) == (jobs[2:], [])
    assert apply_measurement(cluster, MemoryMeasured(800 * MIB, (), compressible_bytes=1 << 40)) == ([], [])
    set_frozen(cluster, jobs[0], False)
    set_frozen(cluster, jobs[0], True)
    assert apply_measurement(cluster, MemoryMeasured(800 * MIB, (), compressible_bytes=1 << 40)) == (jobs[:1], [])


def test_critical_memory_stops_resident_sleeping_sites_without_waiting_for_swap() -> None:
    cluster, jobs = sleepers(4)
    assert apply_measurement(cluster, MemoryMeasured(180 * MIB, (), swap_free_bytes=1 << 40)) == (jobs[:1], [])
    assert apply_measurement(cluster, MemoryMeasured(90 * MIB, (), swap_free_bytes=1 << 40, swapping=True)) == (
        [],
        jobs[1:3],
    )


@pytest.mark.parametrize("free_mib", [220, 60])
def test_site_may_use_most_of_free_memory_regardless_of_site_count(free_mib: int) -> None:
    cluster = Cluster(nodes=1, run_mean_s=1e6)
    site = container(1 / 64)
    assert isinstance(site, JobSpec)
    site = msgspec.structs.replace(site, limit=Resources(memory_bytes=256 * MIB))
    ids = [AllocationId(cluster.submit("n1", site), 0, 1) for _ in range(20)]
    cluster.run(2)
    for id_ in ids[:10]:
        set_frozen(cluster, id_.job, True)
    handle = cluster.agent("n1").handle
    now = cluster.world.kernel.now
    measured = handle(now, MemoryMeasured(free_mib * MIB, tuple((id_, 4 * MIB) for id_ in ids[10:])))
    woken = handle(now, WakeSiteTask(ids[9]))
    awake = (*ids[10:], ids[9]) if woken.answer else ids[10:]
    caps = [action for action in (*measured.actions, *woken.actions) if isinstance(action, CapMemory)]
    assert caps == [CapMemory(id_, (16 + free_mib * 4 // 5) * MIB, hard=False) for id_ in awake]


def test_batch_task_frozen_by_owner_keeps_its_capacity() -> None:
    cluster = Cluster(nodes=1, run_mean_s=1e6)
    job = cluster.submit("n1")
    cluster.run(2)
    set_frozen(cluster, job, True)
    assert committed(cluster).memory_bytes == SPEC.request.memory_bytes


def test_container_limit_evicts_longest_sleeping_site() -> None:
    cluster = Cluster(nodes=1, run_mean_s=1e6, containers_max=5)
    jobs = [cluster.submit("n1", container(0.1)) for _ in range(4)]
    cluster.run(2)
    for job in reversed(jobs):
        set_frozen(cluster, job, True)
    assert running(cluster, *jobs) == [True] * 4
    late = cluster.submit("n1", container(0.1))
    cluster.run(SPEC.stop_grace_s + 0.3)  # short: with no controller, it restarts and evicts the next
    assert running(cluster, *jobs, late) == [True, True, True, False, True]


def test_memory_is_guarded_only_for_awake_sites() -> None:
    cluster = Cluster(nodes=1, run_mean_s=1e6)
    site = container(0.1)
    assert isinstance(site, JobSpec)
    limit = Resources(memory_bytes=NODE.memory_bytes // 2)
    jobs = [cluster.submit("n1", msgspec.structs.replace(site, limit=limit)) for _ in range(2)]
    cluster.run(2)
    set_frozen(cluster, jobs[0], True)
    assert cluster.agent("n1").guarded() == [AllocationId(jobs[1], 0, 1)]
    assert try_wake(cluster, jobs[0])
    assert len(cluster.agent("n1").guarded()) == 2
