"""The fast approximation of the agents' queue produces the same waits."""

from collections import Counter
from random import Random
from unittest.mock import patch

import pytest

from scheduler.model.job import Constraint, Operator
from scheduler.model.settings import Partition, Preemption, PreemptMode, Qos, Ranking, User
from sim.planning.cluster import Cluster, NodeType
from sim.planning.scenario import Scenario, Settings
from sim.replay.fast_queue import FastQueue, JobCache
from sim.replay.workload import Details, Job, Workload
from sim.results.measures import summarise
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace

CPU = NodeType("c", 16, "64G", count=6)
GPU = NodeType("g", 16, "128G", count=2, gpus=4, labels={"kind": "gpu"})
LIMITS: Settings = [("user/*", User(resources_max={"cpu": 48}))]
PARTITIONS: Settings = [
    ("partition/batch", Partition(default=True)),
    ("partition/gpu", Partition(constraints=(Constraint("kind", Operator.IN, ("gpu",)),), tier=1)),
]


def scenario(jobs: int, cluster: Cluster, settings: Settings, gap_s: float) -> Scenario:
    """Return a busy cluster with jobs of several sizes. Jobs use GPUs and several nodes if the cluster has them."""
    rng = Random(1)
    work = Workload("mixed")
    now_s = 0.0
    for number in range(jobs):
        now_s += rng.expovariate(1 / gap_s)
        nodes = rng.choice((1, 1, 1, 1, 1, 2, 3)) if cluster.node_count > 1 else 1
        gpus = rng.choice((0, 0, 0, 1, 2)) if GPU in cluster.types and nodes == 1 else 0
        need = nodes * rng.choice((1, 2, 4, 8, 16))
        run_s = rng.uniform(100, 3000)
        user = rng.randrange(5)
        work.append(Job(number, now_s, run_s, 3000 if run_s > 600 else 600, need, user))
        memory_mib = need * rng.choice((1024, 4096))
        work.details.append(Details(f"u{user}", "", "gpu" * bool(gpus), memory_mib, gpus, nodes, qos="normal"))
    return Scenario(BatchTrace(work, cluster.processors, Findings("mixed"), {}), cluster, settings)


@pytest.mark.parametrize("limits", [[], [("user/*", User(resources_max={"cpu": 16, "tasks": 2}))]])
def test_jobs_start_at_the_same_times_without_a_choice_of_nodes(limits: Settings) -> None:
    exact = scenario(300, Cluster((CPU.with_count(1),)), [("ranking/default", Ranking(share_s=0)), *limits], 750)
    assert exact._replace(fast=JobCache()).replay().starts_s == exact.replay().starts_s


def test_waits_match_with_partitions_limits_and_fair_share() -> None:
    exact = scenario(1500, Cluster((CPU, GPU)), [*PARTITIONS, *LIMITS], 150)
    fast = summarise(exact._replace(fast=JobCache()).replay())
    real = summarise(exact.replay())
    assert real.mean_wait_s > 300
    assert (fast.mean_wait_s, fast.p95_wait_s) == pytest.approx((real.mean_wait_s, real.p95_wait_s), rel=0.15)


@pytest.mark.parametrize("limit", [User(resources_max={"tasks": 3}), User(resources_max={"cpu": 48})])
def test_unblocking_in_batches_hardly_changes_the_waits(limit: User) -> None:
    busy = scenario(1500, Cluster((CPU, GPU)), [*PARTITIONS, ("user/*", limit)], 130)._replace(fast=JobCache())
    schedule = busy._replace(approximates_backlogs=True).replay()
    assert None not in schedule.starts_s
    batched = summarise(schedule)
    plain = summarise(busy.replay())
    assert (batched.mean_wait_s, batched.p95_wait_s) == pytest.approx((plain.mean_wait_s, plain.p95_wait_s), rel=0.15)


def test_backlog_behind_a_limit_is_not_queued_again_for_every_job() -> None:
    jobs = 500
    busy = scenario(jobs, Cluster((CPU,)), [("qos/normal", Qos(running_jobs_max=1))], 1)
    with patch.object(FastQueue, "_enqueue", autospec=True, side_effect=FastQueue._enqueue) as enqueue:
        schedule = busy._replace(fast=JobCache(), approximates_backlogs=True).replay()
    assert None not in schedule.starts_s
    assert jobs <= enqueue.call_count <= 4 * jobs


def test_no_node_is_overbooked_and_jobs_stay_in_their_partition() -> None:
    busy = scenario(1000, Cluster((CPU, GPU)), PARTITIONS, 80)._replace(fast=JobCache())
    placed: dict[int, tuple[str, ...]] = {}
    starts = busy.replay(on_start=placed.__setitem__).starts_s
    work = busy.source.workload
    times = [((starts[job] or 0) + work.run_s[job] * ends, 1 - 2 * ends, job) for job in placed for ends in (0, 1)]
    hosts = {host.name: host for host in busy.hosts}
    used = Counter[tuple[str, int]]()
    assert len(placed) == len(work)
    for _, sign, job in sorted(times):
        details = work.details[job]
        assert len(set(placed[job])) == details.nodes
        for host in map(hosts.__getitem__, placed[job]):
            amounts = work.needs[job], details.memory_mib, details.gpus
            for index, capacity in enumerate((host.processors, host.memory_mib, host.gpus)):
                used[host.name, index] += sign * amounts[index] // details.nodes
                assert used[host.name, index] <= capacity


def test_cache_does_not_carry_results_to_other_nodes_or_settings() -> None:
    first = scenario(200, Cluster((CPU.with_count(2), GPU)), [*PARTITIONS, *LIMITS], 100)._replace(fast=JobCache())
    first.replay()
    limited = [*PARTITIONS, ("qos/normal", Qos(running_jobs_max=1))]
    for other in (first.with_size(Cluster((GPU,))), first._replace(settings=limited)):
        assert other.replay().starts_s == other._replace(fast=JobCache()).replay().starts_s != first.replay().starts_s


def test_preemption_falls_back_to_the_agents_queue() -> None:
    settings = [*PARTITIONS, ("preemption/default", Preemption(mode=PreemptMode.REQUEUE))]
    assert not scenario(1, Cluster((CPU,)), settings, 1)._replace(fast=JobCache()).uses_fast_queue
