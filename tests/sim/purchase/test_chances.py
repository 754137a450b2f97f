"""Every purchase has a chance of success that comes from the measured errors, and the plan shows it first."""

import json
import re
from itertools import product
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import sim
from sim.purchase.advice import advise, chance_of
from sim.purchase.estimate import Estimate, PoolNeed
from sim.purchase.history import WeeklyDemand, latest_weeks
from sim.purchase.margin import MarginRow, MarginTable
from sim.purchase.outlook import judge
from sim.purchase.overview import overview
from sim.purchase.periods import WEEK_S
from sim.purchase.planner import estimate_need
from sim.purchase.search import PurchaseSearch
from sim.purchase.summary import summary
from sim.replay.workload import Details
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace, Unserved

HOUR_S = 3600
TABLE = MarginTable(
    21, 11, (0.05, 0.5, 0.8, 0.9, 0.95),
    [MarginRow(2, 100, (0.6, 1.1, 1.5, 1.8, 2.0)), MarginRow(26, 100, (0.7, 1.0, 1.2, 1.3, 1.5))],
)  # fmt: skip
ESTIMATE = Estimate(["cpu", "gpu"], [1, 5], (0, 2), [PoolNeed(1.25, (0.05, 0)), PoolNeed(0.8, (0, 0.1))], 26)
CPU = "cpu:cpu=8,memory=32G,price=1"


@pytest.fixture(autouse=True)
def fixed_table_and_one_draw(monkeypatch):
    monkeypatch.setattr("sim.purchase.planner.load_table", lambda: TABLE)
    monkeypatch.setattr("sim.purchase.study.DRAWN_JOBS", 1)


def site(weeks=4, gpus=0):
    """Return random whole-node jobs that load eight nodes to two thirds."""
    rng = Random(1)
    work = sim.Workload("site")
    for number in range(55 * weeks):
        run_s = rng.randrange(6 * HOUR_S, 26 * HOUR_S)
        work.append(sim.Job(number, rng.randrange(weeks * WEEK_S), run_s, 26 * HOUR_S, 8, 1))
        work.details.append(Details("ana", gpus=gpus, nodes=1))
    work.sort()
    cluster = sim.Cluster((sim.NodeType("old", 8, "32G", 8, gpus=gpus),))
    return sim.Scenario(BatchTrace(work, 64, Findings("site"), {}), cluster, policy="fofoca" if gpus else "easy")


def request(hours=2, offers=(CPU,), growth=0.3, **options):
    targets = [sim.parse_wait_target(f"p95_wait<{hours}h")]
    return sim.PurchaseRequest(list(map(sim.parse_offer, offers)), targets, growth={"": growth}, **options)


def first_section(plan):
    return summary(plan)[0][1]


def test_margin_enlarges_only_the_pools_that_are_short():
    advice = advise(ESTIMATE, TABLE)
    assert advice.by_chance == {0.5: (0, 2), 0.8: (0, 4), 0.9: (1, 5)}
    assert advice.recommended == (0, 4)
    assert advise(replace(ESTIMATE, weeks=2), TABLE).recommended == (5, 7)


def test_no_added_node_lowers_the_chance_and_none_exceeds_the_table():
    estimate = replace(ESTIMATE, insufficient=[(9, 1), (3, 5)], unusable=[(2, 0)])
    chances = {fleet: chance_of(estimate, TABLE, fleet) for fleet in product(range(12), repeat=2)}
    for cpu, gpu in product(range(11), repeat=2):
        assert chances[cpu, gpu] <= min(chances[cpu + 1, gpu], chances[cpu, gpu + 1])
    assert (chances[0, 0], chances[11, 0], chances[11, 11]) == pytest.approx((0, 0.2, 0.95))


