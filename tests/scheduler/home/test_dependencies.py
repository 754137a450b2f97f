"""Tests for each kind of job dependency, including across homes, restarts and history eviction."""

import itertools
from dataclasses import replace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.core.records import TASKS
from scheduler.home.dependencies import DependencyState, JobProgress, combine, evaluate
from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.events import CancelJob, HoldJob, ReleaseJob, RequeueJob, SubmitJob, UpdateJob
from scheduler.model.job import ArrayRange, OnLost, State
from scheduler.model.job_id import element_id
from scheduler.model.messages import BATCH_MAX, Admitted, Ended, WatchedJobStatus
from scheduler.model.ranges import index_ranges
from scheduler.model.spec.queueing import After, Dependency, Queueing, Unmet, check
from scheduler.model.task import AllocationId, Result
from scheduler.model.timeline import ZERO_UNIX_S
from sim.faults.plan import FaultKinds
from tests.scheduler.cluster import Cluster
from tests.scheduler.home.dependent_jobs import SPEC, depending, state
from tests.scheduler.home.harness import Dispatcher

BEGUN = JobProgress(begun_s=0.0)
OK = JobProgress(True, 0.0, True, True)
BAD = JobProgress(True, 0.0, True)
UNKNOWN = JobProgress(False)
EXPECTED_STATES = {
    After.AFTER: {None: "waits", "new": "waits", "begun": "met", "ok": "met", "bad": "met", "unknown": "met"},
    After.ANY: {None: "waits", "new": "waits", "begun": "waits", "ok": "met", "bad": "met", "unknown": "met"},
    After.OK: {None: "waits", "new": "waits", "begun": "waits", "ok": "met", "bad": "never", "unknown": "never"},
    After.NOT_OK: {None: "waits", "new": "waits", "begun": "waits", "ok": "never", "bad": "met", "unknown": "never"},
    After.CORRESPONDING: {None: "waits", "new": "met", "begun": "met", "ok": "met", "bad": "met", "unknown": "never"},
}
PROGRESS_CASES = {None: None, "new": JobProgress(), "begun": BEGUN, "ok": OK, "bad": BAD, "unknown": UNKNOWN}


@pytest.mark.parametrize("kind", list(After))
def test_each_dependency_kind_matches_documentation(kind: After) -> None:
    verdicts = {
        name: evaluate(Dependency(kind=kind, job=1), progress, 10.0).value for name, progress in PROGRESS_CASES.items()
    }
    assert verdicts == EXPECTED_STATES[kind]


@given(st.lists(st.sampled_from(list(DependencyState))), st.booleans())
def test_dependency_states_combine_as_all_of_or_any_of(verdicts: list[DependencyState], alternatives: bool) -> None:
    combined = combine(verdicts, alternatives)
    if alternatives and verdicts:
        assert (combined is DependencyState.MET) == (DependencyState.MET in verdicts)
        assert (combined is DependencyState.NEVER) == (set(verdicts) == {DependencyState.NEVER})
    else:
        assert (combined is DependencyState.MET) == (set(verdicts) <= {DependencyState.MET})
        assert (combined is DependencyState.NEVER) == (DependencyState.NEVER in verdicts)


@given(st.sampled_from(list(After)), st.lists(st.sampled_from([BEGUN, OK, BAD, JobProgress()]), min_size=1))
def test_met_dependency_stays_met_for_any_update_order(kind: After, news: list[JobProgress]) -> None:
    if OK in news and BAD in news:
        return
    known = JobProgress()
    met = False
    for progress in news:
        known.merge(progress)
        now_met = evaluate(Dependency(kind=kind, job=1), known, 10.0) is DependencyState.MET
        assert now_met or not met
        met = now_met


@given(st.sets(st.integers(0, 50)))
def test_index_ranges_cover_exactly_the_indices(indices: set[int]) -> None:
    ranges = list(index_ranges(sorted(indices)))
    assert {index for first, last in ranges for index in range(first, last + 1)} == indices
    assert all(later[0] > earlier[1] + 1 for earlier, later in itertools.pairwise(ranges))


