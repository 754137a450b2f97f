"""Shared GPUs and smaller requests as changes, checked against a small independent model."""

import random
from collections.abc import Sequence
from math import inf

import pytest
from msgspec.structs import replace

from scheduler.model.settings import Partition, Preemption, PreemptMode, Ranking, User
from sim.agents.many_homes import ManyHomesConfig
from sim.errors import SimulationError
from sim.planning.cluster import Cluster, NodeType
from sim.planning.scenario import Scenario
from sim.planning.thrift import Sharing, with_shared_gpus, with_smaller_requests
from sim.replay.fast_queue import JobCache
from sim.replay.workload import Details, Job, JobUsage, PartialUsage, Workload
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace

GIB = 1024
ONE_GPU = NodeType("g", 256, "1T", gpus=1, model="a100", gpu_memory="40G")
ANA = Details("ana", gpus=1, nodes=1)
BEN = ANA._replace(user="ben")
SMALL = JobUsage(gpu=0.2, gpu_memory_mib=4 * GIB)
Row = tuple[float, float, Details, JobUsage]


def scenario_of(rows: Sequence[Row], *types: NodeType, cores: int = 1) -> Scenario:
    """Build a scenario from (submission, run time, details, usage)."""
    work = Workload("jobs")
    for number, (submit_s, run_s, _, _) in enumerate(rows, 1):
        work.append(Job(number, submit_s, run_s, 10 * run_s, cores, 1))
    work.details = [row[2] for row in rows]
    work.usage = [row[3] for row in rows]
    return Scenario(BatchTrace(work, 256, Findings("jobs"), {}), Cluster(types or (ONE_GPU,)))


def at_once(*jobs: Details, usage: JobUsage = SMALL, node: NodeType = ONE_GPU) -> Scenario:
    return scenario_of([(0, 100, job, usage) for job in jobs], node)


def ends_s(scenario: Scenario) -> list[float]:
    schedule = scenario.replay()
    runs = zip(schedule.starts_s, schedule.workload.run_s, strict=True)
    return [inf if start_s is None else round(start_s + run_s, 3) for start_s, run_s in runs]


def modelled_ends_s(rows: Sequence[Row], gpus: int, *, all_users: bool) -> list[float]:
    """Serve jobs in order. A part takes the fullest GPU that has room, and an overloaded GPU slows all its jobs."""
    devices: list[dict[int, float]] = [{} for _ in range(gpus)]  # The remaining work of each job.
    ends = [inf] * len(rows)
    now_s = 0.0
    first = 0

    def used(device: dict[int, float]) -> int:
        return sum(rows[job][2].gpu_milli or 1000 for job in device)

    def slowdown(device: dict[int, float]) -> float:
        return max(1.0, sum(rows[job][3].gpu or 0 for job in device))

    while first < len(rows) or any(devices):
        while first < len(rows) and rows[first][0] <= now_s:
            _, run_s, job, _ = rows[first]
            mine = [device for device in devices if all_users or all(rows[k][2].user == job.user for k in device)]
            fitting = [device for device in mine if used(device) + (job.gpu_milli or 1000) <= 1000]
            if not fitting:
                break
            max(fitting, key=used)[first] = run_s
            first += 1
        steps_s = [left_s * slowdown(device) for device in devices for left_s in device.values()]
        if first < len(rows) and rows[first][0] > now_s:
            steps_s.append(rows[first][0] - now_s)
        now_s += (step_s := min(steps_s)) + 1e-9
        for device in devices:
            progress_s = step_s / slowdown(device)
            for number in list(device):
                device[number] -= progress_s
                if device[number] < 1e-6:
                    ends[number] = now_s
                    del device[number]
    return ends


