"""Every option that changes what a job holds, or for how long, has a bound that an operator can set."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from scheduler.model.errors import InvalidSpec, LimitExceeded, OperatorRequired
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.options import OPTIONS
from scheduler.model.resources import Resources
from scheduler.model.settings import Account, Allowed, Association, Partition, Policy, Qos, User
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.limits import Limits
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec.sizing import MemoryUnit, Sizing
from scheduler.settings import user_bounds
from scheduler.settings.job_limits import exceeded_quotas
from scheduler.settings.quotas import quota_demands, units_within
from scheduler.settings.store import derived
from tests.scheduler.settings.sample_rules import GIB, JOB, rules_with

SERVICE = replace(JOB, kind=JobKind.SERVICE, time_limit_s=None)
HOLD_NOTHING = """
    name image env env-file constraint network reuse oom-group swappiness cpu-period memory-nodes net-class
    memory-high mac mtu join-network traffic-class hostname add-host sysctl ipv6 open volume-file secret config
    free-disk read-only-root user group-add seccomp cap-add cap-drop mask sandbox stop-signal init systemd terminal
    stdin-open signal no-healthcheck health-command health-tcp health-http health-host health-status health-interval
    health-timeout health-start health-failures health-successes unhealthy within domains within-wait prefer-within
    include-node internal
    dependency begin hold kill-on-invalid-dep job-label near apart prefer-near prefer-apart per-node spread
    prefer-spread notify mail-user mail-type chdir output error input open-mode rate-in rate-out disk-limit cores
    restart-backoff restart-backoff-max resume checkpoint-log api-access each-row each-line"""


def test_manual_names_the_bound_of_every_option_that_holds_something():
    text = (Path(__file__).parents[3] / "docs/reference/settings.md").read_text()
    table = text.partition("\n## Policy\n")[2].partition("\n## ")[0]
    assert {option.name for option in OPTIONS if option.name and f"`--{option.name}`" not in table} == set(
        HOLD_NOTHING.split()
    )


def test_default_policy_changes_nothing():
    spec = replace(SERVICE, stop_grace_s=3600.0, limit=Resources(8000, 9 * GIB))
    user_bounds.check_new_work(rules_with(user__ana=User(job_time_max_s=1)), Policy(), "ana", spec)
    assert user_bounds.clamp_stop_grace(Policy(), spec) == (spec, [])


def test_grace_periods_of_jobs_and_services_have_their_own_bounds():
    policy = user_bounds.effective_policy(Policy(service_stop_grace_max_s=120), is_strict_by_default=True)
    (job, warnings), (service, _) = (
        user_bounds.clamp_stop_grace(policy, replace(spec, stop_grace_s=3600.0)) for spec in (JOB, SERVICE)
    )
    assert (job.stop_grace_s, service.stop_grace_s, len(warnings)) == (30, 120, 1)


@pytest.mark.parametrize(
    ("sizing", "limit"),
    [
        (None, Resources(8000, 9 * GIB)),
        (Sizing(memory_per=MemoryUnit.ALL, only_memory=True), Resources(JOB.request.cpu_milli, 9 * GIB)),
        (Sizing(), Resources(8000, JOB.request.memory_bytes)),
    ],
)
def test_without_bursting_an_exclusive_job_is_limited_in_the_resources_that_are_not_charged_whole(sizing, limit):
    queueing = replace(JOB.queueing, exclusive=True)
    greedy = replace(JOB, limit=Resources(8000, 9 * GIB), queueing=queueing, sizing=sizing)
    assert user_bounds.clamp_limits(Policy(bursting=False), greedy)[0].limit == limit


def test_without_bursting_a_job_can_use_only_what_it_is_charged_for():
    greedy = replace(JOB, limit=Resources(8000, 9 * GIB), limits=Limits(swap_bytes=GIB, cpu_weight=101))
    spec, warnings = user_bounds.clamp_limits(Policy(bursting=False), greedy)
    assert (spec.limit, spec.limits.swap_bytes, spec.limits.cpu_weight, len(warnings)) == (JOB.request, 0, None, 2)
    assert user_bounds.clamp_limits(Policy(bursting=False), JOB) == (replace(JOB, limit=Resources(1000)), [])


@pytest.mark.parametrize("limit", [User(job_time_max_s=60), User(minutes_max={"cpu": 9})])
def test_user_with_a_maximum_time_or_a_budget_needs_permission_for_a_service(limit: User):
    rules = rules_with(user__ana=limit)
    policy = Policy(services=Allowed.UNLIMITED)
    with pytest.raises(OperatorRequired, match="service_users=ana"):
        user_bounds.check_new_work(rules, policy, "ana", SERVICE)
    user_bounds.check_new_work(rules, policy, "ben", SERVICE)
    user_bounds.check_new_work(rules, replace(policy, service_users=("ana",)), "ana", SERVICE)
    with pytest.raises(OperatorRequired):
        user_bounds.check_new_work(rules, Policy(services=Allowed.OPERATORS), "ben", SERVICE)


def test_required_association_closes_empty_accounts_and_selects_the_users_own():
    policy = Policy(require_association=True)
    rules = rules_with(
        policy__default=policy, account__a=Account(), account__b=Account(), association__b_ana=Association()
    )
    assert rules.apply("ana", JOB, 0).queueing.account == "b"
    with pytest.raises(InvalidSpec):
        rules.apply("ana", replace(JOB, queueing=Queueing(account="a")), 0)
    with pytest.raises(InvalidSpec, match="requires an account"):
        user_bounds.check_new_work(rules, policy, "ben", JOB)


@pytest.mark.parametrize(
    "rule",
    [
        {"allowed_qos": ("long",)},
        {"denied_qos": ("normal",)},
        {"denied_accounts": ("top",)},
        {"memory_per_node_bytes_max": GIB - 1},
        {"job_resources_min": {"nodes": 2}},
        {"job_resources_max": {"cpu": 0.5}},
    ],
)
def test_partition_refuses_a_job(rule):
    accounts = {"account__top": Account(), "account__a": Account(parent="top"), "user__ana": User(account="a")}
    assert rules_with(partition__p=Partition(default=True), **accounts).apply("ana", JOB, 0).queueing.partition == "p"
    with pytest.raises((InvalidSpec, LimitExceeded)):
        rules_with(partition__p=Partition(default=True, **rule), **accounts).apply("ana", JOB, 0)


def test_memory_beyond_the_maximum_per_core_adds_cores():
    rules = rules_with(partition__p=Partition(default=True, memory_per_cpu_bytes_max=GIB // 3 + 1))
    assert rules.apply("ana", JOB, 0).request.cpu_milli == 3000


@pytest.mark.parametrize(
    ("qos", "at_once"),
    [
        (Qos(account_resources_max={"cpu": 4}), 2),
        (Qos(account_running_jobs_max=3), 3),
        (Qos(resources_max={"nodes": 5}), 2),
        (Qos(run_minutes_max={"cpu": 6}), 3),
        (Qos(user_running_jobs_max=1), 1),
    ],
)
def test_limits_of_a_jobs_qos_and_of_its_partitions_qos_apply(qos: Qos, at_once: int):
    spec = replace(JOB, gang=Gang(2), queueing=Queueing(partition="p"))
    for rules in (rules_with(qos__normal=qos), rules_with(qos__q=qos, partition__p=Partition(qos="q"))):
        assert units_within(rules.settings, {}, quota_demands(rules.settings, "ana", spec))[0] == at_once


def test_usage_factor_weighs_the_budget_and_minimum_holds_a_small_job():
    settings = rules_with(
        qos__normal=Qos(minutes_max={"cpu": 6}, usage_factor=2, job_resources_min={"gpu": 1})
    ).settings
    assert units_within(settings, {}, quota_demands(settings, "ana", JOB))[0] == 3
    assert [quota.dimension for quota in exceeded_quotas(settings, "ana", JOB)] == ["min-gpu"]


def test_exclusive_job_can_be_resized_within_the_memory_per_core() -> None:
    rules = rules_with(partition__p=Partition(default=True, memory_per_cpu_bytes_max=GIB))
    queueing = Queueing(partition="p", exclusive=True)
    rules.check_resized("ana", JobSpec(name="a", argv=("a",), request=Resources(1000, GIB), queueing=queueing))
    with pytest.raises(InvalidSpec, match="more cores"):
        rules.check_resized("ana", JobSpec(name="a", argv=("a",), request=Resources(1000, 2 * GIB), queueing=queueing))


def test_derived_value_depends_on_keyword_arguments() -> None:
    settings = rules_with().settings
    echo = derived(lambda _settings, user: user)
    assert [echo(settings, user=user) for user in ("ana", "ben")] == ["ana", "ben"]
