"""Sites that sleep keep nobody out: their room is given to others, and they leave when their memory is needed."""

from __future__ import annotations

import msgspec
import pytest

from scheduler.model.actions import CapMemory, StopContainer, SwapOut
from scheduler.model.condition import Condition
from scheduler.model.events import ContainerCondition, MemoryMeasured, WakeSiteTask
from scheduler.model.job import JobKind, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.site import Site, is_container
from scheduler.model.task import AllocationId
from tests.scheduler.test_whole_cluster import SPEC, Cluster

MIB = 1 << 20
NODE = Resources(1000, 1024 * MIB)


def container(share: float) -> object:
    request = Resources(int(NODE.cpu_milli * share), int(NODE.memory_bytes * share))
    spec = msgspec.structs.replace(SPEC, request=request, kind=JobKind.SERVICE)
    return Site("b:u:ana:1", "ana", spec, 8080, ("ana.example",)).container


def is_frozen(cluster: Cluster, job: int, frozen: bool) -> None:
    host, id_ = cluster.world.hosts["n1"], AllocationId(job, 0, 1)
    checks, allocation = cluster.world.checks, host.containers[id_].allocation
    (checks.asleep if frozen and is_container(allocation.spec) else checks.thawed)("n1", allocation)
    host.post(ContainerCondition(id_, Condition(frozen=frozen)))
    cluster.run(1)


def wakes(cluster: Cluster, job: int) -> bool:
    answers: list[object] = []
    cluster.world.hosts["n1"].ask(WakeSiteTask(AllocationId(job, 0, 1)), answers.append)
    cluster.run(2)
    (answer,) = answers
    assert isinstance(answer, bool)
    if answer:
        is_frozen(cluster, job, False)
    return answer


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
        is_frozen(cluster, job, True)
    return cluster, jobs


def test_a_node_full_of_sleeping_sites_takes_another() -> None:
    cluster, jobs = full_of_sleepers()
    late = cluster.submit("n1", container(0.5))
    cluster.run(2)
    assert running(cluster, *jobs, late) == [True, True, True]


def test_a_site_that_wakes_counts_again_and_one_without_room_ends_to_start_elsewhere() -> None:
    cluster, (first, second) = full_of_sleepers()
    late = cluster.submit("n1", container(0.5))
    cluster.run(2)
    assert wakes(cluster, first)
    assert committed(cluster).memory_bytes == NODE.memory_bytes
    assert not wakes(cluster, second)
    assert running(cluster, first, second, late) == [True, False, True]
    assert "while it slept" in cluster.agent("n1").job(second).tasks[0].reason


def test_one_that_was_thawed_by_hand_counts_again() -> None:
    cluster, (first, _) = full_of_sleepers()
    is_frozen(cluster, first, False)
    assert committed(cluster).memory_bytes == NODE.memory_bytes // 2


def test_where_memory_becomes_short_the_longest_asleep_leave_one_after_the_other() -> None:
    cluster, jobs = full_of_sleepers()
    batch = cluster.submit("n1")
    cluster.run(2)
    host = cluster.world.hosts["n1"]
    assert cluster.agent("n1").guarded() == [AllocationId(jobs[0], 0, 1)]
    for left in ([False, True, True], [False, False, True]):
        host.post(MemoryMeasured(50 * MIB, ()))
        host.post(MemoryMeasured(50 * MIB, ()))  # while that one is ending
        cluster.run(3)
        assert running(cluster, *jobs, batch) == left


def sleepers(count: int) -> tuple[Cluster, list[int]]:
    """Return a node with sites of 64 MiB that fell asleep in this order."""
    cluster = Cluster(nodes=1, run_mean_s=1e6)
    jobs = [cluster.submit("n1", container(1 / 16)) for _ in range(count)]
    cluster.run(2)
    for job in jobs:
        is_frozen(cluster, job, True)
    return cluster, jobs


def follows(cluster: Cluster, measured: MemoryMeasured) -> tuple[list[int], list[int]]:
    """Return the jobs that are swapped out for it, and those that are stopped."""
    actions = cluster.agent("n1").handle(cluster.world.kernel.now, measured).actions
    swapped = [id_.job for each in actions if isinstance(each, SwapOut) for id_ in each.ids]
    return swapped, [each.id.job for each in actions if isinstance(each, StopContainer)]