@pytest.mark.parametrize("all_users", [False, True])
@pytest.mark.parametrize("load", [1.0, 3.0])
def test_shared_gpus_agree_with_an_independent_model(all_users: bool, load: float) -> None:
    rng = random.Random(7)
    rows = []
    for number in range(150):
        usage = JobUsage(gpu=rng.choice((0.1, 0.25, 0.4, 0.97)), gpu_memory_mib=rng.uniform(1, 24) * GIB)
        job = ANA._replace(user=rng.choice(("ana", "ben", "eve")))
        rows.append((number * 250.0, rng.uniform(300, 1700), job, usage if number % 10 else JobUsage()))
    past = scenario_of(rows, replace(ONE_GPU, gpus=4))
    past = past._replace(queue_policy="fcfs", settings=[("ranking/default", Ranking(share_s=0))])
    future = with_shared_gpus(past, Sharing(all_users, load=load))
    shared = [(*row[:2], job, row[3]) for row, job in zip(rows, future.source.workload.details, strict=True)]
    assert ends_s(past) == pytest.approx(modelled_ends_s(rows, 4, all_users=False), abs=0.01)
    assert ends_s(future) == pytest.approx(modelled_ends_s(shared, 4, all_users=all_users), abs=0.01)
    assert ends_s(future) != ends_s(past)


@pytest.mark.parametrize(
    ("job", "usage", "milli"),
    [
        (ANA, JobUsage(gpu=0.1, gpu_memory_mib=10 * GIB), 300),
        (ANA, JobUsage(gpu=0.5, gpu_memory_mib=GIB), 500),
        (ANA, JobUsage(gpu=0, gpu_memory_mib=0), 50),
        (ANA, JobUsage(gpu=0.97, gpu_memory_mib=GIB), 0),
        (ANA, JobUsage(gpu=0.1, gpu_memory_mib=35 * GIB), 0),
        (ANA, JobUsage(gpu=0.1), 0),
        (ANA, JobUsage(gpu_memory_mib=GIB), 0),
        (ANA._replace(gpus=2), SMALL, 0),
        (ANA._replace(nodes=2), SMALL, 0),
        (ANA._replace(gpu_model="1g.10gb"), SMALL, 0),
    ],
)
def test_part_covers_the_peak_with_a_margin_and_the_utilisation(job: Details, usage: JobUsage, milli: int) -> None:
    past = at_once(job, usage=usage)
    future = with_shared_gpus(past)
    assert (future.source.workload.details[0].gpu_milli, future is past) == (milli, not milli)


def test_only_one_user_shares_a_gpu_by_default() -> None:
    past = at_once(ANA, BEN, ANA)._replace(fast=JobCache())
    assert ends_s(with_shared_gpus(past)) == [100, 200, 100]
    assert ends_s(with_shared_gpus(past, Sharing(all_users=True))) == [100, 100, 100]
    open_to_all = past._replace(settings=[("partition/p", Partition(default=True, share_gpus=True))])
    assert ends_s(with_shared_gpus(open_to_all)) == [100, 100, 100]


def test_pessimistic_replay_slows_jobs_below_full_load() -> None:
    future = with_shared_gpus(at_once(ANA, ANA, usage=SMALL._replace(gpu=0.5)))
    assert ends_s(future) == [100, 100]
    assert ends_s(future._replace(is_pessimistic=True)) == [137.5, 137.5]
    assert ends_s(with_shared_gpus(at_once(ANA))._replace(is_pessimistic=True)) == [100]


def test_recorded_fractions_run_together_at_their_recorded_speed() -> None:
    scenario = at_once(*(ANA._replace(user=f"u{n}").with_gpus(0.25) for n in range(5)), usage=JobUsage(gpu=0.9))
    assert ends_s(scenario) == [100, 100, 100, 100, 200]
    assert not scenario.ignored_demand()
    assert scenario._replace(homes=ManyHomesConfig()).ignored_demand()