def test_plan_offers_the_purchases_that_the_benchmark_scores():
    shares = []
    plan = sim.plan_purchase(site(), request(), on_share=shares.append)
    advice = advise(estimate_need(site(), request()), TABLE)
    purchases = plan.document()["chances"]["purchases"]
    assert {option["level"]: (option["add"]["cpu"],) for option in purchases} == advice.by_chance
    assert plan.recommendation.add == purchases[1]["add"]
    labels = [row[0] for row in overview(plan)[0].rows]
    assert labels == ["minimum", "at least 50%", "recommended", "at least 90%", "spreadsheet"]
    minimum = plan.document()["minimum"]
    assert minimum["add"] == sim.plan_purchase(site(), request(confidence=0)).recommendation.add
    assert f"their smaller margin saves {plan.chances.saving:g}." in first_section(plan)
    assert "The chance also allows for busier periods." in overview(plan)[0].text
    assert 0 == shares[0] < shares[-1] < 1
    assert shares == sorted(shares)


@pytest.mark.parametrize(("months", "has_notice"), [(4, False), (12, True)])
def test_horizon_beyond_the_measured_one_has_a_notice(months, has_notice):
    assert ("measured 21 weeks ahead" in first_section(sim.plan_purchase(site(), request(months=months)))) == has_notice


def test_chart_agrees_with_the_plan_for_a_budget():
    plan = sim.plan_purchase(site(), request())
    page = json.loads(sim.purchase_report(plan, "site").split('id="data">')[1].split("</script>")[0])
    headline = page["parts"][0]
    assert re.fullmatch(r"Buy .* for \d+\.", headline["title"])
    assert re.fullmatch(r"The chance of meeting the targets is \d+%\.", headline["text"])
    chance_chart, demand_chart = next(part["parts"] for part in page["parts"] if part["kind"] == "row")
    curve = dict(chance_chart["series"][0]["points"])
    for budget in (2, plan.recommendation.cost - 1):
        limited = sim.plan_purchase(site(), request(budget=budget))
        assert limited.chance == curve[budget] < 0.8
        assert limited.needed.add == plan.recommendation.add
    recorded, grown, *_ = (series["points"] for series in demand_chart["series"])
    assert grown[0][1] == pytest.approx(1.3 * recorded[0][1])


def test_chance_of_buying_nothing_depends_on_the_headroom():
    relaxed = sim.plan_purchase(site(), request(100, growth=0))
    worst_hours = max(period.waits_s[0] for period in relaxed.today.periods) / HOUR_S
    tight = sim.plan_purchase(site(), request(1.05 * worst_hours, growth=0, confidence=0.99))
    assert relaxed.verdict == tight.verdict == "buy_nothing"
    assert tight.chance < 0.5 < 0.75 < relaxed.chance
    assert tight.chances.purchases[0.8].purchase.add
    assert "too short to confirm --confidence 99%" in first_section(tight)
    assert not relaxed.waived
    assert "can be a quiet spell" in first_section(tight)


@pytest.mark.parametrize(
    ("weeks", "existing", "chance", "added"),
    [(2, 1.2, 0.41, 6), (2, 2.6, 0.95, 0), (2, 0.6, 0.05, 9), (26, 1.2, 0.8, 0)],
)
def test_short_history_discounts_only_a_small_spare_capacity(weeks, existing, chance, added):
    table = replace(TABLE, rows=[replace(TABLE.rows[0], lull=1.3), TABLE.rows[1]])
    estimate = Estimate(["cpu"], [1], (0,), [PoolNeed(existing, (0.1,))], weeks)
    assert chance_of(estimate, table, (0,)) == pytest.approx(chance)
    assert advise(estimate, table).recommended == (added,)


def test_nodes_that_the_large_jobs_do_not_fit_add_no_chance():
    today = site(gpus=8)
    today.source.workload.details[5] = Details("ana", gpus=1, nodes=1)
    offers = ("big:cpu=8,memory=32G,gpus=8,price=10", "small:cpu=8,memory=32G,gpus=4,price=3")
    plan = sim.plan_purchase(today, request(offers=offers, replays=8))
    assert list(plan.options["spreadsheet"].purchase.add) == ["small"]
    assert plan.options["spreadsheet"].chance == plan.chances.curve[0][1]
    assert "do not fit on those nodes" in plan.spreadsheet_difference
    assert list(plan.recommendation.add) == ["big"]


