"""Overcommit slows batch jobs down and evicts them. The expected times are computed by hand."""

import random
from collections.abc import Sequence
from typing import Any

import pytest

from scheduler.model.config import SchedulerConfig
from sim.planning.cluster import Cluster, NodeType
from sim.planning.scenario import Scenario
from sim.replay.fast_queue import JobCache
from sim.replay.outages import Outage
from sim.replay.overcommitted_queue import OUT_OF_MEMORY
from sim.replay.workload import UNMEASURED, Details, Job, JobUsage, PartialUsage, Workload
from sim.results.measures import costs_of, outcomes
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace

Row = tuple[float, float, int, int, JobUsage]
"""A job's submission time, run time, cores, MiB and usage."""
BUSY = JobUsage(1.0, 1.0)
IDLE = JobUsage(0.1, 0.1)


def scenario_of(rows: Sequence[Row], nodes: int = 1, **config: Any) -> Scenario:
    """Return a scenario on nodes with 4 cores and 1000 MiB. Time limits are 1.5 times the run times."""
    work = Workload("jobs")
    for number, (submit_s, run_s, need, _, _) in enumerate(rows, 1):
        work.append(Job(number, submit_s, run_s, 1.5 * run_s, need, user=1))
    work.details = [Details("ana", memory_mib=memory_mib) for *_, memory_mib, _ in rows]
    work.usage = [usage for *_, usage in rows]
    ratios = SchedulerConfig(**config)
    cluster = Cluster((NodeType("n", 4, "1000M", nodes).overcommitted(ratios),))
    return Scenario(BatchTrace(work, 4 * nodes, Findings("jobs"), {}), cluster, config=ratios)


def ends_s(scenario: Scenario) -> list[float]:
    return [round(outcome.end_s, 3) for outcome in outcomes(scenario.replay())]


def test_busy_jobs_share_the_cores_and_speed_up_when_one_finishes() -> None:
    scenario = scenario_of([(0, 100, 4, 0, BUSY), (50, 100, 4, 0, BUSY)], cpu_ratio_permille=2000)
    assert ends_s(scenario) == [150, 200]
    assert ends_s(scenario._replace(fast=JobCache(), policy="easy")) == [150, 200]
    assert scenario.source.workload.run_s == [100, 100]


def test_job_within_its_fair_share_is_not_slowed() -> None:
    scenario = scenario_of([(0, 90, 4, 0, BUSY), (0, 200, 4, 0, IDLE)], cpu_ratio_permille=2000)
    assert ends_s(scenario) == [100, 200]
    assert costs_of(scenario.replay()).slowed == 1


def test_unmeasured_jobs_use_their_requests_and_exceed_their_limits() -> None:
    scenario = scenario_of([(0, 100, 4, 0, UNMEASURED)] * 2, cpu_ratio_permille=2000)
    assert ends_s(scenario) == [200, 200]
    assert costs_of(scenario.replay()).overruns == 2
    assert "no CPU time" in scenario.overcommit_assumption


def test_jobs_prefer_an_idle_node_to_sharing_cores() -> None:
    rows = [(0, 500, 4, 0, BUSY), (0, 500, 4, 0, BUSY), (600, 500, 4, 0, BUSY), (700, 500, 4, 0, BUSY)]
    assert ends_s(scenario_of(rows, nodes=2, cpu_ratio_permille=2000)) == [500, 500, 1100, 1200]


def test_gang_keeps_its_nodes_and_advances_with_its_slowest_member() -> None:
    rows = [(0, 100, 8, 0, BUSY), (0, 25, 4, 0, BUSY)]
    assert ends_s(scenario_of(rows, nodes=2, cpu_ratio_permille=2000)) == [125, 50]


def test_memory_shortage_evicts_the_job_that_loses_least_until_there_is_headroom() -> None:
    scenario = scenario_of([(0, 1000, 1, 600, BUSY), (400, 400, 2, 600, BUSY)], memory_ratio_permille=1500)
    assert ends_s(scenario)[0] == 1000
    costs = costs_of(scenario.replay())
    assert (costs.evictions, costs.lost_core_s, costs.rejected) == (1, 200 * 2, 0)
    assert ends_s(scenario)[1] == 1400


def test_jobs_with_small_peaks_are_not_evicted() -> None:
    scenario = scenario_of([(0, 100, 1, 600, IDLE)] * 2, memory_ratio_permille=1500)
    assert ends_s(scenario) == [100, 100]


def test_job_that_needs_more_than_the_physical_memory_fails() -> None:
    schedule = scenario_of([(0, 100, 1, 1400, BUSY)], memory_ratio_permille=1500).replay()
    assert schedule.dropped == {0: OUT_OF_MEMORY}


def test_auto_overcommits_idle_jobs_but_not_busy_ones() -> None:
    def mean_s(usage: JobUsage, **config: bool) -> float:
        scenario = scenario_of([(0, 7200, 1, 0, usage)] * 60, **config)
        return costs_of(scenario.replay()).mean_turnaround_s

    assert mean_s(IDLE, learn_cpu=True) < 0.7 * mean_s(IDLE)
    assert mean_s(BUSY, learn_cpu=True) == pytest.approx(mean_s(BUSY), rel=0.02)


@pytest.mark.parametrize("seed", range(6))
def test_every_job_finishes_and_nodes_never_do_more_work_than_they_can(seed: int) -> None:
    rng = random.Random(seed)
    rows = [
        (20 * job, rng.randint(1, 3000), need, need * rng.randint(10, 240), JobUsage(rng.random(), rng.random() + 0.5))
        for job, need in enumerate(rng.choices((1, 2, 4, 8), k=80))
    ]
    config = {"learn_cpu": True} if seed % 2 else {"cpu_ratio_permille": 3000}
    scenario = scenario_of(rows, nodes=3, memory_ratio_permille=2000, **config)
    finished = list(outcomes(scenario._replace(outages=[Outage(0, 900, 1500)]).replay()))
    assert len(finished) == len(rows)
    assert all(outcome.run_s >= run_s for outcome, (_, run_s, *_) in zip(finished, rows, strict=True))
    used_core_s = sum(run_s * need * (usage.cpu or 0) for _, run_s, need, _, usage in rows)
    assert used_core_s <= 12 * max(outcome.end_s for outcome in finished)


@pytest.mark.parametrize(("usage", "end_s"), [(JobUsage(0.5), 150), (JobUsage(0.25), 125), (PartialUsage(0.5), 200)])
def test_pessimistic_jobs_use_their_cpu_time_in_one_burst(usage: JobUsage, end_s: float) -> None:
    scenario = scenario_of([(0, 100, 4, 0, usage)] * 2, cpu_ratio_permille=2000)
    assert ends_s(scenario) == [100, 100]
    assert ends_s(scenario._replace(is_pessimistic=True)) == [end_s, end_s]


def test_pessimistic_jobs_hold_their_peak_memory_from_the_start() -> None:
    scenario = scenario_of([(0, 1000, 1, 600, BUSY), (600, 1000, 1, 600, BUSY)], memory_ratio_permille=1500)
    assert costs_of(scenario.replay()).evictions == 0
    assert costs_of(scenario._replace(is_pessimistic=True).replay()).evictions == 1
