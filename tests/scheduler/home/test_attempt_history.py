"""Tests for the history of a task's recent attempts and for a job's last failure."""

import msgspec

from scheduler.home.history import ended_tasks
from scheduler.model.events import CancelJob, GossipReceived
from scheduler.model.gossip import encode_gossip
from scheduler.model.job import ArrayRange, JobKind, State
from scheduler.model.messages import Ended, Gone, PlaceTasks, Started
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.spec.life import Life
from scheduler.model.task import ATTEMPT_HISTORY_MAX, Result, TaskRecord
from tests.scheduler.home.harness import CAPACITY, NODES, Dispatcher


def failed(at_unix_s: float = 2.0, **fields: object) -> Result:
    return Result(**{"exit_code": 1, "started_unix_s": 1.0, "ended_unix_s": at_unix_s, "last_lines": "FATAL", **fields})


def finish_attempt(home: Dispatcher, job: int, result: Result) -> None:
    """Start the newest attempt, finish it with `result`, and place the next attempt after the backoff."""
    node, id_ = home.requested_attempts()[-1]
    home.receive(node, Started(id_))
    home.receive(node, Ended(id_, result))
    home.wait(3.0)
    place(home, job)


def place(home: Dispatcher, job: int) -> None:
    home.receive("n1", PlaceTasks(1001, len(home.requested_attempts()), job, "n2", 1))


def test_recent_attempts_of_crashing_service_survive_home_restart():
    home = Dispatcher()
    job = home.submit(kind=JobKind.SERVICE)
    for number in range(ATTEMPT_HISTORY_MAX + 2):
        finish_attempt(home, job, failed(10.0 + number))
    for _ in range(2):
        view = home.machine.job(job)
        previous = view.tasks[0].previous
        assert [attempt.attempt for attempt in previous] == list(range(3, 3 + ATTEMPT_HISTORY_MAX))
        assert previous[-1].result == failed(10.0 + ATTEMPT_HISTORY_MAX + 1, weights=())
        assert view.last_failure == home.machine.explain(job).last_failure
        assert (view.last_failure.attempt, view.last_failure.unix_s) == (
            ATTEMPT_HISTORY_MAX + 2,
            10.0 + ATTEMPT_HISTORY_MAX + 1,
        )
        assert view.last_failure.result.last_lines == "FATAL"
        home.boot()


def test_restart_backoff_is_not_reported_as_lack_of_capacity():
    home = Dispatcher(restart_s=30.0, restart_max_s=60.0)
    job = home.submit(kind=JobKind.SERVICE, request=Resources(900, 1 << 20))
    node, id_ = home.requested_attempts()[-1]
    home.submit(request=Resources(900, 1 << 20))
    home.receive(node, Ended(id_, failed()))
    for node in NODES:
        report = Report(node, int(node[1:]), 1, 10, CAPACITY, CAPACITY, committed=CAPACITY)
        home.handle(GossipReceived(node, "report", encode_gossip(report)))
    explained = home.machine.explain(job)
    assert explained.summary == "1 task waiting: backing off before the next attempt"
    assert (explained.short, [block.kind for block in explained.blocks]) == ((), ["pause"])
    home.wait(31.0)
    assert "insufficient cpu on 2 of 3 nodes" in home.machine.explain(job).summary


def test_cancelled_task_keeps_timestamps_and_usage():
    home = Dispatcher()
    job = home.submit()
    node, id_ = home.requested_attempts()[-1]
    home.receive(node, Started(id_))
    home.handle(CancelJob(job, home.now))
    assert home.machine.job(job).tasks[0].result is None
    stopped = Result(143, 15, started_unix_s=1.0, ended_unix_s=9.0, memory_peak_bytes=5, cpu_ns=7 * 10**9, stopped=True)
    for _ in range(2):  # nodes resend until acknowledged
        home.receive(node, Ended(id_, stopped))
    home.boot()
    task = home.machine.job(job).tasks[0]
    assert (task.state, task.reason) == (State.CANCELLED, "cancelled")
    assert task.result == msgspec.structs.replace(stopped, weights=())
    assert [row.used.cpu_ms for row in home.machine.usage_of_jobs()] == [7000]
    (ended,), _ = ended_tasks(home.machine._parts.home.jobs, None, (0, -1), 10)
    assert (ended.ended_unix_s, ended.memory_peak_bytes) == (9.0, 5)


def test_succeeded_job_has_no_last_failure():
    home = Dispatcher()
    job = home.submit()
    node, id_ = home.requested_attempts()[-1]
    home.receive(node, Started(id_))
    home.receive(node, Gone((id_,)))
    lost = home.machine.job(job).last_failure
    assert (lost.attempt, lost.node, lost.reason, lost.result) == (1, node, f"node {node} no longer has the task", None)
    place(home, job)
    finish_attempt(home, job, Result(exit_code=0))
    assert home.machine.job(job).state is State.SUCCEEDED
    assert home.machine.job(job).last_failure is None


def test_output_is_stored_for_limited_number_of_failed_tasks():
    home = Dispatcher()
    job = home.submit(array=ArrayRange(0, 299), request=Resources(1, 1 << 20))
    for node, id_ in list(home.requested_attempts()):
        home.receive(node, Ended(id_, failed(float(id_.index), last_lines="start\nFATAL")))
    view = home.machine.job(job)
    quoted = [task for task in view.tasks if task.result and "start" in task.result.last_lines]
    assert len(quoted) == 100
    assert {task.result.last_line for task in view.tasks if task.result} == {"FATAL"}
    assert view.last_failure.result.last_lines == "start\nFATAL"


def test_task_record_without_previous_attempts_decodes():
    old = msgspec.msgpack.encode({"state": "failed", "attempt": 2, "node": "n1", "result": {"exit_code": 1}})
    assert msgspec.msgpack.decode(old, type=TaskRecord).previous == ()


def test_restart_delay_stays_short_after_a_stable_attempt():
    home = Dispatcher()
    job = home.submit(kind=JobKind.SERVICE, life=Life(backoff_s=1.0, backoff_max_s=300.0))
    for ended_unix_s in (100.0, 100.0, 100.0, 100.0, 2.0):
        finish_attempt(home, job, failed(ended_unix_s))
    assert home.machine.job(job).tasks[0].attempt == 6