def test_overcommit_is_not_offered_without_measured_usage():
    assert "Overcommit" not in first_section(sim.plan_purchase(site(), request(12, growth=0.01)))


def test_free_change_without_effect_does_not_suffice_after_a_quiet_spell(monkeypatch):
    quiet = replace(TABLE, rows=[MarginRow(4, 100, (0.6, 0.9, 1.02, 1.3, 1.5), lull=3.0)])
    monkeypatch.setattr("sim.purchase.planner.load_table", lambda: quiet)
    monkeypatch.setattr("sim.purchase.alternatives._policy_changes", lambda scenario: [("Change nothing", scenario)])
    plan = sim.plan_purchase(site(), request(40, growth=0.01))
    assert plan.recommendation.add
    assert not plan.alternatives[0].forecast.score.met


def test_only_the_latest_26_weeks_count():
    today = site(30)
    work = latest_weeks(today.source).workload
    assert work.submit_s[-1] - work.submit_s[0] == 26 * WEEK_S
    assert work.details[0].carried
    before = estimate_need(today, request())
    today.source.workload.needs[:100] = [64] * 100
    assert estimate_need(today, request()) == before


def test_sample_of_the_periods_finds_the_need_of_the_busy_ones(monkeypatch):
    today = site(26)
    today.source.workload.needs[600:900] = [24] * 300
    [complete] = estimate_need(today, request()).fleet
    monkeypatch.setattr("sim.purchase.study.SAMPLED_JOBS", 10)
    assert estimate_need(today, request()).fleet == (complete,)
    assert "replay 5 of the 13 periods" in str(
        sim.plan_purchase(today, request()._replace(targets=(), budget=0)).assumptions
    )


@pytest.mark.parametrize(
    ("weekly_rise", "growth", "warns"), [(0, 0, False), (2, 0, True), (2, 1, False), (-1, 0.3, True)]
)
def test_trend_that_contradicts_the_growth_has_a_caution(weekly_rise, growth, warns):
    rng = Random(1)
    demand = WeeklyDemand([rng.gauss(100 + weekly_rise * (week - 13), 10) for week in range(26)], growth)
    plan = sim.plan_purchase(site(), request(100, growth=0))._replace(demands=[demand])
    assert ("use --growth=" in first_section(plan)) == warns


def test_new_nodes_remove_a_backlog_that_the_sampled_periods_lack(monkeypatch):
    today = site(26)
    work = today.source.workload
    work.needs[300:900] = [16] * 600
    work.recorded_waits_s = [
        start_s - at_s for start_s, at_s in zip(today.replay().starts_s, work.submit_s, strict=True)
    ]
    [complete] = estimate_need(today, request()).fleet
    monkeypatch.setattr("sim.purchase.study.SAMPLED_JOBS", 10)
    sampled = estimate_need(today, request())
    assert sampled.is_reliable
    assert sampled.capacity_ratio((complete,)) == pytest.approx(1, abs=0.1)


def test_suggested_growth_agrees_with_the_trend():
    demand = WeeklyDemand(range(10, 36), resource="gpus")
    plan = sim.plan_purchase(site(), request(100, growth=0))._replace(demands=[WeeklyDemand([1] * 26), demand])
    [percent] = re.findall(r"demand for GPUs .* --growth=(\d+)%", first_section(plan))
    assert demand._replace(growth=int(percent) / 100).contradicting_trend(12) is None