def summary(cluster: Cluster, job: int) -> str:
    return cluster.agent(f"n{job % 1000}").explain(job).summary


@pytest.mark.parametrize("home", ["n1", "n2"])
def test_job_waits_for_dependency_on_same_or_other_home(home: str) -> None:
    cluster = Cluster(run_mean_s=8.0)
    first = cluster.submit("n1", SPEC)
    second = cluster.submit(home, depending(After.OK, first))
    assert state(cluster, second) is State.PENDING
    assert f"waiting for afterok:{first}" in summary(cluster, second)
    cluster.run(100)
    assert state(cluster, second) is State.SUCCEEDED
    started = [id_.job for id_ in cluster.world.checks.started]
    assert started == [first, second]


@pytest.mark.parametrize("home", ["n1", "n2"])
def test_job_can_depend_on_single_array_element(home: str) -> None:
    """The dependent job starts when the element fails or is cancelled, even though other elements are still running."""
    cluster = Cluster(run_mean_s=500.0)
    array = msgspec.structs.replace(SPEC, array=ArrayRange(0, 2))
    job_ids: list[int] = []
    cluster.world.hosts["n1"].request(SubmitJob("user", array, ZERO_UNIX_S + 10**7), job_ids.append)
    cluster.run(1)
    jobs = {
        kind: cluster.submit(home, depending(kind, element_id(job_ids[0], 1, 3))) for kind in (After.ANY, After.NOT_OK)
    }
    jobs[After.OK] = cluster.submit(home, depending(After.OK, element_id(job_ids[0], 0, 3)))
    assert {state(cluster, job) for job in jobs.values()} == {State.PENDING}
    cluster.world.hosts["n1"].request(CancelJob(job_ids[0], 0.0, ((1, 1),)), lambda _: None)
    cluster.run(1)
    assert {kind: state(cluster, job) for kind, job in jobs.items()} == {
        After.ANY: State.RUNNING, After.NOT_OK: State.RUNNING, After.OK: State.PENDING,
    }  # fmt: skip


def test_job_starts_promptly_after_dependency_finishes() -> None:
    cluster = Cluster(run_mean_s=500.0)
    first = cluster.submit("n1", SPEC)
    second = cluster.submit("n3", depending(After.ANY, first))
    cluster.world.hosts["n1"].request(CancelJob(first, 0.0), lambda _: None)
    cluster.run(0.3)
    assert state(cluster, second) is State.RUNNING


def test_unsatisfiable_dependency_leaves_job_pending_or_cancels_it_by_policy() -> None:
    cluster = Cluster(run_mean_s=500.0)
    first = cluster.submit("n1", SPEC)
    pending_job = cluster.submit("n2", depending(After.OK, first))
    cancelled_job = cluster.submit("n2", depending(After.OK, first, unmet=Unmet.CANCEL))
    cluster.world.hosts["n1"].request(CancelJob(first, 0.0), lambda _: None)
    cluster.run(1)
    assert state(cluster, pending_job) is State.PENDING
    assert "can never be satisfied" in summary(cluster, pending_job)
    assert state(cluster, cancelled_job) is State.CANCELLED
    (task,) = cluster.agent("n2").job(cancelled_job).tasks
    assert "can never be satisfied" in task.reason


def test_after_any_needs_only_one_met_dependency() -> None:
    cluster = Cluster(run_mean_s=500.0)
    jobs = [cluster.submit("n1", SPEC), cluster.submit("n2", SPEC)]
    both = cluster.submit("n3", depending(After.ANY, *jobs))
    one = cluster.submit("n3", depending(After.ANY, *jobs, after_any=True))
    cluster.world.hosts["n2"].request(CancelJob(jobs[1], 0.0), lambda _: None)
    cluster.run(0.3)
    assert (state(cluster, both), state(cluster, one)) == (State.PENDING, State.RUNNING)


