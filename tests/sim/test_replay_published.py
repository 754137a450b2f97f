"""Replays of KTH-SP2 reproduce the published figures to all printed digits."""

import functools

import pytest

from sim.replay.jobs import replay_jobs
from sim.results.measures import Summary, summarise
from sim.traces.swf import read_swf
from tests.sim.published_logs import TRACE, needs_trace

pytestmark = needs_trace


@functools.cache
def summary(policy: str, clairvoyant: bool) -> Summary:
    trace = read_swf(TRACE, processors=100, strong=True)
    return summarise(replay_jobs(trace.workload, 100, policy, clairvoyant))


@pytest.mark.parametrize(
    ("policy", "clairvoyant", "slowdown"),
    [
        ("easy", False, "92.5765"),
        ("sjbf", False, "69.4054"),
        ("easy", True, "71.7224"),
        ("sjbf", True, "49.8477"),
        ("fcfs", False, "6814.9733"),
        ("conservative", False, "88.9973"),
    ],
)
@pytest.mark.slow
def test_average_bounded_slowdown_matches_published_figure(policy: str, clairvoyant: bool, slowdown: str) -> None:
    result = summary(policy, clairvoyant)
    assert result.jobs == 28_481
    assert f"{result.avg_bounded_slowdown:.4f}" == slowdown


@pytest.mark.parametrize(
    ("policy", "wait"), [("fcfs", "353776.4091"), ("conservative", "7310.5512"), ("easy", "6836.8721")]
)
def test_mean_wait_matches_published_figure(policy: str, wait: str) -> None:
    assert f"{summary(policy, False).mean_wait_s:.4f}" == wait
