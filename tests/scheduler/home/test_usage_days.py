"""Tests for summing many days of usage in steps."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from scheduler.core.records import USAGE
from scheduler.core.steps import complete
from scheduler.home import usage_days
from scheduler.home.quota_reporter import BUDGETS_PER_STEP, budget_draws, sum_draws
from scheduler.home.usage import EXPIRED_AT_ONCE_MAX, RETENTION_DAYS, charges_s, count_charges
from scheduler.home.usage_days import DAY_S, CompressedDay, DaySums, UsageKey, rows_of
from scheduler.model.settings import Account, AnySetting, Qos, Ranking, User
from scheduler.model.usage import UsageDay, UsageTotals
from scheduler.settings.store import ClusterSettings
from tests.scheduler.queue.rule_cluster import LAB, RuleCluster
from tests.scheduler.settings.accounting_jobs import TASK

TODAY = 20_000
NOW_S = (TODAY + 0.7) * DAY_S


def random_day(rng: random.Random, day: int) -> CompressedDay:
    rows = {}
    for _ in range(rng.randrange(8)):
        account = rng.choice(["", "lab", "deleted"])
        key = UsageKey(day, account, rng.choice(["ana", "ben"]), rng.choice(["", "short"]), was_defined=bool(account))
        used_ms = rng.randrange(10**9)
        gpus = (("gpu", used_ms),) if rng.random() < 0.3 else ()
        rows[key.encode()] = UsageTotals(core_ms=used_ms, charged_ms=2 * used_ms, extra_ms=gpus)
    return CompressedDay.of(rows)


def random_setting(rng: random.Random) -> tuple[str, AnySetting]:
    budget = {
        "minutes_max": {"cpu": 1e9, "gpu": 1e9},
        "budget_decays": rng.random() < 0.5,
        "usage_reset_unix_s": rng.choice([0, int(NOW_S - rng.uniform(0, 30) * DAY_S)]),
    }
    ranking = Ranking(half_life_s=rng.choice([3600.0, 7.0 * DAY_S]))
    choices = {"account/lab": Account(**budget), "user/ana": User(**budget), "qos/short": Qos(**budget)}
    return rng.choice([*choices.items(), ("ranking/default", ranking)])


@pytest.mark.parametrize("seed", range(5))
def test_sums_give_the_same_charges_and_budgets_as_the_rows(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage_days, "ROWS_PER_STEP", 7)
    rng = random.Random(seed)
    days = {day: random_day(rng, day) for day in range(TODAY - 30, TODAY + 1)}
    rows = list(rows_of(days.values()))
    settings = ClusterSettings()
    day_sums = DaySums(settings)
    for _ in range(12):
        settings.merge([settings.new_entry(*random_setting(rng), author=1, unix_s=NOW_S)], NOW_S)
        sums = complete(day_sums.sums(days, NOW_S))
        charges = complete(count_charges(settings, sums, NOW_S))
        assert charges == pytest.approx(charges_s(settings, rows, NOW_S), abs=0.01)
        spent = dict(sum_draws(budget_draws(settings, key, used, NOW_S, decayed) for key, used, decayed in sums))
        expected = dict(sum_draws(budget_draws(settings, key, used, NOW_S) for key, used in rows))
        assert spent.keys() == expected.keys()
        for name, amount in spent.items():
            assert dict(amount.extra) == pytest.approx(dict(expected[name].extra), abs=len(rows))


def test_past_days_are_summed_in_steps_and_only_once() -> None:
    used = UsageTotals(charged_ms=1)
    days = {
        day: CompressedDay.of({f"{day}//user{number}": used for number in range(100)})
        for day in range(TODAY - 100, TODAY)
    }
    day_sums = DaySums(ClusterSettings())
    assert len(list(day_sums.sums(days, NOW_S))) == 100 * 100 // usage_days.ROWS_PER_STEP
    assert list(day_sums.sums(days, NOW_S + 30)) == []


def restart_with_usage(cluster: RuleCluster, days_ago: int, users: int) -> None:
    host = cluster.world.hosts["n1"]
    host.crash()
    day = int(host.unix() // DAY_S) - days_ago
    row = msgspec.msgpack.encode(UsageTotals(core_ms=60_000))
    host.disk[USAGE] |= {UsageKey(day, "lab", f"user{number}").encode(): row for number in range(users)}
    host.start()


def test_budget_keeps_the_usage_that_is_counted_during_a_recount(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scheduler.core.steps.STEP_INTERVAL_S", 5.0)
    cluster = RuleCluster({**LAB, "account/lab": Account(minutes_max={"cpu": 1e6}, budget_decays=False)})
    restart_with_usage(cluster, days_ago=3, users=3 * BUDGETS_PER_STEP)
    home = cluster.agent("n1")._parts.home
    for _ in range(20):
        job = cluster.submit("n1", replace(TASK, time_limit_s=60.0))
        cluster.run(4)
        cluster.cancel(job)
        cluster.run(3)
        spent_ms = dict(home.quotas._spent["account/lab"].extra)["cpu-minutes"]
        assert spent_ms == sum(row.used.core_ms for row in home.usage.rows())
    assert spent_ms > 3 * BUDGETS_PER_STEP * 60_000


def test_expired_rows_are_deleted_in_several_commits() -> None:
    cluster = RuleCluster({})
    restart_with_usage(cluster, days_ago=RETENTION_DAYS + 1, users=2 * EXPIRED_AT_ONCE_MAX + 1)
    cluster.submit("n1", replace(TASK, time_limit_s=10.0))
    cluster.run(200)
    assert not [key for key in cluster.world.hosts["n1"].disk[USAGE] if "/lab/" in key]


def test_copy_with_invalid_rows_cannot_be_decoded() -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(msgspec.msgpack.encode({"timelines": [], "rows": {"1//ana": "text"}}), type=UsageDay)
