"""Every scheduling rule holds for every shape of job.

The simulator's checkers (`sim/faults/rules.py`) verify each container start, so every `run` also asserts the rules.
"""

import random

import pytest
from msgspec.structs import replace

from scheduler.model.job import ArrayRange, JobSpec, OnLost
from scheduler.model.resources import Resources
from scheduler.model.settings import (
    Account,
    AnySetting,
    Association,
    Licence,
    Partition,
    Preemption,
    PreemptMode,
    Qos,
    Reservation,
    User,
)
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import After, Dependency
from scheduler.model.spec.script import Script
from scheduler.model.spec.sizing import Sizing
from tests.scheduler.cluster import MIB
from tests.scheduler.queue.rule_cluster import LAB, SHAPES, TASK, RuleCluster, queued

WHOLE_CLUSTER = replace(TASK, request=Resources(1000, 64 * MIB), gang=Gang(nodes=3))
LIMITS: dict[str, dict[str, AnySetting]] = {
    "user cores": {"user/user": User(resources_max={"cpu": 1})},
    "parent account": {"account/top": Account(resources_max={"tasks": 2}), **LAB, "account/lab": Account(parent="top")},
    "association jobs": {**LAB, "association/lab:user": Association(running_jobs_max=1)},
    "qos memory": {"qos/normal": Qos(resources_max={"memory": 128 * MIB})},
    "gpus": {**LAB, "account/lab": Account(resources_max={"gpu": 2})},
    "licence": {"licence/tool": Licence(count=2)},
}
each_shape = pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)


def limited(spec: JobSpec, rule: str) -> JobSpec:
    if rule == "qos memory" and spec.queueing.exclusive:
        # Without its own amount, an exclusive job counts its node's whole memory, which always exceeds this limit.
        return replace(spec, argv=(), script=Script(text="#!/bin/sh\n"), sizing=Sizing())
    if rule == "gpus":
        return replace(spec, request=spec.request + Resources(extra=(("gpu", 1),)))
    return queued(spec, licences={"tool": 1}) if rule == "licence" else spec


@each_shape
@pytest.mark.parametrize("rule", LIMITS)
def test_limit_blocks_job_until_capacity_is_released(rule: str, shape: JobSpec) -> None:
    cluster = RuleCluster(LIMITS[rule])
    blocker = cluster.submit("n1", limited(replace(TASK, gang=Gang(nodes=2)), rule))
    job = cluster.submit("n2", limited(shape, rule))
    cluster.submit("n3", limited(shape, rule))
    cluster.run(2)
    assert (cluster.starts(blocker), cluster.starts(job)) == (2, 0)
    cluster.cancel(blocker)
    cluster.await_start(job, 15)
    cluster.run(1)


@pytest.mark.parametrize("seed", range(6))
def test_random_mix_of_shapes_respects_limits_and_finishes(seed: int) -> None:
    rule = list(LIMITS)[seed]
    rng = random.Random(seed)
    cluster = RuleCluster(LIMITS[rule], run_mean_s=0.5)
    shapes = [
        replace(SHAPES["range"], array=ArrayRange(0, 59)),
        *(SHAPES[e] for e in SHAPES if e in ("single", "array", "gang", "exclusive")),
    ]
    jobs = [cluster.submit(f"n{rng.randint(1, 3)}", limited(rng.choice(shapes), rule)) for _ in range(10)]
    cluster.wait(lambda: all(cluster.agent(f"n{job % 1000}").job_state(job).final for job in jobs), 600)


@each_shape
def test_job_avoids_reserved_nodes(shape: JobSpec) -> None:
    cluster = RuleCluster({})
    now = cluster.world.hosts["n1"].unix()
    cluster.set({"reservation/r": Reservation(nodes=("n1",), start_unix_s=now, end_unix_s=now + 1e4, users=("other",))})
    cluster.await_start(cluster.submit("n1", shape), 0.5)
    cluster.run(1)
    assert "n1" not in cluster.world.checks.started.values()


def test_reservation_admits_sub_accounts_of_its_accounts() -> None:
    cluster = RuleCluster(LIMITS["parent account"])
    now = cluster.world.hosts["n1"].unix()
    cluster.set({"reservation/r": Reservation(("n1",), now, now + 1e4, accounts=("top",))})
    cluster.await_start(cluster.submit("n2", queued(TASK, reservation="r")), 5)


@each_shape
def test_job_waits_for_its_dependency(shape: JobSpec) -> None:
    cluster = RuleCluster({})
    first = cluster.submit("n1", TASK)
    job = cluster.submit("n2", queued(shape, after=(Dependency(After.ANY, first),)))
    cluster.run(2)
    assert not cluster.starts(job)
    cluster.cancel(first)
    cluster.await_start(job, 15)


@each_shape
def test_higher_tier_starts_before_older_job(shape: JobSpec) -> None:
    cluster = RuleCluster({"partition/high": Partition(tier=10)})
    blocker = cluster.submit("n1", WHOLE_CLUSTER)
    older = cluster.submit("n2", WHOLE_CLUSTER)
    job = cluster.submit("n3", queued(shape, partition="high"))
    cluster.cancel(blocker)
    cluster.await_start(job, 15)
    assert not cluster.starts(older)


@each_shape
@pytest.mark.parametrize("on_lost", [OnLost.REQUEUE, OnLost.FAIL])
def test_preempted_job_runs_again_only_if_it_may_be_requeued(shape: JobSpec, on_lost: OnLost) -> None:
    preemption = Preemption(mode=PreemptMode.REQUEUE, run_min_s=0.0, patience_s=0.5)
    cluster = RuleCluster({"partition/high": Partition(tier=10), "preemption/default": preemption})
    victim = cluster.submit("n2", replace(shape, on_lost=on_lost))
    cluster.run(1)
    urgent = cluster.submit("n3", queued(WHOLE_CLUSTER, partition="high"))
    cluster.await_start(urgent, 30)
    before = cluster.starts(victim)
    cluster.cancel(urgent)
    if on_lost is OnLost.REQUEUE:
        cluster.wait(lambda: cluster.starts(victim) > before, 30)
    else:
        cluster.run(3)
        indices = [id_.index for id_ in cluster.world.checks.started if id_.job == victim]
        assert len(indices) == len(set(indices)) > 0


@each_shape
def test_backfill_does_not_delay_the_first_job(shape: JobSpec) -> None:
    cluster = RuleCluster({})
    cluster.submit("n1", replace(TASK, time_limit_s=5.0))
    first = cluster.submit("n2", WHOLE_CLUSTER)
    cluster.run(1)
    cluster.submit("n3", shape)
    cluster.await_start(first, 5.5)


@pytest.mark.parametrize("delay_s", [1.3, 1.7])
def test_stream_of_short_tasks_does_not_starve_a_better_ranked_gang(delay_s: float) -> None:
    cluster = RuleCluster({}, run_mean_s=0.03)
    array = cluster.submit("n2", replace(SHAPES["range"], array=ArrayRange(0, 99_999), time_limit_s=300.0, priority=-1))
    cluster.run(delay_s)
    cluster.await_start(cluster.submit("n3", WHOLE_CLUSTER), 2.0)
    assert cluster.world.checks.in_ranges
    assert not cluster.agent("n2").job_state(array).final


def test_checker_detects_a_path_that_skips_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scheduler.home.quota_reporter.QuotaReporter.demands", lambda *_: ())
    cluster = RuleCluster(LIMITS["user cores"])
    with pytest.raises(AssertionError, match="limits hold for every job"):
        cluster.await_start(cluster.submit("n1", WHOLE_CLUSTER), 2)
