"""Test the conservation, determinism and interruption of batch replays."""

import io
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sim.errors import BadValue
from sim.replay.backfill import PLANNERS
from sim.replay.jobs import Schedule, replay_jobs
from sim.replay.workload import Workload, lublin
from sim.results.measures import outcomes, summarise
from sim.traces.swf import read_swf, write_swf

SMALL = Path(__file__).with_name("lublin-400.swf")
FIGURES = Path(__file__).with_name("lublin-400.txt")


def peak_busy(schedule: Schedule) -> int:
    """Return the peak number of busy processors. At equal times, completions count before starts."""
    changes = []
    for outcome in outcomes(schedule):
        if outcome.run_s > 0:
            changes += [(outcome.start_s, 1, outcome.need), (outcome.end_s, 0, -outcome.need)]
    held = peak = 0
    for _, _, need in sorted(changes):
        held += need
        assert held >= 0
        peak = max(peak, held)
    return peak


@pytest.mark.parametrize("policy", PLANNERS)
@settings(max_examples=15, deadline=None)
@given(seed=st.integers(0, 1 << 20), processors=st.sampled_from([1, 7, 64]), clairvoyant=st.booleans())
def test_all_jobs_finish_and_never_exceed_machine_capacity(
    policy: str, seed: int, processors: int, clairvoyant: bool
) -> None:
    work = lublin(120, processors, seed, load=1.2)
    schedule = replay_jobs(work, processors, policy, clairvoyant)
    ended = list(outcomes(schedule))
    assert schedule.complete
    assert [outcome.id for outcome in ended] == work.ids, f"seed {seed}"
    assert all(outcome.wait_s >= 0 for outcome in ended)
    assert peak_busy(schedule) <= processors, f"seed {seed}"
    assert summarise(schedule).utilisation <= 1


@pytest.mark.parametrize("policy", PLANNERS)
def test_small_trace_gives_expected_figures(policy: str) -> None:
    """The expected figures come from the reference planners of the backfilling tests."""
    trace = read_swf(SMALL)
    result = summarise(replay_jobs(trace.workload, trace.processors, policy))
    figures = dict(line.split() for line in FIGURES.read_text().splitlines())
    assert f"{result.avg_bounded_slowdown:.6f}" == figures[policy]


@pytest.mark.parametrize("policy", PLANNERS)
def test_same_trace_gives_identical_output(policy: str) -> None:
    written = []
    for _ in range(2):
        trace = read_swf(SMALL)
        out = io.StringIO()
        write_swf(out, trace.workload, trace.processors, replay_jobs(trace.workload, trace.processors, policy).starts_s)
        written.append(out.getvalue())
    assert written[0] == written[1]


def test_clairvoyant_mode_plans_with_actual_run_times() -> None:
    trace = read_swf(SMALL)
    with_estimates = replay_jobs(trace.workload, trace.processors, "easy")
    trace.workload.estimate_s = trace.workload.run_s
    assert replay_jobs(trace.workload, trace.processors, "easy", clairvoyant=True).starts_s == (
        replay_jobs(trace.workload, trace.processors, "easy").starts_s
    )
    assert replay_jobs(trace.workload, trace.processors, "easy").starts_s != with_estimates.starts_s


def test_interrupted_replay_reports_finished_jobs() -> None:
    work = lublin(2000, 64, 1)
    schedule = replay_jobs(work, 64, "easy", watch=lambda done, _now: done < 1000)
    ended = list(outcomes(schedule))
    assert not schedule.complete
    assert 0 < len(ended) < 1500
    assert all(outcome.end_s <= schedule.until_s for outcome in ended)
    whole = {outcome.id: outcome for outcome in outcomes(replay_jobs(work, 64, "easy"))}
    assert all(whole[outcome.id] == outcome for outcome in ended)
    assert summarise(schedule).jobs + summarise(schedule).jobs_unfinished == 2000


def test_unknown_policy_and_too_small_machine_are_rejected() -> None:
    work = lublin(50, 64, 1)
    with pytest.raises(
        BadValue, match=r"policy: best is not valid\. Use one of fcfs, easy, sjbf, conservative, fofoca"
    ):
        replay_jobs(work, 64, "best")
    with pytest.raises(BadValue, match=r"processors: 1 is not valid\. The largest job requests"):
        replay_jobs(work, 1, "easy")


def test_empty_workload_is_not_an_error() -> None:
    result = summarise(replay_jobs(Workload("nothing"), 4, "conservative"))
    assert (result.jobs, result.utilisation, result.fairness) == (0, 0, 1)
