"""Tests for accounting and fair share: totals are consistent, ranks are bounded, and heavy recent users are served
later.
"""

import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.core.records import JOBS, USAGE
from scheduler.home.usage import DAY_S, UsageTotals
from scheduler.model.config import SchedulerConfig
from scheduler.model.events import ResourcesMeasured, SetSetting, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.messages import Ended, PendingJob
from scheduler.model.resources import Resources
from scheduler.model.settings import Account, Ranking
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec.script import Script
from scheduler.model.spec.user import HOST
from scheduler.model.task import Result
from scheduler.queue import fair_share, waitlist
from scheduler.queue.fair_share import ANCHOR_JOBS_MIN, RERANK_BATCH_SIZE, FairShare
from scheduler.queue.rank import Rank, rank
from scheduler.queue.scopes import Scope
from scheduler.settings.store import ClusterSettings
from sim.faults.drawn_plan import draw_plan
from sim.faults.world import World
from tests.scheduler.cluster import MIB, SPEC, Cluster
from tests.scheduler.home.harness import Dispatcher
from tests.scheduler.parts import make_shared

jobs = st.tuples(st.integers(-5, 5), st.floats(0, 1e6), st.floats(0, 1))
weights = st.builds(Ranking, priority_s=st.floats(0, 1e5), share_s=st.floats(0, 1e6))


@given(jobs, jobs, weights)
def test_jobs_overtake_older_jobs_only_within_priority_and_fair_share_weights(
    mine: tuple[int, float, float], other: tuple[int, float, float], by: Ranking
) -> None:
    worth_s = (other[0] - mine[0]) * by.priority_s + (other[2] - mine[2]) * by.share_s
    if other[1] > mine[1] + worth_s + 1:
        assert rank(mine[0], mine[1], 1, mine[2], by) < rank(other[0], other[1], 2, other[2], by)


@given(jobs, jobs, weights, st.floats(-1e6, 1e6))
def test_rank_order_is_independent_of_clock_offset(
    first: tuple[int, float, float], second: tuple[int, float, float], by: Ranking, offset_s: float
) -> None:
    def order(shift_s: float) -> float:
        one, two = (rank(job[0], job[1] + shift_s, 0, job[2], by) for job in (first, second))
        return one.score - two.score

    assert order(0.0) == pytest.approx(order(offset_s), abs=1e-3)


charges = st.lists(
    st.tuples(st.sampled_from(("", "a", "b")), st.sampled_from(("ana", "ben")), st.floats(0, 1e6)), max_size=8
)


@given(charges)
def test_share_factor_is_in_unit_interval_and_1_without_usage(charged: list[tuple[str, str, float]]) -> None:
    shares = FairShare(ClusterSettings())
    shares.on_usage_charges("n1", tuple(charged))
    for account in ("", "a", "b", "c"):
        for user in ("ana", "ben", "eve"):
            assert 0 < shares.factor(account, user) <= 1
    assert shares.factor("c", "ana") == 1


@given(charges, st.integers(0, 7))
def test_share_factor_is_independent_of_reporting_home(charged: list[tuple[str, str, float]], cut: int) -> None:
    together = FairShare(ClusterSettings())
    apart = FairShare(ClusterSettings())
    together.on_usage_charges("n1", tuple(charged))
    apart.on_usage_charges("n1", tuple(charged[:cut]))
    apart.on_usage_charges("n2", tuple(charged[cut:]))
    for account in ("", "a", "b"):
        for user in ("ana", "ben"):
            assert together.factor(account, user) == pytest.approx(apart.factor(account, user))


def test_more_shares_allow_more_usage() -> None:
    settings = ClusterSettings()
    shares = FairShare(settings)
    shares.on_usage_charges("n1", (("a", "ana", 100.0), ("b", "ben", 100.0)))
    assert shares.factor("a", "ana") == shares.factor("b", "ben")
    settings.merge([settings.new_entry("account/a", Account(shares=3), 1, 0.0)], 0.0)
    shares.on_settings()
    assert shares.factor("a", "ana") > shares.factor("b", "ben")


def test_only_jobs_with_changed_fair_share_factor_are_reranked_in_slices() -> None:
    settings = ClusterSettings()
    shares = FairShare(settings)
    for job in range(500):
        shares.enter("a", "ana", job)
        shares.enter("b", "ben", 500 + job)
    shares.on_usage_charges("n1", (("a", "ana", 100.0),))
    ranked: list[int] = []
    while shares.stale:
        ranked += (some := shares.next_stale())
        assert 0 < len(some) <= RERANK_BATCH_SIZE
    assert sorted(ranked) == list(range(500))
    shares.on_usage_charges("n1", (("a", "ana", 100.1),))
    shares.on_settings()
    assert not shares.stale
    settings.merge([settings.new_entry("ranking/default", Ranking(share_s=1.0), 1, 0.0)], 0.0)
    shares.on_settings()
    for job in range(999):
        shares.leave(*(("a", "ana") if job < 500 else ("b", "ben")), job)
    assert shares.next_stale() == [999]
    assert not shares.stale


