"""The purchase benchmark computes the true answers, the margins and the scores correctly."""

import msgspec
import pytest

from benchmarks.sim.sites.margins import Error, fit, fit_without, format_table
from benchmarks.sim.sites.scores import Outcome, median_excess, pinball_loss, success_rate
from benchmarks.sim.sites.site import PERIOD_S, Offer, Site
from benchmarks.sim.sites.spreadsheet import cheapest_mix
from benchmarks.sim.sites.true_queue import HOUR_S, WEEK_S, Job, Node, Rules
from sim.purchase.margin import MarginTable

SAME = Offer("same", Node(), 1000)
SITE = Site(4, [SAME], 0, "p95_wait", 60, [], {}, Rules(), [])
ERRORS = [Error("a", 26, 1 + percent / 100) for percent in range(101)]


@pytest.mark.parametrize(("bursts", "needed"), [((9, 7, 5), 7), ((3, 3), 3), ((4, 4), 4), ((17, 17), None)])
def test_true_need_covers_all_periods_but_the_busiest(bursts, needed):
    future = []
    for period, count in enumerate(bursts):
        future += [Job(WEEK_S + period * PERIOD_S, HOUR_S, HOUR_S, 1, 1, 16)] * count
    assert SITE._replace(future=future).nodes_needed() == needed


@pytest.mark.parametrize(("memory_gib", "purchase"), [(16, (0, 2)), (64, (4, 0))])
def test_spreadsheet_buys_cheap_cores_only_if_memory_suffices(memory_gib, purchase):
    history = [Job(0, HOUR_S, HOUR_S, 1, 1, 16, memory_gib)]
    site = SITE._replace(offers=[SAME, Offer("dense", Node(cores=32), 1400)], history=history)
    assert cheapest_mix(site, 2) == purchase


def test_scored_log_has_no_effect_on_its_margin():
    errors = ERRORS + [Error("b", 26, 5.0)] * 100
    assert fit_without(errors, "b").ratio(26, 0.8) == 1.8
    assert fit(errors).ratio(26, 0.8) == 5.0


def test_shorter_history_gets_no_smaller_margin():
    table = fit(ERRORS + [Error("a", 6, 1.0)] * 10)
    assert table.ratio(6, 0.8) == 1.8


@pytest.mark.parametrize(("ratio", "lull"), [(1.0, 1.0), (1.8, 1.2)])
def test_spare_capacity_is_discounted_only_if_it_was_misleading(ratio, lull):
    errors = [Error("a", 6, 1.5)] * 20 + [Error("a", 6, ratio, existing=1.2)] * 5
    assert fit(errors).lull(6) == lull


def test_written_table_can_be_loaded():
    table = fit(ERRORS)
    assert msgspec.json.decode(format_table(table), type=MarginTable) == table


def test_pinball_loss_is_lowest_for_the_true_quantile():
    needs = range(1, 100)
    assert min(needs, key=lambda size: sum(pinball_loss(0.8, size / need) for need in needs)) == 80


def test_site_where_no_purchase_helps_counts_as_a_failure():
    outcomes = [Outcome("a", 0.8, 0.8, True, 1.5), Outcome("a", 0.8, 0.8, False, None)]
    assert success_rate(outcomes) == 0.5
    assert median_excess(outcomes) == 0.5