def test_each_task_starts_after_its_corresponding_task() -> None:
    cluster = Cluster(run_mean_s=6.0)
    array = msgspec.structs.replace(SPEC, array=ArrayRange(0, 19))
    first = cluster.submit("n1", array)
    second = cluster.submit("n2", depending(After.CORRESPONDING, first, spec=array))
    overlapped = False
    for _ in range(60):
        cluster.run(2)
        done = [task.state is State.SUCCEEDED for task in cluster.agent("n1").job(first).tasks]
        begun = [task.attempt > 0 for task in cluster.agent("n2").job(second).tasks]
        assert all(before for before, after in zip(done, begun, strict=True) if after)
        overlapped |= any(begun) and not all(done)
    assert overlapped
    assert state(cluster, second) is State.SUCCEEDED


def test_task_without_corresponding_task_stays_pending_with_reason() -> None:
    cluster = Cluster(run_mean_s=1.0)
    first = cluster.submit("n1", msgspec.structs.replace(SPEC, array=ArrayRange(0, 3)))
    longer = msgspec.structs.replace(SPEC, array=ArrayRange(0, 5))
    second = cluster.submit("n2", depending(After.CORRESPONDING, first, spec=longer))
    cut = cluster.submit("n2", depending(After.CORRESPONDING, first, spec=longer, unmet=Unmet.CANCEL))
    cluster.run(60)
    assert cluster.agent("n2").job(second).counts[State.SUCCEEDED] == 4
    assert f"the same tasks of job {first} did not succeed" in summary(cluster, second)
    assert cluster.agent("n2").job(cut).counts[State.CANCELLED] == 2


def test_all_tasks_with_failed_corresponding_task_are_cancelled_in_large_array() -> None:
    """Every second one of 12,000 tasks failed. No item in the messages that report this may be lost."""
    home = Dispatcher()
    count = 12_000
    after = Queueing(after=(Dependency(kind=After.CORRESPONDING, job=1001),), unmet=Unmet.CANCEL)
    other = home.submit()
    home.receive("n1", Admitted(other, ((0, 1),)))
    job = home.submit(array=ArrayRange(0, count - 1), queueing=after)
    for first in range(0, count, 2 * BATCH_MAX):
        last = first + 2 * BATCH_MAX
        past = first - 2 if first else -1
        ranges = tuple((index, index) for index in range(first, last, 2))
        status = WatchedJobStatus(1001, True, 1.0, True, False, ranges, past, last < count, "user")
        home.receive("n1", status, Ended(AllocationId(other, 0, 1), Result(exit_code=0)))
    assert home.machine.job(job, 0, 0).counts[State.CANCELLED] == count // 2
    assert b"succeeded" in home.disk[TASKS][f"{other}.0"]


def test_met_dependency_survives_restarts_and_history_eviction() -> None:
    cluster = Cluster(run_mean_s=1.0, history_jobs=1)
    cluster.world.plan = replace(cluster.world.plan, features=FaultKinds(short_history=True))
    first = cluster.submit("n1", SPEC)
    second = cluster.submit("n2", depending(After.OK, first, hold=True))
    cluster.run(20)
    for _ in range(3):
        cluster.submit("n1", SPEC)
        cluster.run(10)
    for name in ("n1", "n2"):
        cluster.world.hosts[name].crash()
        cluster.world.hosts[name].start()
    cluster.world.hosts["n2"].request(ReleaseJob(second), lambda _: None)
    cluster.run(20)
    assert state(cluster, second) is State.SUCCEEDED


def test_dependency_on_other_users_job_is_treated_as_not_found() -> None:
    cluster = Cluster(run_mean_s=500.0)
    first = cluster.submit("n1", SPEC)
    host = cluster.world.hosts["n1"]
    assert host.agent is not None
    with pytest.raises(InvalidSpec, match=f"queueing.after.job: {first}"):
        host.agent.handle(host.clock(), SubmitJob("eve", depending(After.ANY, first), 0.0))
    responses: list[object] = []
    cluster.world.hosts["n2"].request(SubmitJob("eve", depending(After.OK, first), 0.0), responses.append)
    cluster.run(1)
    assert "there is no such job" in summary(cluster, int(str(responses[0])))