def test_new_nodes_remove_the_waits_of_a_site_without_backfilling():
    today = site(8)
    work = today.source.workload
    work.needs[:] = Random(1).choices([1, 4, 32], [5, 4, 1], k=len(work))
    starts_s = today._replace(policy="fcfs").replay().starts_s
    work.recorded_waits_s = [start_s - at_s for start_s, at_s in zip(starts_s, work.submit_s, strict=True)]
    plan = sim.plan_purchase(today, request(0.01, ["huge:cpu=512,memory=1T,price=1"], growth=0))
    assert (plan.verdict, plan.model) == ("buy", "recorded")
    assert plan.recommendation.forecast.waits_s == pytest.approx([0], abs=1e-6)


def test_job_that_was_pending_before_the_export_does_not_lengthen_the_history():
    today = site(2)
    pending = Unserved(-3 * WEEK_S, 26 * HOUR_S, 8, Details("ana", nodes=1), 5)
    today = today._replace(source=today.source._replace(unserved=[pending]))
    assert estimate_need(today, request()).weeks == pytest.approx(2, abs=0.1)


def test_budget_is_not_spent_on_nodes_that_add_no_chance():
    today = site(gpus=8)
    work = today.source.workload
    work.details[::2] = [Details("ana", partition="cpu.q", nodes=1)] * len(work.details[::2])
    offers = (CPU, "gpu:cpu=8,memory=32G,gpus=8,price=100")
    ample = sim.plan_purchase(today, request(offers=offers, budget=120))
    smaller = sim.plan_purchase(today, request(offers=offers, budget=ample.recommendation.cost - 1))
    assert ample.verdict == "low_confidence"
    assert smaller.chance < ample.chance - 0.01
    assert "margin saves" not in first_section(ample)
    assert "2 queues or partitions share all nodes" in str(ample.assumptions)


def test_purchase_without_growth_names_the_periods_that_miss():
    overall_s = sim.plan_purchase(site(), request(100, growth=0)).today.waits_s[0]
    plan = sim.plan_purchase(site(), request(1.01 * overall_s / HOUR_S, growth=0))
    assert plan.verdict == "buy"
    assert "as a whole, but misses them in" in first_section(plan)


def test_small_budget_buys_no_node_that_saves_only_seconds():
    wanted = request(budget=3)

    def outlook(_trial, fleet):
        wait_s = {0: 30_000, 1: 22_000, 2: 19_274}.get(fleet[0], 19_270)
        draw = SimpleNamespace(rows_s=[[wait_s]] * 2, mean_wait_s=wait_s / (1 + fleet[0]), unrunnable=0, falls_behind=0)
        return judge([draw], [draw], wanted.targets, 0.9, is_overloaded=False)

    forecaster = SimpleNamespace(
        metrics=wanted.targets, get=outlook, all=lambda pairs: [outlook(*pair) for pair in pairs]
    )
    search = PurchaseSearch(forecaster, wanted, 64, 20, 0, strands_jobs=False)
    assert search.choose(None, has_goal=False).fleet == (2,)


@pytest.mark.parametrize(("memory_mib", "gpus", "label"), [(32_768, 1, "memory"), (1024, 8, "GPUs")])
def test_chart_and_small_budget_name_the_scarce_resource(memory_mib, gpus, label):
    today = site(gpus=8)
    work = today.source.workload
    work.needs[:] = [1] * len(work)
    work.details[:] = [Details("ana", memory_mib=memory_mib, gpus=gpus, nodes=1)] * len(work)
    plan = sim.plan_purchase(today, request(offers=["big:cpu=8,memory=32G,gpus=8,price=10"], budget=14))
    assert re.findall(r"Weekly demand for (\w+)", sim.purchase_report(plan, "site")) == [label]
    assert plan.document()["demand"]["resource"] == label.lower()
    assert f"jobs still wait for {label}." in first_section(plan)
    assert "The remaining 4 buys no node" in first_section(plan)


def test_jobs_that_need_retired_nodes_get_no_suggestion_of_a_model():
    today = site(gpus=8)
    today.source.workload.details[5] = Details("ana", nodes=1)
    text = first_section(sim.plan_purchase(today, request(retire=[host.name for host in today.hosts])))
    assert "need the retired nodes" in text
    assert "--model" not in text