def test_parts_count_against_quotas_as_fractions() -> None:
    past = at_once(*[ANA] * 6, node=replace(ONE_GPU, gpus=2))
    limited = past._replace(settings=[("user/ana", User(resources_max={"gpu": 1}))])
    assert ends_s(with_shared_gpus(limited)) == [100] * 5 + [200]


def test_part_needs_the_same_memory_on_gpus_of_every_size() -> None:
    node = NodeType("g", 256, "1T", gpus=2, models={"t4": 1, "a100": 1}, gpu_memory={"t4": "16G", "a100": "80G"})
    jobs = at_once(*[ANA] * 6, usage=JobUsage(gpu=0.01, gpu_memory_mib=16 * GIB), node=node)
    assert ends_s(with_shared_gpus(jobs)) == [100] * 4 + [200] * 2
    unknown_size = jobs.with_size(Cluster((replace(node, gpu_memory={"a100": "80G"}),)))
    assert with_shared_gpus(unknown_size) is unknown_size


def test_slices_and_whole_gpus_keep_their_jobs_beside_parts() -> None:
    sliced = ANA._replace(gpu_model="1g.5gb")
    jobs = at_once(ANA.with_gpus(0.5), sliced, sliced, ANA, node=replace(ONE_GPU, slices={"1g.5gb": 3}))
    assert ends_s(jobs) == [100, 100, 100, 200]


def test_preempted_parts_free_their_gpu_for_a_whole_request() -> None:
    part = ANA.with_gpus(0.5)._replace(partition="low")
    rows = [(0, 100, part, SMALL), (0, 100, part, SMALL), (10, 50, BEN._replace(partition="high"), SMALL)]
    rule = Preemption(mode=PreemptMode.REQUEUE, run_min_s=0, patience_s=0)
    tiers = [("partition/low", Partition(preemptible=True)), ("partition/high", Partition(tier=1))]
    assert ends_s(scenario_of(rows)._replace(settings=[*tiers, ("preemption/default", rule)])) == [160, 160, 60]


def test_engine_without_slowdown_refuses_shared_gpus() -> None:
    with pytest.raises(SimulationError, match="Cannot simulate shared GPUs"):
        with_shared_gpus(at_once(ANA))._replace(homes=ManyHomesConfig()).replay()


@pytest.mark.parametrize(
    ("nodes", "usage", "expected"),
    [
        (1, JobUsage(0.25, 0.5), (3, 600)),
        (2, JobUsage(0.25, 0.5), (8, 600)),
        (1, JobUsage(0.9, 0.9), (8, 1000)),
        (1, JobUsage(), (8, 1000)),
        (2, PartialUsage(0.25, 0.5), (8, 1000)),
    ],
)
def test_smaller_requests_cover_the_usage_with_a_margin(nodes: int, usage: JobUsage, expected: tuple[int, int]) -> None:
    past = scenario_of([(0, 100, Details("ana", memory_mib=1000, nodes=nodes), usage)], cores=8)
    future = with_smaller_requests(past)
    work = future.source.workload
    assert (work.needs[0], work.details[0].memory_mib) == expected
    assert (future is past) == (expected == (8, 1000))
    assert (work.usage[0].cpu or 0) * work.needs[0] == pytest.approx((usage.cpu or 0) * 8)
    assert (work.usage[0].memory or 0) * work.details[0].memory_mib == pytest.approx((usage.memory or 0) * 1000)


def test_part_is_sized_for_the_requested_model_by_its_largest_peak() -> None:
    node = NodeType("g", 256, "1T", gpus=2, models={"t4": 1, "a100": 1})
    peaks = ("t4", 16), ("a100", 80), ("t4", 4), ("a100", 4)
    rows = [(0, 100, ANA._replace(gpu_model=model), JobUsage(gpu=0, gpu_memory_mib=gib * GIB)) for model, gib in peaks]
    future = with_shared_gpus(scenario_of(rows, node))
    assert [job.gpu_milli for job in future.source.workload.details] == [0, 0, 300, 100]
