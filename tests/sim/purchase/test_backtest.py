"""The intervals of a plan have their stated coverage, and never see the period that judges them."""

from random import Random

import pytest

from sim.purchase.backtest import backtest
from sim.purchase.request import parse_wait_target
from sim.replay.workload import DAY_S, Job, Workload

METRIC = parse_wait_target("mean_wait<10m")
PERIODS = 12
JOBS = 20


def history(factors):
    """Return a workload and simulated starts. The recorded waits of each period are longer by its factor."""
    work = Workload("site")
    starts_s = []
    for job in range(PERIODS * JOBS):
        submit_s = job * 28 * DAY_S / JOBS
        work.append(Job(job, submit_s, 60, 60, 1, 0))
        starts_s.append(submit_s + 7200)
    work.recorded_waits_s = [7200 * factor for factor in factors for _ in range(JOBS)]
    return work, {"plain": starts_s}


def test_interval_contains_nine_of_ten_held_out_periods():
    rng = Random(1)
    results = [backtest(*history([rng.lognormvariate(1, 0.5) for _ in range(PERIODS)]), METRIC) for _ in range(80)]
    covered = [prediction.covered for result in results for prediction in result.predictions]
    assert len(covered) == 80 * PERIODS // 2
    assert sum(covered) / len(covered) == pytest.approx(0.9, abs=0.04)


def test_period_does_not_widen_its_own_interval():
    *earlier, last = backtest(*history([2] * (PERIODS - 1) + [20]), METRIC).predictions
    assert all(prediction.covered for prediction in earlier)
    assert not last.covered
    assert last.error == pytest.approx(10, rel=0.02)
