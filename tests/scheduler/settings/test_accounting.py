"""QOS, associations, account trees, budgets and billing."""

import msgspec
import pytest
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.home.usage import UsageKey, UsageTotals
from scheduler.model.errors import InvalidSpec, OperationNotAllowed, OwnerOverloaded
from scheduler.model.events import SetSetting, SubmitJob, UpdateJob
from scheduler.model.job import ArrayRange, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.settings import Account, AnySetting, Association, Qos, Ranking, SettingEntry, User
from scheduler.queue.fair_share import FairShare
from scheduler.queue.quotas import QuotaTracker
from scheduler.settings.associations import qos_tier
from scheduler.settings.store import ClusterSettings
from tests.scheduler.queue.rule_cluster import LAB, TASK, RuleCluster, queued
from tests.scheduler.settings.accounting_jobs import GPU_TASK, waits_for


def check(cluster: RuleCluster, spec: JobSpec, owner: str = "user") -> JobSpec:
    checked = cluster.agent("n1")._parts.home.intake.check(SubmitJob(owner, spec, 0.0))
    assert isinstance(checked, JobSpec)
    return checked


def test_qos_limit_replaces_the_inherited_limit() -> None:
    account = Account(user_running_jobs_max=1, qos=("normal", "wide"))
    cluster = RuleCluster({"qos/wide": Qos(user_running_jobs_max=3), **LAB, "account/lab": account})
    array = cluster.submit("n2", queued(replace(TASK, array=ArrayRange(0, 4)), qos="wide"))
    plain = cluster.submit("n3", TASK)
    assert waits_for(cluster, array) == "qos/wide:user user-jobs"
    assert waits_for(cluster, plain) == "association/lab:user user-jobs"
    assert (cluster.starts(array), cluster.starts(plain)) == (3, 0)


def test_membership_and_qos_are_checked_at_submission() -> None:
    short = Qos(job_time_max_s=60, deny_on_limit=True)
    cluster = RuleCluster({"qos/short": short, **LAB, "association/lab:user": Association(qos=("short",))})
    applied = check(cluster, replace(TASK, time_limit_s=None))
    assert (applied.queueing.account, applied.queueing.qos, applied.time_limit_s) == ("lab", "short", 60)
    with pytest.raises(OperationNotAllowed, match="qos short is 1m per job"):
        check(cluster, TASK)
    with pytest.raises(InvalidSpec, match="allowed for you: short"):
        check(cluster, queued(TASK, qos="normal"))
    with pytest.raises(InvalidSpec, match="belong to no account"):
        check(cluster, queued(TASK, account="lab"), "stranger")


def test_job_beyond_a_per_job_limit_waits_until_the_limit_is_raised() -> None:
    cluster = RuleCluster({"user/user": User(job_resources_max={"gpu": 0})})
    job = cluster.submit("n2", GPU_TASK)
    assert "gpu" in waits_for(cluster, job).lower()
    assert ("user/user", "job-gpu") in [summary.why_limit for summary in cluster.agent(f"n{job % 1000}").jobs()]
    cluster.set({"user/user": User()})
    assert cluster.starts(job) == 1


def test_array_elements_count_as_submitted_jobs() -> None:
    cluster = RuleCluster({**LAB, "account/lab": Account(user_submitted_jobs_max=3)})
    array = cluster.submit("n1", replace(TASK, array=ArrayRange(0, 2)))
    with pytest.raises(OwnerOverloaded, match="limited to 3 unfinished jobs"):
        check(cluster, TASK)
    cluster.cancel(array)
    cluster.run(15)
    check(cluster, TASK)