def test_other_owners_are_reranked_instead_of_dominant_owner() -> None:
    shares = FairShare(ClusterSettings())
    for job in range(ANCHOR_JOBS_MIN):
        shares.enter("a", "ana", job)
    shares.on_usage_charges("n1", (("a", "ana", 100.0),))
    assert not shares.stale
    shares.enter("b", "ben", ANCHOR_JOBS_MIN)
    shares.on_usage_charges("n2", (("b", "ben", 1000.0),))
    assert shares.next_stale() == [ANCHOR_JOBS_MIN]
    assert not shares.stale


@pytest.mark.parametrize("seed", range(10))
def test_queue_order_matches_fair_share_factors_after_incremental_reranking(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fair_share, "ANCHOR_JOBS_MIN", seed % 5 * 10)
    monkeypatch.setattr(fair_share, "RERANK_BATCH_SIZE", 7)
    for module in (fair_share, waitlist):
        monkeypatch.setattr(module, "RERANK_THRESHOLD", 0.0)
    rng = random.Random(seed)
    settings = ClusterSettings()
    pending_jobs = waitlist.Waitlist(
        make_shared(SchedulerConfig(), settings=settings), lambda _: True, lambda _: Scope(1)
    )
    owners = [("a", "ana"), ("a", "eve"), ("b", "ben")]
    version = 0
    for step in range(300):
        account, user = rng.choices(owners, (6, 2, 1))[0]
        job, since_s = rng.randrange(1, 100), rng.uniform(0, 1e5)
        match rng.randrange(8):
            case 0:
                known = rng.sample(owners, rng.randrange(4))
                charges = tuple((*owner, rng.choice((0.0, rng.uniform(0, 1e4)))) for owner in known)
                pending_jobs.shares.on_usage_charges(f"n{rng.randrange(3)}", charges)
            case 1:
                pending_jobs.remove(job)
            case 2:
                version += 1
                account_setting = Account(shares=rng.randrange(1, 5))
                settings.merge([settings.new_entry(f"account/{account}", account_setting, version, 0.0)], 0.0)
                pending_jobs.shares.on_settings()
            case 3:
                pending_jobs.rerank_batch()
            case _ if job not in pending_jobs.entries:
                pending = PendingJob(
                    job, 1, step, 1, 0, 0, rng.randrange(3), since_s, 0.0, Resources(1, 1), owner=user, account=account
                )
                pending_jobs.enter(0.0, "n1", pending, 1)
    while pending_jobs.shares.stale:
        pending_jobs.rerank_batch()

    def by_factor(job: int) -> Rank:
        known = pending_jobs.entries[job]
        factor = pending_jobs.shares.factor(known.pending.account, known.pending.owner)
        return rank(known.pending.priority, known.queued.rank.since_s, job, factor)

    assert list(pending_jobs.queue.jobs()) == sorted(pending_jobs.entries, key=by_factor)


def test_reranking_long_queue_does_not_block_scheduling() -> None:
    """The leader continues to place jobs during reranking, and the reranking completes."""
    cluster = Cluster(run_mean_s=20.0)
    jobs = [cluster.submit("n2") for _ in range(3 * RERANK_BATCH_SIZE)]
    cluster.run(120)
    leader = next(
        agent for agent in map(cluster.agent, ("n1", "n2", "n3")) if agent._parts.leader.leading
    )._parts.leader
    assert not leader.waitlist.shares.stale
    factor = leader.waitlist.shares.factor("", "user")
    assert factor < 1
    assert leader.waitlist.waiting > RERANK_BATCH_SIZE
    for job, entry in leader.waitlist.in_order():
        assert job in jobs
        assert entry.queued.rank.score == pytest.approx(
            leader.waitlist._rank(entry.pending, entry.queued.rank.since_s, job).score, abs=40
        )


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.slow
def test_daily_and_per_job_usage_agree_under_faults(seed: int) -> None:
    drawn = draw_plan(seed, nodes=4, homes=2, jobs=12)
    world = World(drawn)
    world.run()
    for host in world.hosts.values():
        if host.agent is None or drawn.features.short_history:
            continue
        by_day = sum((row.used for row in host.agent.usage()), UsageTotals())
        by_job = sum((job.used for job in host.agent.usage_of_jobs()), UsageTotals())
        assert by_day == by_job, f"seed {seed}, {host.name}"
        assert by_day.succeeded <= by_day.attempts
        done = {job.id: job.counts for job in host.agent.jobs()}
        for job in host.agent.usage_of_jobs():
            succeeded = next(count for state, count in done[job.job].items() if state.value == "succeeded")
            assert job.used.succeeded == succeeded, f"seed {seed}, job {job.job}"


def test_usage_is_charged_by_request_and_survives_restart() -> None:
    cluster = Cluster(run_mean_s=20.0)
    cluster.submit("n2", msgspec.structs.replace(SPEC, request=Resources(500, 64 * MIB)))
    cluster.run(200)
    (row,) = cluster.agent("n2").usage()
    assert (row.user, row.account, row.used.attempts, row.used.succeeded) == ("user", "", 1, 1)
    assert row.used.core_ms == pytest.approx(row.used.run_ms / 2, abs=1)
    assert row.used.run_ms > 1000
    cluster.world.hosts["n2"].crash()
    cluster.world.hosts["n2"].start()
    cluster.run(1)
    assert cluster.agent("n2").usage() == [row]


