"""`fofoca job results` and `Job.results` join each task's parameters with its newest result."""

import csv
import io
import json
import math

import pytest
from msgspec import UNSET

from fofoca import result_table
from fofoca.errors import ClientError
from node.api.jobs import job_results
from node.containers.runtime.protocol import Exit
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.model.job import ArrayRange, JobRecord, JobSpec
from scheduler.model.resources import Resources
from scheduler.queries.result_rows import has_expired_runs
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.simulation.support.archives import HOST, run_jobs

SMALL = ("--cpu", "10m", "--memory", "16M")


def sweep(shell, rows, *words):
    path = shell.home / "table.csv"
    with path.open("w") as file:
        csv.writer(file, quoting=csv.QUOTE_ALL).writerows(rows)
    return shell.submit(*SMALL, "--each-row", path, *words)


def finish(shell, job, outcomes):
    """Let the tasks with these indices exit, each with its code and the text of its result file."""
    shell.advance(5)
    for run in shell.running(job):
        if run.index in outcomes:
            code, text = outcomes[run.index]
            ending = Exit(exit_code=code, result=f"file {text.encode().hex()}" if text else "")
            shell.cluster.hosts[run.host].containers[run.name].plan(shell.cluster.clock.now_s, ending)
    shell.advance(3)


def column(shell, name, *words):
    return [row[name] for row in shell.ok("job", "results", *words, "--json").json]


@with_shell
def test_table_is_sorted_and_keeps_every_value(shell):
    shell.start_cluster([HostSpec(cpus=2), HostSpec(cpus=8)])
    rates = ["10", "-0.5", "9", "1e-3", "=cmd", "007"]
    job = sweep(shell, [("rate", "state"), *((rate, "RN") for rate in rates)], "--name", "fit", "--", "serve")
    results = {
        1: (0, '{"loss": 10, "state": "done", "result.state": true, "rate": -1}'),
        2: (0, '{"loss": NaN, "=note": "-1+1\\u001b[2J\\n"}'),
        3: (1, '{"loss": 9.5}'),
        4: (0, '{"loss": [1]}'),
        5: (0, '{"loss": -Infinity}'),
    }
    finish(shell, job, results)
    assert column(shell, "index", "fit", "--sort", "loss") == [5, 3, 1, 2, 4, 6]
    assert column(shell, "index", job, "--sort", "loss", "--descending") == [1, 3, 5, 2, 4, 6]
    assert column(shell, "rate", job, "--sort", "rate") == ["-0.5", "1e-3", "007", "9", "10", "=cmd"]
    assert column(shell, "loss", job) == [10, "NaN", 9.5, None, "-Infinity", None]
    assert "The columns are index, rate" in shell("job", "results", job, "--sort", "los").err
    assert (
        shell("job", "results", job, "--descending").code == shell("job", "results", job, "--csv", "--json").code == 2
    )

    with shell.client() as client:
        first, second, *_, running = client.job(job).results()
    assert 0 < first.pop("run_s") < 6
    assert first == {
        "index": 1, "rate": "10", "parameter.state": "RN", "state": "succeeded", "memory_peak_bytes": 8 << 20,
        "loss": 10, "result.result.state": "done", "result.state": True, "result.rate": -1, "=note": None,
        "result_error": None,
    }  # fmt: skip
    assert math.isnan(second["loss"])
    assert (running["state"], running["run_s"], running["memory_peak_bytes"]) == ("running", None, None)

    rows = list(csv.DictReader(io.StringIO(shell.ok("job", "results", job, "--csv").out)))
    assert [row["rate"] for row in rows] == ["10", "-0.5", "9", "1e-3", "'=cmd", "007"]
    assert (rows[0]["result.rate"], rows[0]["result.state"], rows[1]["'=note"]) == ("-1", "true", "'-1+1\x1b[2J\n")
    assert rows[3]["result_error"] == "$FOFOCA_RESULT is not flat: 'loss' has a list or an object."
    lines = shell.ok("job", "results", job).out.splitlines()
    assert (len(lines), lines[6].split()) == (7, ["6", "007", "RN", "running"])
    assert lines[2].split()[-3:] == [str(8 << 20), "NaN", r"-1+1\x1b[2J\n"]
    assert "not found" in shell.with_token("eve")("job", "results", job).err