def test_budget_counts_past_usage_until_it_is_reset() -> None:
    account = Account(minutes_max={"gpu": 1.5}, budget_decays=False)
    cluster = RuleCluster({**LAB, "account/lab": account})
    first, second = (cluster.submit(home, replace(GPU_TASK, time_limit_s=60.0)) for home in ("n2", "n3"))
    assert waits_for(cluster, second) == "account/lab gpu-minutes"
    cluster.run(70)
    assert cluster.agent("n2").job_state(first) is State.FAILED
    assert waits_for(cluster, second) == "account/lab gpu-minutes"
    (quota,) = cluster.agent("n1").shares(None).quotas
    assert (quota.used, quota.limit) == (pytest.approx(1.0, abs=0.05), 1.5)
    cluster.set({"account/lab": replace(account, usage_reset_unix_s=int(cluster.world.hosts["n1"].unix()))})
    assert cluster.starts(second) == 1


def test_billing_weights_and_gpu_time_are_recorded() -> None:
    cluster = RuleCluster({"ranking/default": Ranking(billing={"cpu": 1, "gpu": 10})})
    cluster.submit("n1", replace(GPU_TASK, time_limit_s=10.0))
    cluster.run(15)
    (row,) = cluster.agent("n1").usage()
    assert (row.used.charged_ms, row.used.extra_ms) == (int(10.5 * row.used.run_ms), (("gpu", row.used.run_ms),))


def test_usage_rows_without_new_features_keep_their_format() -> None:
    assert UsageKey(7, "lab", "ana").encode() == "7/lab/ana"
    assert UsageKey.decode(UsageKey(7, "", "ana", "short", 9).encode()) == UsageKey(7, "", "ana", "short", 9)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode([1] * 7), type=UsageTotals) == UsageTotals(*[1] * 7)


def test_running_job_cannot_grow_beyond_its_limit() -> None:
    cluster = RuleCluster({"user/user": User(resources_max={"cpu": 0.6})})
    job = cluster.submit("n1", TASK)
    cluster.run(1)
    larger = replace(cluster.agent("n1").spec(job), request=Resources(700, TASK.request.memory_bytes))
    with pytest.raises(OperationNotAllowed, match=r"limited to 0\.6 cores"):
        cluster.agent("n1")._parts.home.on_update_job(Effects(0.0), UpdateJob(job, larger))


def test_usage_of_a_sibling_lowers_the_fair_share_of_the_whole_subtree() -> None:
    accounts = {"top": Account(), "busy": Account(parent="top"), "idle": Account(parent="top"), "other": Account()}
    settings = ClusterSettings()
    settings.merge([SettingEntry(f"account/{name}", 1, 1, account) for name, account in accounts.items()], 0.0)
    shares = FairShare(settings)
    shares.on_usage_charges("n1", (("busy", "ana", 1000.0), ("idle", "ben", 1.0), ("other", "cai", 1.0)))
    assert shares.factor("busy", "ana") < shares.factor("idle", "ben") < shares.factor("other", "cai")


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("account/top", Account(parent="lab"), "own ancestor"),
        ("account/top", None, "sub-accounts first"),
        ("account/new", Account(parent="missing"), "no such account"),
        ("account/new", Account(qos=("missing",)), "Create qos/missing"),
        ("association/missing:ana", Association(), "Create account/missing"),
        ("association/lab", Association(), "ACCOUNT:USER"),
        ("qos/q", Qos(minutes_max={"nodes": 1}), "Nodes have no budget"),
        ("qos/q", Qos(minutes_max={"cpu": -1}), "from 0"),
    ],
)
def test_invalid_setting_is_rejected(name: str, value: AnySetting | None, message: str) -> None:
    cluster = RuleCluster({"account/top": Account(), "account/lab": Account(parent="top")})
    with pytest.raises(InvalidSpec, match=message):
        cluster.agent("n1")._parts.settings.on_set(Effects(0.0), SetSetting(name, value, 0.0))


