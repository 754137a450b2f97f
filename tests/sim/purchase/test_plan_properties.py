"""A plan starts from the record, and its cost follows the growth and the target."""

from heapq import heappop, heappush
from random import Random

import pytest

import sim
from sim.purchase.hidden_limits import Limit
from sim.purchase.hidden_rules import infer_rules
from sim.replay.workload import DAY_S
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace

HOUR_S = 3600
NODES = 6
PAUSE_S = 36 * HOUR_S


def site(rule, seed, load=0.8):
    """Return three weeks of one-core jobs from a queue with a rule that the scenario does not describe."""
    rng = Random(seed)
    arrivals = []
    for _ in range(round(load * NODES * 21 * DAY_S / (16 * HOUR_S))):
        submit_s = rng.randrange(21 * DAY_S)
        hold_s = rng.randrange(8 * HOUR_S) if rule == "holds" and rng.random() < 0.4 else 0
        arrivals.append((submit_s + hold_s, submit_s, rng.randrange(8 * HOUR_S, 24 * HOUR_S)))
    free_s = [0] * (3 if rule == "limit" else NODES)
    work = sim.Workload("site")
    for number, (ready_s, submit_s, run_s) in enumerate(sorted(arrivals)):
        start_s = max(ready_s, heappop(free_s))
        if rule == "downtime" and 0 <= start_s - 9 * DAY_S < PAUSE_S:
            start_s = 9 * DAY_S + PAUSE_S
        heappush(free_s, start_s + run_s)
        work.append(sim.Job(number, submit_s, run_s, 24 * HOUR_S, 1, 1))
        work.recorded_waits_s.append(start_s - submit_s)
    work.sort()
    cluster = sim.Cluster((sim.NodeType("old", 1, "4G", NODES),))
    return sim.Scenario(BatchTrace(work, NODES, Findings("site"), {}), cluster, policy="easy")


def plan(today, bound_s, growth=0.0, **options):
    offers = [sim.parse_offer("new:cpu=1,memory=4G,price=1")]
    targets = [sim.parse_wait_target(f"p95_wait<={bound_s}s")]
    return sim.plan_purchase(today, sim.PurchaseRequest(offers, targets, growth={"": growth}, **options))


def rules_of(today):
    return infer_rules(today, today.replay().starts_s)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("rule", "load"), [("none", 0.9), ("holds", 0.8), ("downtime", 0.8), ("limit", 0.4)])
def test_target_that_every_recorded_period_met_needs_no_purchase(rule, load, seed):
    today = site(rule, seed, load)
    recorded = plan(today, 30 * DAY_S).recorded
    result = plan(today, max(waits_s[0] for waits_s in recorded.periods_s))
    assert (result.verdict, result.first_miss_month) == ("buy_nothing", None)
    assert list(result.today.waits_s) == recorded.waits_s


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "hours"), [("holds", 16), ("downtime", 48)])
def test_more_growth_never_costs_less(rule, hours):
    today = site(rule, 1)
    costs = [plan(today, hours * HOUR_S, growth).recommendation.cost for growth in (0, 0.1, 0.2, 0.25, 0.3, 0.5)]
    assert costs == sorted(costs)
    assert costs[0] < costs[-1] <= 2 * NODES


def test_stricter_target_never_costs_less():
    today = site("holds", 2)
    costs = [plan(today, hours * HOUR_S, 0.3).recommendation.cost for hours in (96, 24, 20, 12)]
    assert costs == sorted(costs)
    assert costs[0] < costs[-1]


def test_seed_does_not_change_the_purchase():
    today = site("downtime", 3)
    first, second = (plan(today, 48 * HOUR_S, 0.3, seed=seed).recommendation.add for seed in (0, 1))
    assert first == second != {}


def test_downtime_is_found_with_its_times():
    rules = rules_of(site("downtime", 1))
    [downtime] = rules.downtime
    assert downtime.end_s == 9 * DAY_S + PAUSE_S
    assert downtime.begin_s == pytest.approx(9 * DAY_S, abs=8 * HOUR_S)
    assert not rules.limits
    assert not rules.holds_s


def test_limits_and_holds_are_found_only_where_they_apply():
    assert rules_of(site("limit", 1, 0.4)).limits == {"user u1": Limit("jobs", 3)}
    assert 0 < max(rules_of(site("holds", 1)).holds_s.values()) < 8 * HOUR_S
    assert not any(rules_of(site("none", 1)))


def test_no_purchase_is_recommended_against_waits_that_holds_cause():
    result = plan(site("holds", 1, 0.4), HOUR_S)
    assert result.verdict == "cannot_tell"
    assert "holds" in result.decision.doubts[0].missing
    assert "misses its target by at most 20%" in result.decision.doubts[0].reason
    assert (result.options, result.first_miss_month) == ({}, 0)


@pytest.mark.parametrize("seed", range(4))
def test_budget_below_the_recommendation_does_not_suffice(seed):
    today = site("holds", seed, 0.95)
    result = plan(today, 12 * HOUR_S)
    assert result.verdict == "buy"
    assert not plan(today, 12 * HOUR_S, budget=result.options["cheaper"].purchase.cost).meets_targets


def test_replay_with_the_inferred_rules_counts_as_validated():
    result = plan(site("holds", 1, 0.3), DAY_S, 0.3)
    assert (result.validation.verdict, result.verdict) == ("unreliable", "buy_nothing")


def test_options_trade_cost_against_load_and_risk():
    document = plan(site("none", 1), 2 * HOUR_S, 0.5).document()
    cheaper, recommended, safer, spreadsheet = document["options"].values()
    assert cheaper["cost"] < recommended["cost"] < safer["cost"]
    assert cheaper["load"] > recommended["load"] > safer["load"]
    assert 0.5 <= cheaper["chance"] < 0.8 <= recommended["chance"] < 0.9 <= safer["chance"]
    assert spreadsheet["add"] == {"new": NODES // 2}
    assert "today's cluster already misses" in document["spreadsheet_difference"]