@with_shell
def test_newest_runs_are_combined_also_from_the_archive_but_never_incompletely(shell, monkeypatch):
    monkeypatch.setattr(job_results, "PAGE_BYTES_MAX", 1)
    shell.start_cluster([HOST] * 2)
    job = sweep(shell, [("x",), ("a",), ("b",), ("c",)], "--", "serve")
    finish(shell, job, {1: (0, '{"y": 1}'), 2: (1, '{"y": 0}')})
    shell.ok("cancel", job)
    shell.advance(15)
    rerun = int(shell.ok("job", "rerun", job, "--failed").out)
    finish(shell, rerun, {2: (0, '{"y": 2}'), 3: (0, "")})
    other = shell.at("n2")
    for _ in ("in the ledger", "in the archive"):
        assert column(other, "y", job) == column(other, "y", rerun) == [1, 2, None]
        assert column(other, "state", job, "--this-run") == ["succeeded", "failed", "cancelled"]
        shell.call(run_jobs, shell.cluster, "n1")
    shell.cluster.hosts["n1"].power_cut()
    refusal = other("job", "results", job)
    assert (bool(refusal.code), refusal.out) == (True, "")
    assert "could lack a rerun" in refusal.err


@with_shell
def test_workflow_has_the_rows_of_its_steps_and_a_gang_has_one(shell):
    shell.start_cluster([HostSpec(cpus=2)] * 2)
    steps = {
        "many": {"command": ["write", '{"step": 7}'], "array": "1-60", "cpu": "100m", "memory": "16M"},
        "gang": {"command": ["serve"], "nodes": 2, "needs": ["many"]},
        "gangs": {"command": ["write", '{"rank": 0}'], "nodes": 2, "array": "4-5"},
        "never": {"command": ["serve"], "hold": True},
    }
    with shell.client() as client:
        jobs = client.submit_workflow({"jobs": {name: step | {"image": IMAGE} for name, step in steps.items()}})
        jobs["many"].wait()
        jobs["never"].cancel()
        finish(shell, jobs["gang"].id, {0: (0, '{"rank": 0}'), 1: (0, '{"rank": 1}')})
        workflow = int(shell.job(jobs["many"].id)["asked"]["workflow"])
        rows = client.job(workflow).results()
        assert [row["step"] for row in jobs["many"].results()] == [7] * 60
    assert column(shell, "step", "last") == [row["step"] for row in rows]
    by_step = {row["step"]: (row["index"], row["state"], row["result.step"], row["rank"]) for row in rows}
    assert len(rows) == 64
    assert by_step == {
        "many": (60, "succeeded", 7, None),
        "gang": (0, "succeeded", None, 0),
        "gangs": (5, "succeeded", None, 0),
        "never": (0, "cancelled", None, None),
    }


@with_shell
def test_table_is_refused_during_the_upgrade(shell, monkeypatch):
    shell.start_cluster([HostSpec()])
    job = shell.submit(*SMALL, "--", "write", "{}")
    monkeypatch.setattr("scheduler.model.cluster_version.ActiveVersion.allows", lambda _, since: since <= 10)
    assert "needs cluster version 11" in shell("job", "results", job).err


@pytest.mark.parametrize(("whole", "has_gap"), [(UNSET, True), (((1, 3),), True), (((2, 3),), False)])
def test_expired_first_run_leaves_a_gap_unless_the_rerun_has_all_tasks(whole, has_gap):
    spec = JobSpec(name="fit", argv=("true",), request=Resources(1, 1), array=ArrayRange(2, 3))
    rerun = Job(JobRecord(id=5001, owner="ana", spec=spec, submitted_unix_s=1, rerun_of=1001, whole=whole), since_s=0)
    jobs = JobTable()
    jobs.add(rerun)
    assert has_expired_runs(jobs, [rerun]) is has_gap


def page(total, newest_run, *results):
    rows = [{"index": 0, "state": "succeeded", "result": json.dumps(result)} for result in results]
    return {"total": total, "newest_run": newest_run, "rows": rows}


def test_pages_are_read_again_after_a_rerun():
    pages = result_table.ResultPages()
    pages.add(page(2, 1001, {"y": "old"}))
    pages.add(page(2, 2001, {"y": "shifted"}))
    assert (pages.first, pages.is_complete) == (0, False)
    pages.add(page(2, 2001, {"y": 1}, {"y": 2}))
    assert [row["y"] for row in pages.table()] == [1, 2]


def test_too_many_names_are_refused():
    pages = result_table.ResultPages()
    pages.add(page(1001, 1001, *({str(number): 1} for number in range(1001))))
    with pytest.raises(ClientError, match="1,001 different names"):
        pages.table()