def test_job_status_is_visible_only_to_owner_among_watchers_on_same_home() -> None:
    cluster = Cluster(run_mean_s=500.0)
    eves = list[int]()
    first = cluster.submit("n1", SPEC)
    cluster.world.hosts["n2"].request(SubmitJob("eve", depending(After.OK, first), ZERO_UNIX_S + 10**7), eves.append)
    owner_jobs = [cluster.submit("n2", depending(kind, first)) for kind in (After.OK, After.ANY)]
    cluster.run(30)
    assert "no such job" in summary(cluster, eves[0])
    assert all("that job is running" in summary(cluster, job) for job in owner_jobs), (
        "eve's questions cost the owner nothing"
    )
    cluster.world.hosts["n1"].request(CancelJob(first, 0.0), lambda _: None)
    cluster.run(1)
    assert "no such job" in summary(cluster, eves[0]), "nor does she hear how it ended"
    assert [state(cluster, job) for job in owner_jobs] == [State.PENDING, State.RUNNING]


def test_held_job_waits_until_authorized_release() -> None:
    cluster = Cluster(run_mean_s=500.0)
    host = cluster.world.hosts["n1"]
    job = cluster.submit("n1", msgspec.structs.replace(SPEC, queueing=Queueing(hold=True)))
    cluster.run(5)
    assert (state(cluster, job), "held by its owner" in summary(cluster, job)) == (State.PENDING, True)
    host.request(HoldJob(job, operator=True), lambda _: None)
    assert host.agent is not None
    with pytest.raises(OperationNotAllowed, match="only an operator"):
        host.agent.handle(host.clock(), ReleaseJob(job))
    host.request(ReleaseJob(job, operator=True), lambda _: None)
    cluster.run(1)
    assert state(cluster, job) is State.RUNNING


def test_job_starts_at_its_begin_time() -> None:
    cluster = Cluster(run_mean_s=500.0)
    begin = cluster.world.hosts["n1"].unix() + 30
    queueing = Queueing(begin_unix_s=begin)
    responses: list[object] = []
    spec = msgspec.structs.replace(SPEC, queueing=queueing)
    cluster.world.hosts["n1"].request(SubmitJob("user", spec, cluster.world.hosts["n1"].unix()), responses.append)
    cluster.run(29)
    job = int(str(responses[0]))
    assert "scheduled to start at 2027-01-15 08:00:" in summary(cluster, job)
    cluster.run(1.5)
    assert state(cluster, job) is State.RUNNING


def test_begin_time_of_pending_job_can_be_moved_to_now() -> None:
    cluster = Cluster(run_mean_s=500.0)
    host = cluster.world.hosts["n1"]
    later = msgspec.structs.replace(SPEC, queueing=Queueing(begin_unix_s=host.unix() + 3000))
    job = cluster.submit("n1", later)
    cluster.run(5)
    assert state(cluster, job) is State.PENDING
    host.request(
        UpdateJob(job, msgspec.structs.replace(SPEC, queueing=Queueing(begin_unix_s=host.unix()))), lambda _: None
    )
    cluster.run(1)
    assert state(cluster, job) is State.RUNNING
    assert host.agent is not None
    with pytest.raises(OperationNotAllowed, match="no longer waiting"):
        host.agent.handle(host.clock(), UpdateJob(job, later))