def test_cost_of_a_released_quota_does_not_depend_on_the_blocked_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = RuleCluster({"user/user": User(resources_max={"tasks": 1})})
    first, second, *_ = (cluster.submit("n2", TASK) for _ in range(100))
    checks: list[object] = []
    headroom = QuotaTracker.headroom
    monkeypatch.setattr(
        QuotaTracker, "headroom", lambda self, draws, *rest: checks.append(draws) or headroom(self, draws, *rest)
    )
    cluster.cancel(first)
    cluster.await_start(second, 15)
    assert len(checks) < 15


def test_cluster_without_qos_ignores_the_option_with_a_warning() -> None:
    cluster = RuleCluster({})
    spec = queued(TASK, qos="long")
    assert check(cluster, spec).queueing.qos == ""
    assert [warning.code for warning in cluster.agent("n1").warnings("user", spec, 0.0)] == ["qos-ignored"]


@pytest.mark.parametrize(
    ("time_limit_s", "time_max_s", "warns"), [(None, None, True), (600.0, None, False), (None, 60.0, False)]
)
def test_default_time_limit_that_needs_the_whole_budget_causes_a_warning(
    time_limit_s: float | None, time_max_s: float | None, warns: bool
) -> None:
    account = Account(minutes_max={"gpu": 10})
    if time_max_s:
        account = replace(account, job_time_max_s=time_max_s)
    cluster = RuleCluster({**LAB, "account/lab": account})
    warnings = cluster.agent("n1").warnings("user", replace(GPU_TASK, time_limit_s=time_limit_s), 0.0)
    assert any("needs the whole budget of account/lab" in warning for warning in warnings) == warns


@pytest.mark.parametrize(
    ("lists", "tiers"),
    [
        ({}, {"": 0, "low": 0}),
        ({"high": ("low",)}, {"high": 1, "": 1, "low": 0}),
        ({"high": ("normal", "low"), "normal": ("low",)}, {"high": 2, "": 1, "low": 0, "unknown": 2}),
        ({"a": ("b",), "b": ("a",)}, {"a": 0, "b": 0}),
    ],
)
def test_only_a_qos_in_a_preempt_list_gets_a_lower_tier(lists: dict, tiers: dict) -> None:
    store = ClusterSettings()
    for name, victims in lists.items():
        store.merge([store.new_entry(f"qos/{name}", Qos(preempts=victims), 1, 1.0)], 1.0)
    assert {name: qos_tier(store, name) for name in tiers} == tiers


def test_usage_of_a_deleted_account_stays_in_its_parents_budget() -> None:
    budget = Account(minutes_max={"cpu": 100}, budget_decays=False)
    cluster = RuleCluster({"account/lab": budget, "account/grant": Account(users=("user",), parent="lab")})
    cluster.submit("n1", queued(replace(TASK, time_limit_s=120.0), account="grant"))
    cluster.run(200)
    (before,) = cluster.agent("n1").shares(None).quotas
    cluster.set({"account/grant": None})
    cluster.run(70)
    (after,) = cluster.agent("n1").shares(None).quotas
    assert after.used == before.used > 0
    assert [row.parents for row in cluster.agent("n1")._parts.home.usage.rows()] == [("lab",)]
    key = UsageKey(7, "grant", "ana", was_defined=True, parents=("lab", "faculty"))
    assert UsageKey.decode(key.encode()) == key


def test_usage_of_a_deleted_account_does_not_spend_the_default_account() -> None:
    budget = Account(minutes_max={"cpu": 100}, budget_decays=False)
    settings = {"account/lab": budget, "user/user": User(account="lab"), "account/grant": Account(users=("user",))}
    cluster = RuleCluster(settings)
    for account, time_s in (("grant", 120.0), ("", 12.0)):
        cluster.submit("n1", queued(replace(TASK, time_limit_s=time_s), account=account))
    cluster.run(140)
    cluster.set({"account/grant": None})
    cluster.run(70)
    (quota,) = cluster.agent("n1").shares(None).quotas
    assert quota.used == pytest.approx(0.1, abs=0.03)
    key = UsageKey(7, "grant", "ana", was_defined=True)
    assert UsageKey.decode(key.encode()) == key