def test_old_usage_decays() -> None:
    cluster = Cluster(run_mean_s=20.0)
    cluster.submit("n2")
    cluster.run(200)
    usage = cluster.agent("n2")._parts.home.usage
    now = cluster.world.hosts["n2"].clock()
    (fresh,) = usage.charges_s(now).values()
    (old,) = usage.charges_s(now + 14 * DAY_S).values()
    assert old == pytest.approx(fresh / 4, rel=0.1)


def test_lighter_user_is_served_first_despite_later_submission() -> None:
    cluster = Cluster(nodes=2, run_mean_s=40.0, usage_interval_s=5.0)
    whole = msgspec.structs.replace(SPEC, request=Resources(1000, 64 * MIB))
    submitted: list[tuple[str, int]] = []

    def submit(owner: str, spec: JobSpec) -> None:
        host = cluster.world.hosts["n2"]
        host.request(SubmitJob(owner, spec, host.unix()), lambda job: submitted.append((owner, int(str(job)))))
        cluster.run(0.2)

    for owner in ("greedy",) * 4:
        submit(owner, whole)
    cluster.run(100)
    assert cluster.agent("n2").usage()
    for owner in ("greedy", "greedy", "greedy", "greedy", "modest"):
        submit(owner, whole)
    cluster.run(10)
    pending_jobs = [entry.job for entry in cluster.agent("n1").waiting()]
    modest = submitted[-1][1]
    assert pending_jobs[0] == modest
    host = cluster.world.hosts["n2"]
    host.request(SetSetting("ranking/default", Ranking(share_s=0), host.unix()), lambda _: None)
    cluster.run(2)
    assert [entry.job for entry in cluster.agent("n1").waiting()][-1] == modest


def test_undefined_account_is_shown_but_gets_no_share_until_defined() -> None:
    cluster = Cluster(nodes=2, run_mean_s=40.0, usage_interval_s=5.0)
    whole = msgspec.structs.replace(SPEC, request=Resources(1000, 64 * MIB), script=Script())
    host = cluster.world.hosts["n2"]
    jobs = list[int]()
    for sim_host in cluster.world.hosts.values():
        labels = (*sim_host.labels, (HOST, "scripts"))
        sim_host.post(ResourcesMeasured(sim_host.capacity, sim_host.capacity, Resources(), labels))
    cluster.run(5)

    def submit(owner: str, account: str) -> None:
        spec = msgspec.structs.replace(whole, queueing=Queueing(account=account))
        host.request(SubmitJob(owner, spec, host.unix()), lambda job: jobs.append(int(str(job))))
        cluster.run(0.2)

    for _ in range(4):
        submit("greedy", "x0")
    cluster.run(100)
    assert {(row.account, row.user) for row in cluster.agent("n2").usage()} == {("x0", "greedy")}
    for owner, account in (("greedy", ""), ("greedy", ""), ("greedy", ""), ("greedy", "x1"), ("modest", "")):
        submit(owner, account)
    cluster.run(10)
    assert {entry.account for entry in cluster.agent("n1").waiting()} == {""}
    pending_jobs = [entry.job for entry in cluster.agent("n1").waiting()]
    assert (pending_jobs[0], pending_jobs[-1]) == (jobs[-1], jobs[-2])
    host.request(SetSetting("account/x1", Account(), host.unix()), lambda _: None)
    cluster.run(10)
    assert {entry.job: entry.account for entry in cluster.agent("n1").waiting()}[jobs[-2]] == "x1"


def test_usage_of_job_lost_in_ledger_repair_is_dropped_but_daily_totals_stay() -> None:
    home = Dispatcher()
    lost = home.submit()
    kept = home.submit()
    for node, id_ in home.requested_attempts():
        home.receive(node, Ended(id_, Result(exit_code=0, started_unix_s=1.0, ended_unix_s=2.0)))
    days = home.machine.usage()
    del home.disk[JOBS][str(lost)]
    home.boot()
    assert [job.job for job in home.machine.usage_of_jobs()] == [kept]
    assert home.machine.usage() == days
    assert f"job/{lost}" not in home.disk[USAGE]


def test_exclusive_job_is_charged_for_whole_node() -> None:
    cluster = Cluster(run_mean_s=20.0)
    small_spec = msgspec.structs.replace(SPEC, request=Resources(100, 64 * MIB))
    cluster.submit("n2", msgspec.structs.replace(small_spec, queueing=Queueing(exclusive=True)))
    cluster.run(200)
    (row,) = cluster.agent("n2").usage()
    cores = next(node.report.allocatable.cpu_milli for node in cluster.agent("n2").nodes()) / 1000
    assert cores > 0.1
    assert row.used.core_ms == pytest.approx(row.used.run_ms * cores, rel=0.01)
