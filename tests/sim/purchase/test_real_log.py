"""The properties of a plan also hold on windows of a real log."""

import gzip

import pytest

import sim
from fofoca_cli.sim.scenario_files import read_scenario
from tests.sim import published_logs

JOBS = 350
HOUR_S = 3600

pytestmark = [published_logs.needs_trace, pytest.mark.slow]


@pytest.fixture(scope="module", params=[4_000, 16_000])
def window(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("window")
    lines = gzip.decompress(published_logs.TRACE.read_bytes()).splitlines(keepends=True)
    rows = [line for line in lines if line.strip()[:1].isdigit()]
    (directory / "log.swf").write_bytes(b"".join(rows[request.param : request.param + JOBS]))
    (directory / "cluster.toml").write_text('[[node]]\nname = "old"\ncount = 25\ncpu = 4\nmemory = "64G"\n')
    return read_scenario(str(directory / "log.swf"), cluster=str(directory / "cluster.toml"))


def plan(window, bound_s, growth=0.0, **options):
    offers = [sim.parse_offer("new:cpu=4,memory=64G,price=1")]
    targets = [sim.parse_wait_target(f"mean_wait<={bound_s}s")]
    return sim.plan_purchase(window, sim.PurchaseRequest(offers, targets, growth={"": growth}, **options))


@pytest.fixture(scope="module")
def worst_wait_s(window):
    recorded = plan(window, 1000 * HOUR_S).recorded
    return round(max(waits_s[0] for waits_s in recorded.periods_s)) + 1


def test_target_that_the_log_met_needs_no_purchase(window, worst_wait_s):
    assert plan(window, worst_wait_s).verdict == "buy_nothing"


def test_more_growth_or_a_stricter_target_never_costs_less(window, worst_wait_s):
    questions = [(worst_wait_s, 0.3), (worst_wait_s, 0.5), (round(0.9 * worst_wait_s), 0.5)]
    plans = [plan(window, bound_s, growth) for bound_s, growth in questions]
    costs = [result.recommendation.cost for result in plans]
    assert {result.verdict for result in plans} == {"buy"}
    assert costs == sorted(costs)


def test_seed_does_not_change_the_purchase(window, worst_wait_s):
    first, second = (plan(window, worst_wait_s, 0.3, seed=seed).recommendation.add for seed in (0, 1))
    assert first == second != {}