def test_as_many_sleepers_leave_as_keep_a_fifth_of_the_memory_free() -> None:
    cluster, jobs = sleepers(4)
    assert follows(cluster, MemoryMeasured(210 * MIB, ())) == ([], [])
    assert follows(cluster, MemoryMeasured(110 * MIB, ())) == ([], jobs[:2])
    assert follows(cluster, MemoryMeasured(110 * MIB, ())) == ([], []), "those are still ending"


def test_sleepers_go_to_swap_while_there_is_some_and_then_the_longest_asleep_is_stopped() -> None:
    cluster, jobs = sleepers(4)
    assert follows(cluster, MemoryMeasured(110 * MIB, (), swap_free_bytes=200 * MIB)) == (jobs[:2], [])
    assert follows(cluster, MemoryMeasured(150 * MIB, (), swap_free_bytes=150 * MIB, swapping=True)) == ([], [])
    assert follows(cluster, MemoryMeasured(110 * MIB, (), swap_free_bytes=72 * MIB)) == (jobs[2:3], [])
    assert follows(cluster, MemoryMeasured(180 * MIB, (), swap_free_bytes=8 * MIB)) == ([], jobs[:1])


def test_nobody_waits_for_swap_where_little_is_left_and_sleepers_in_memory_go_first_then() -> None:
    cluster, jobs = sleepers(4)
    assert follows(cluster, MemoryMeasured(180 * MIB, (), swap_free_bytes=1 << 40)) == (jobs[:1], [])
    assert follows(cluster, MemoryMeasured(90 * MIB, (), swap_free_bytes=1 << 40, swapping=True)) == ([], jobs[1:3])


@pytest.mark.parametrize("free_mib", [220, 60])
def test_a_site_may_take_half_of_what_is_free_however_many_others_there_are(free_mib: int) -> None:
    cluster, site = Cluster(nodes=1, run_mean_s=1e6), container(1 / 64)
    assert isinstance(site, JobSpec)
    site = msgspec.structs.replace(site, limit=Resources(memory_bytes=256 * MIB))
    ids = [AllocationId(cluster.submit("n1", site), 0, 1) for _ in range(20)]
    cluster.run(2)
    for id_ in ids[:10]:
        is_frozen(cluster, id_.job, True)
    handle, now = cluster.agent("n1").handle, cluster.world.kernel.now
    measured = handle(now, MemoryMeasured(free_mib * MIB, tuple((id_, 4 * MIB) for id_ in ids[10:])))
    woken = handle(now, WakeSiteTask(ids[9]))
    awake = (*ids[10:], ids[9]) if woken.answer else ids[10:]
    caps = [each for each in (*measured.actions, *woken.actions) if isinstance(each, CapMemory)]
    assert caps == [CapMemory(id_, (16 + free_mib // 2) * MIB, firm=False) for id_ in awake]


def test_a_batch_task_that_its_owner_froze_keeps_its_room() -> None:
    cluster = Cluster(nodes=1, run_mean_s=1e6)
    job = cluster.submit("n1")
    cluster.run(2)
    is_frozen(cluster, job, True)
    assert committed(cluster).memory_bytes == SPEC.request.memory_bytes


def test_the_longest_asleep_leave_their_addresses_to_those_that_come() -> None:
    cluster = Cluster(nodes=1, run_mean_s=1e6, containers_max=5)
    jobs = [cluster.submit("n1", container(0.1)) for _ in range(4)]
    cluster.run(2)
    for job in reversed(jobs):
        is_frozen(cluster, job, True)
    assert running(cluster, *jobs) == [True] * 4
    late = cluster.submit("n1", container(0.1))
    cluster.run(0.3)  # no keeper is here to cancel it, so it is started again, and the next one leaves
    assert running(cluster, *jobs, late) == [True, True, True, False, True]


def test_memory_is_watched_of_sites_that_are_awake_alone() -> None:
    cluster = Cluster(nodes=1, run_mean_s=1e6)
    site = container(0.1)
    assert isinstance(site, JobSpec)
    most = Resources(memory_bytes=NODE.memory_bytes // 2)
    jobs = [cluster.submit("n1", msgspec.structs.replace(site, limit=most)) for _ in range(2)]
    cluster.run(2)
    is_frozen(cluster, jobs[0], True)
    assert cluster.agent("n1").guarded() == [AllocationId(jobs[1], 0, 1)]
    assert wakes(cluster, jobs[0])
    assert len(cluster.agent("n1").guarded()) == 2
