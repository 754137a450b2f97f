"""Calibration learns from the first half of a trace, and growth scales a workload."""

import pytest

from sim.planning.scenario import Scenario
from sim.purchase.calibration import calibrate, recorded_delays
from sim.purchase.growth import grow
from sim.replay.jobs import replay_jobs
from sim.replay.workload import Details, Job, Workload, lublin
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace


def on_pool(work: Workload, processors: int) -> Scenario:
    return Scenario(BatchTrace(work, processors, Findings("model"), {}), policy="easy")


def with_hidden_holds() -> Workload:
    """Return a workload in which every job was held for four hours before it was scheduled."""
    work = lublin(1500, 32, seed=2, load=0.3)
    starts = replay_jobs(work, 32).starts_s
    work.recorded_waits_s = [(start or 0) - at + 14_400 for start, at in zip(starts, work.submit_s, strict=True)]
    return work


def test_delay_is_the_time_with_enough_idle_processors_before_the_start() -> None:
    work = Workload("three jobs")
    for job in (Job(1, 0, 1000, 1000, 4, 1), Job(2, 0, 10, 10, 4, 1), Job(3, 0, 10, 10, 1, 1)):
        work.append(job)
    work.recorded_waits_s = [0, 1000, 3010]
    assert recorded_delays(on_pool(work, 4)) == [0, 0, 2000]


def test_calibration_predicts_the_second_half_without_reading_it() -> None:
    work = with_hidden_holds()
    scenario = on_pool(work, 32)
    fitted = calibrate(scenario, scenario.replay().starts_s)
    assert fitted is not None
    assert fitted.held_out["calibrated"].verdict == "good" != fitted.held_out["plain"].verdict
    work.recorded_waits_s[-300:] = [1e6] * 300
    changed = calibrate(scenario, scenario.replay().starts_s)
    assert changed is not None
    assert changed.held_out["calibrated"].replayed_mean_wait_s == fitted.held_out["calibrated"].replayed_mean_wait_s


def test_growth_scales_only_the_named_account() -> None:
    work = lublin(2000, 32, seed=1)
    work.details = [Details("ana", "ab"[job % 2]) for job in range(len(work))]

    def demand(jobs: Workload, account: str) -> float:
        return sum(
            job.need * job.run_s for job, detail in zip(jobs, jobs.details, strict=True) if detail.account == account
        )

    grown = grow(work, {"a": 0.3})
    assert demand(grown, "a") / demand(work, "a") == pytest.approx(1.3, abs=0.03)
    assert demand(grown, "b") == demand(work, "b")
    assert grown.submit_s == sorted(grown.submit_s)
    assert grown.submit_s[-1] == work.submit_s[-1]
    assert len(grow(work, {"": -0.5})) == pytest.approx(1000, abs=3)
