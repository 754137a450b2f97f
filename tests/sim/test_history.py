"""Fofoca's task history can be exported as CSV or SWF and read back as a trace."""

import csv
import io
from pathlib import Path
from typing import Any

import pytest

from scheduler.home.history import EndedTask, ended_tasks
from scheduler.home.jobs import Job
from scheduler.model.job import ArrayRange, JobRecord, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.task import Result, TaskRecord
from sim.errors import BadTrace
from sim.replay.nodes import Demand
from sim.replay.workload import Details
from sim.replay.workload import Job as BatchJob
from sim.traces.batch import read_batch
from sim.traces.history import read_tasks, to_workload, write_history
from sim.traces.swf import read_swf, write_swf

START_UNIX_S = 1_700_000_000.0


def task(job: int, **changes: Any) -> EndedTask:
    fields: dict[str, Any] = {
        "job": job, "index": 0, "name": 'a, "name"', "owner": "ann", "account": "", "kind": "batch",
        "state": "succeeded", "node": "n1", "attempt": 1, "exit_code": 0, "submitted_unix_s": START_UNIX_S + job,
        "started_unix_s": START_UNIX_S + job + 5, "ended_unix_s": START_UNIX_S + job + 15, "time_limit_s": 60.0,
        "cpu_milli": 1500, "memory_bytes": 1 << 30, "gang": 0, "cpu_ns": 2_500_000_000, "memory_peak_bytes": 77,
    }  # fmt: skip
    return EndedTask(**(fields | changes))


TASKS = [
    task(3, owner="bob", gang=4),
    *[task(3, owner="bob", gang=4, index=rank) for rank in range(1, 4)],
    task(1),
    task(2, kind="service", cpu_milli=250),
    task(4, state="cancelled", exit_code=None, started_unix_s=0.0, ended_unix_s=0.0),
    task(5, time_limit_s=None),
]


@pytest.fixture
def history(tmp_path: Path) -> Path:
    path = tmp_path / "history.csv"
    with path.open("w") as out:
        write_history(out, TASKS)
    return path


def test_batch_tasks_that_ran_become_jobs_and_gang_becomes_one_job(history: Path) -> None:
    trace = read_batch(history)
    assert list(trace.workload) == [
        BatchJob(2, 0.0, 10.0, 60.0, 2, 2),
        BatchJob(1, 2.0, 10.0, 60.0, 6, 1),
        BatchJob(3, 4.0, 10.0, 10.0, 2, 2),
    ]
    assert (trace.bad.count, trace.left_out, trace.processors) == (0, {"never ran": 1}, 10)


def test_job_sums_memory_and_gpus_of_all_ranks(tmp_path: Path) -> None:
    path = tmp_path / "history.csv"
    with path.open("w") as out:
        write_history(out, [task(3, gang=4, nodes=2, gpus=1, partition="fast", index=rank) for rank in range(4)])
    assert list(read_batch(path).details.values()) == [Details("ann", "", "fast", 4096, 4, 2)]
    assert [task.demand.gpus for task in read_tasks(path)[0]] == [1] * 4


def test_all_tasks_that_ran_are_exported_with_arrival_and_departure_times(history: Path) -> None:
    visits, bad = read_tasks(history)
    assert bad.count == 0
    assert [visit.demand for visit in visits] == [Demand(1500, 1024), Demand(250, 1024), *[Demand(1500, 1024)] * 5]
    assert {visit.leave_s - visit.arrive_s for visit in visits} == {10.0}


def test_swf_has_real_wait_times_and_same_jobs_as_csv(history: Path, tmp_path: Path) -> None:
    work, starts = to_workload(TASKS, "x")
    with (tmp_path / "h.swf").open("w") as out:
        write_swf(out, work, 6, starts)
    again = read_swf(tmp_path / "h.swf").workload
    csv = read_batch(history).workload
    for column in ("submit_s", "run_s", "estimate_s", "needs"):
        assert getattr(again, column) == pytest.approx(getattr(csv, column), abs=0.001)
    waits = [float(line.split()[2]) for line in (tmp_path / "h.swf").read_text().splitlines() if line[0] != ";"]
    assert waits == [5.0, 5.0, 5.0]


def test_history_without_batch_tasks_is_rejected() -> None:
    with pytest.raises(BadTrace, match="no batch task has run"):
        to_workload([task(2, kind="service")], "x")


def test_note_about_expired_jobs_is_reported_and_changes_no_job(history: Path, tmp_path: Path) -> None:
    note = "The history is incomplete until 2027-01-31 10:00:00 UTC, because jobs have expired."
    with (tmp_path / "noted.csv").open("w") as out:
        write_history(out, TASKS, note)
    with (tmp_path / "noted.swf").open("w") as out:
        work, starts = to_workload(TASKS, "fofoca")
        write_swf(out, work, 16, starts, note)
    for name in ("noted.csv", "noted.swf"):
        trace = read_batch(tmp_path / name, strict=True)
        assert f"the export reported: {note}" in trace.bad.assumed
        assert trace.workload.needs == read_batch(history).workload.needs
    assert f"the export reported: {note}" in read_tasks(tmp_path / "noted.csv")[1].assumed


def test_history_starts_with_identifying_header() -> None:
    out = io.StringIO()
    write_history(out, [])
    assert out.getvalue().startswith("job,index,name,owner,")


def test_pagination_resumes_in_middle_of_job() -> None:
    spec = JobSpec("a", ("x",), Resources(1000, 1), array=ArrayRange(0, 9))
    jobs = {number: Job(JobRecord(number, "ann", spec, START_UNIX_S), 0.0) for number in (1001, 2001)}
    for number, job in jobs.items():
        for index in range(10):
            done = index != 3 or number == 2001
            result = Result(exit_code=0, started_unix_s=START_UNIX_S, ended_unix_s=START_UNIX_S + 1)
            job.put(index, TaskRecord(State.SUCCEEDED, 1, "n1", result=result) if done else TaskRecord())
    seen = []
    after = (0, 0)
    while after is not None:
        page, after = ended_tasks(jobs, None, after, 7)  # type: ignore[assignment]
        seen += [(task.job, task.index) for task in page]
    assert seen == [*[(1001, i) for i in range(10) if i != 3], *[(2001, i) for i in range(10)]]
    assert ended_tasks(jobs, "bob", (0, 0), 7) == ((), None)


def test_each_attempt_of_each_array_task_waits_from_its_own_eligible_time(tmp_path: Path) -> None:
    retried = task(1, eligible_unix_s=START_UNIX_S + 2, earlier_runs=((START_UNIX_S + 3, START_UNIX_S + 5),))
    with (tmp_path / "history.csv").open("w") as out:
        write_history(out, [retried, task(1, index=1)])
    work = read_batch(tmp_path / "history.csv").workload
    assert (work.submit_s, work.recorded_waits_s, work.run_s) == ([0, 1, 4], [5, 1, 1], [10, 2, 10])
    assert [details.requeued for details in work.details] == [False, True, False]


@pytest.mark.parametrize("runs", ["1", "5/3", "a/b"])
def test_invalid_earlier_run_is_a_bad_line(runs: str, history: Path) -> None:
    rows = list(csv.reader(history.read_text().splitlines()))
    rows[1][rows[0].index("earlier_runs")] = runs
    with history.open("w") as out:
        csv.writer(out).writerows(rows)
    with pytest.raises(BadTrace, match="is not START/END"):
        read_batch(history, strict=True)