def test_requeue_restarts_task_after_stop_without_counting_toward_attempt_limit() -> None:
    cluster = Cluster(run_mean_s=500.0)
    spec = msgspec.structs.replace(SPEC, on_lost=OnLost.FAIL, attempts_max=1, stop_grace_s=3.0)
    job = cluster.submit("n2", spec)
    cluster.run(1)
    cluster.world.hosts["n2"].request(RequeueJob(job), lambda _: None)
    cluster.run(1)
    (task,) = cluster.agent("n2").job(job).tasks
    assert (task.attempt, task.state, task.reason) == (1, State.RUNNING, "requeued by its owner")
    cluster.run(4)
    (task,) = cluster.agent("n2").job(job).tasks
    assert (task.attempt, task.state) == (2, State.RUNNING)
    host = cluster.world.hosts["n2"]
    host.request(CancelJob(job, 0.0), lambda _: None)
    cluster.run(1)
    assert host.agent is not None
    with pytest.raises(OperationNotAllowed, match="has finished"):
        host.agent.handle(host.clock(), RequeueJob(job))


@pytest.mark.parametrize(
    ("queueing", "field"),
    [
        (Queueing(begin_unix_s=-1.0), "queueing.begin_unix_s"),
        (Queueing(begin_unix_s=float("nan")), "queueing.begin_unix_s"),
        (Queueing(after=(Dependency(kind=After.ANY, job=0),)), "queueing.after.job"),
        (Queueing(after=(Dependency(kind=After.ANY, job=1, delay_s=1),)), "queueing.after.delay_s"),
        (Queueing(after=(Dependency(kind=After.AFTER, job=1, delay_s=-1),)), "queueing.after.delay_s"),
        (Queueing(after=(Dependency(kind=After.ANY, job=1),) * 2), "queueing.after"),
        (Queueing(after=tuple(Dependency(kind=After.ANY, job=job) for job in range(1, 10_002))), "queueing.after"),
        (
            Queueing(after=tuple(Dependency(kind=After.CORRESPONDING, job=job) for job in (1, 2))),
            "queueing.after",
        ),
    ],
)
def test_invalid_queueing_options_are_rejected_with_field_name(queueing: Queueing, field: str) -> None:
    with pytest.raises(InvalidSpec) as refusal:
        check(queueing)
    assert refusal.value.field == field


@pytest.mark.parametrize(("by", "reason"), [("user", "requeued by its owner"), ("olga", "requeued by an operator")])
def test_requeue_reason_distinguishes_owner_from_operator(by: str, reason: str) -> None:
    cluster = Cluster(run_mean_s=500.0)
    job = cluster.submit("n2", msgspec.structs.replace(SPEC, stop_grace_s=3.0))
    cluster.run(1)
    cluster.world.hosts["n2"].request(RequeueJob(job, by=by), lambda _: None)
    cluster.run(1)
    assert cluster.agent("n2").job(job).tasks[0].reason == reason


def test_job_summary_has_state_of_each_dependency() -> None:
    cluster = Cluster(run_mean_s=500.0)
    cancelled = cluster.submit("n1", SPEC)
    running = cluster.submit("n1", SPEC)
    kinds = ((After.ANY, cancelled), (After.OK, cancelled), (After.OK, running))
    after = tuple(Dependency(kind=kind, job=job) for kind, job in kinds)
    cluster.submit("n2", msgspec.structs.replace(SPEC, queueing=Queueing(after=after)))
    cluster.world.hosts["n1"].request(CancelJob(cancelled, 0.0), lambda _: None)
    cluster.run(1)
    assert [job.dependency_states for job in cluster.agent("n2").jobs()] == [("satisfied", "failed", "pending")]


@pytest.mark.parametrize(("by", "shown"), [("user", ""), ("olga", "olga")])
def test_job_summary_names_canceller_other_than_owner(by: str, shown: str) -> None:
    cluster = Cluster(run_mean_s=500.0)
    job = cluster.submit("n1", SPEC)
    cluster.world.hosts["n1"].request(CancelJob(job, 0.0, by=by), lambda _: None)
    cluster.run(1)
    assert [(summary.owner, summary.cancelled_by) for summary in cluster.agent("n1").jobs()] == [("user", shown)]
