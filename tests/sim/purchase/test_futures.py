"""The futures of a purchase plan preserve the patterns of its history, and add no artefacts."""

from random import Random

import pytest

from sim.planning.scenario import Scenario
from sim.purchase.calibration import WaitModel
from sim.purchase.growth import grow, pattern_share
from sim.purchase.periods import periods_of
from sim.replay.jobs import AGENTS
from sim.replay.outages import Outage
from sim.replay.workload import DAY_S, Details, Job, Workload
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace


def history(peak_factor: int) -> Workload:
    rng = Random(1)
    work = Workload("history")
    time_s = 0.0
    while time_s < 28 * DAY_S:
        work.append(Job(0, time_s, 3600.0, 3600.0, 1, 0))
        time_s += rng.expovariate(30 / DAY_S * (peak_factor if time_s // DAY_S % 7 == 0 else 1))
    return work


def on_peak_days(work: Workload) -> int:
    return sum(submit_s // DAY_S % 7 == 0 for submit_s in work.submit_s)


def test_growth_doubles_a_weekly_peak():
    work = history(10)
    assert on_peak_days(grow(work, {"": 1.0})) > 1.9 * on_peak_days(work)


def test_independent_arrivals_have_no_pattern():
    assert pattern_share(history(1)) == 0


def test_jobs_that_were_already_running_are_not_drawn_as_arrivals():
    work = history(1)
    work.submit_s[:20] = [0.0] * 20
    work.details = [Details("ana", carried=job < 20) for job in range(len(work))]
    for seed in range(10):
        drawn = grow(work, {"": 1.0}, seed=seed)
        assert [at_s for at_s, detail in zip(drawn.submit_s, drawn.details, strict=True) if detail.carried] == [
            0.0
        ] * 40


def test_test_jobs_long_before_production_belong_to_no_period():
    work = history(1)
    work.submit_s[:3] = [-60.0 * DAY_S, -40.0 * DAY_S, -20.0 * DAY_S]
    assert periods_of(work).first_s >= 0


@pytest.mark.parametrize("policy", ["easy", AGENTS])
def test_run_time_that_a_failure_wastes_is_not_a_wait(policy):
    work = Workload("one job")
    work.append(Job(0, 0.0, 3600.0, 3600.0, 1, 0))
    scenario = Scenario(
        BatchTrace(work, 1, Findings("trace"), {}), policy=policy, outages=[Outage(node=0, down_s=100.0, up_s=200.0)]
    )
    assert scenario.replay().starts_s[0] >= 200
    assert WaitModel().starts(scenario) == [0.0]
