"""When processors fail, the central planner starts jobs at the same times as the agents and loses no job."""

from itertools import pairwise
from math import inf

import pytest

from sim.agents.many_homes import ManyHomesConfig, replay_homes
from sim.replay.failing import replay_failing
from sim.replay.jobs import replay_jobs
from sim.replay.outages import Outage, by_rate
from sim.replay.workload import Job, Workload, lublin

POLICIES = ("fcfs", "easy", "sjbf", "conservative")


def work_of(*jobs: tuple[float, float, float, int]) -> Workload:
    work = Workload("small")
    for number, (submit_s, run_s, estimate_s, need) in enumerate(jobs, 1):
        work.append(Job(number, submit_s, run_s, estimate_s, need, 1))
    return work


@pytest.mark.parametrize("policy", POLICIES)
def test_failure_after_last_job_or_on_unused_processor_changes_nothing(policy: str) -> None:
    work = lublin(jobs=300, processors=16, seed=3, load=0.9)
    calm = replay_jobs(work, 16, policy).starts_s
    assert replay_failing(work, 16, [Outage(0, 1e9, inf)], policy).starts_s == calm
    # EASY and FCFS make the same decisions when their state is rebuilt in mid-run. The second outage only triggers the
    # rebuild.
    if policy in ("fcfs", "easy"):
        middle_s = work.submit_s[150] + 0.25
        wider = replay_failing(work, 17, [Outage(16, 0.0, inf), Outage(16, middle_s, inf)], policy)
        assert wider.starts_s == calm


def test_lost_job_is_requeued_at_its_old_position() -> None:
    """Jobs 1 and 2 fill the machine. n4 fails at 100 s while running job 2, which restarts before job 3 once n4 is
    back.
    """
    work = work_of((0, 500, 600, 2), (10, 500, 600, 2), (20, 500, 600, 2))
    hit = replay_failing(work, 4, [Outage(3, 100.0, 400.0)])
    assert hit.starts_s == [0, 400, 500]
    assert hit.policy == "easy, 1 failure"
    assert sorted({(interval.start_s, interval.end_s) for interval in hit.ran}) == [
        (0, 500),
        (10, 100),
        (400, 900),
        (500, 1000),
    ]


def test_job_larger_than_remaining_machine_blocks_no_others() -> None:
    work = work_of((0, 10, 10, 4), (5, 10, 10, 1), (50, 10, 10, 4), (60, 10, 10, 3))
    for policy in POLICIES:
        assert replay_failing(work, 4, [Outage(0, 20.0, inf)], policy).starts_s == [0, 10, None, 60], policy


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("policy", POLICIES)
def test_no_processor_runs_two_jobs_at_once_or_any_while_down(seed: int, policy: str) -> None:
    work = lublin(jobs=200, processors=12, seed=seed, load=0.9)
    outages = by_rate(12, work.submit_s[-1], 100_000, 20_000, seed)
    run = replay_failing(work, 12, outages, policy)
    assert run.complete
    assert None not in run.starts_s, f"seed {seed}"
    for node in range(12):
        spans = sorted([(interval.start_s, interval.end_s) for interval in run.ran if interval.node == node])
        assert all(before[1] <= after[0] for before, after in pairwise(spans)), f"seed {seed}"
        for outage in (outage for outage in outages if outage.node == node):
            assert not any(start_s < outage.up_s and outage.down_s < end_s for start_s, end_s in spans), f"seed {seed}"


def test_agents_handle_failure_like_central_planner() -> None:
    work = work_of(*((10.0 * number, 500, 600, 2) for number in range(4)))
    outages = (Outage(3, 100.0, 400.0),)
    agents = replay_homes(work, 4, ManyHomesConfig(homes=2, home_first=1, outages=outages))
    assert replay_failing(work, 4, outages).starts_s == pytest.approx(agents.starts_s, abs=2)


@pytest.mark.parametrize("policy", POLICIES)
def test_many_simultaneous_ends_and_failures_lose_no_job(policy: str) -> None:
    for seed in range(20):
        work = lublin(jobs=120, processors=12, seed=seed, load=0.9)
        work.submit_s = [at_s // 600 * 600 for at_s in work.submit_s]
        work.run_s = [run_s // 600 * 600 + 600 for run_s in work.run_s]
        exact = by_rate(12, work.submit_s[-1], 100_000, 20_000, seed)
        outages = [Outage(node, down_s // 600 * 600, up_s // 600 * 600 + 600) for node, down_s, up_s in exact]
        assert None not in replay_failing(work, 12, outages, policy, clairvoyant=True).starts_s, f"seed {seed}"
