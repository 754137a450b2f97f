"""Commands and the Python client act on a job together with its reruns, and on a whole workflow."""

import json
import re
import time

import pytest
import trio

import fofoca
from node.agent.data_directory import DataDirectory
from node.containers.runtime.protocol import Exit
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import with_shell
from tests.simulation.support.archives import HOST, run_jobs
from tests.simulation.support.batch_jobs import call

SUBMIT = "fofoca submit --image busybox --cpu 100m --memory 32M"


def finish(shell, job, failing=(), path="out"):
    """Let each task of a job write the job's ID to a file, and exit."""
    shell.advance(5)
    for run in shell.running(job):
        host = shell.cluster.hosts[run.host]
        (DataDirectory(host.data_dir).work / run.name / path.format(run.index)).write_text(str(job))
        host.containers[run.name].plan(shell.cluster.clock.now_s, Exit(exit_code=int(run.index in failing)))
    shell.advance(5)


def rerun(shell, job):
    return int(shell.output(f"fofoca job rerun {job} --failed"))


def submit_workflow(shell, options="", **commands):
    """Submit a chain of steps. Return the workflow's ID, and the IDs of the steps."""
    lines = ['[defaults]\nimage = "busybox"\ncpu = "100m"']
    for before, (name, command) in zip([None, *commands], commands.items(), strict=False):
        lines.append(f"[jobs.{name}]\ncommand = {json.dumps(command.split())}\nneeds = {[before] if before else []}")
    (shell.home / "flow.toml").write_text("\n".join(lines))
    submitted = shell.ok("submit", "--file", "flow.toml", *options.split())
    return int(re.search(r"ID is (\d+)", submitted.err)[1]), list(map(int, submitted.out.split()))


def texts(directory):
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}


@with_shell
def test_sweep_has_the_newest_result_of_each_task_before_and_after_archiving(shell):
    shell.start_cluster([HOST] * 2)
    first = int(shell.output(f"{SUBMIT} --name sweep --array 0-2 --artifact out -- serve"))
    finish(shell, first, failing={0, 1})
    second = rerun(shell, first)
    finish(shell, second, failing={1})
    other = shell.at("n2")
    assert "Failed tasks: 1 (1 of 3)" in other.ok("job", "show", first).out
    assert other("job", "wait", first).code == 1
    third = rerun(shell, second)
    assert other("job", "wait", first, "--timeout", "3s").code == 124
    finish(shell, third)
    expected = [second, third, first]
    assert f"rerun as {third}" in other.ok("job", "ls", "--state", "failed").out
    for place in ("ledger", "archive"):
        for job in (first, second, "sweep"):
            assert other.ok("job", "wait", job).err == ""
        assert other("job", "wait", first, "--this-run").code == 1
        shown = other.ok("job", "show", second, "--json").json
        assert (shown["counts"], shown["last_failure"], shown["asked"]["array"]) == ({"succeeded": 3}, None, "0-2")
        assert [task["run"] for task in shown["tasks"]] == expected
        assert [(run["id"], run["current"]) for run in shown["runs"]] == [(first, 1), (second, 1), (third, 1)]
        assert f"  {first} failed, submitted" in other.ok("job", "show", third).out
        assert other.api().get_job(first).json()["state"] == "failed"
        other.ok("job", "download", first, place)
        assert texts(shell.home / place) == {f"{index}/out": str(job) for index, job in enumerate(expected)}
        assert {json.loads(line)["job"] for line in other.ok("events", "sweep", "--json").out.splitlines()} == {
            *expected
        }
        assert other.ok("job", "ls").out.count(f"rerun as {third}") == 2
        assert f"Job {first} has no such task" in other("job", "show", f"{first}.7").err
        shell.call(run_jobs, shell.cluster, "n1", 16)
    assert shell.cluster.hosts["n1"].data_dir.joinpath("history").is_dir()
    shell.cluster.hosts["n1"].power_cut()
    shell.advance(60)
    assert f"reruns of job {third} are not included" in other.ok("job", "show", third).err
    waited, downloaded = other("job", "wait", third, "--timeout", "3s"), other("job", "download", third, "partial")
    assert (waited.code, bool(downloaded.code), texts(shell.home / "partial")) == (124, True, {})
    assert "could lack a rerun" in waited.err
    assert "could lack a rerun" in downloaded.err
    job = other.client().job(third)
    for read in (job.wait, job.status, job.tasks, lambda: job.download(shell.home / "partial")):
        with pytest.raises(fofoca.Unavailable, match="could lack a rerun"):
            read()
    other.ok("job", "wait", third, "--this-run")
    other.ok("job", "download", third, "--this-run", "partial")
    shell.start_hosts("n1")
    assert other.ok("job", "wait", first).err == ""


@with_shell
def test_logs_and_python_read_each_task_from_its_newest_run(shell):
    shell.start_cluster([HostSpec()])
    first = int(shell.output(f"{SUBMIT} --array 0-1 --hold -- write hello"))
    shell.ok("job", "cancel", f"{first}.1")
    shell.ok("job", "release", first)
    assert shell("job", "wait", first).code == 1
    second = rerun(shell, first)
    job = shell.client().job(first)
    assert job.wait(check=True).counts == {"succeeded": 2}
    for options in ([], ["-f"], ["--tail=1"]):
        assert sorted(shell.ok("logs", second, *options).out.splitlines()) == ["[0] hello", "[1] hello"]
    assert shell.ok("logs", f"{first}.1").out == job.logs(1) == "".join(job.follow(1)) == "hello\n"
    assert shell.ok("logs", first, "--this-run").out == "[0] hello\n"
    assert [task.job for task in job.tasks()] == [first, second]
    assert {event.job for event in shell.client().events(job=second)} == {first, second}
    assert {event.job for event in shell.client().events(job=second, this_run=True)} == {second}
    assert shell.client().job(first, this_run=True).state == "cancelled"


@with_shell
def test_synced_download_merges_the_results_of_all_runs(shell):
    shell.start_cluster([HostSpec()])
    (shell.home / "input").write_text("1")
    first = int(shell.output(f"{SUBMIT} --sync --array 0-1 -- serve"))
    finish(shell, first, failing={1}, path="out{}")
    second = rerun(shell, first)
    finish(shell, second, path="out{}")
    for directory in (".", "elsewhere"):
        shell.ok("job", "download", first, directory)
        assert [(shell.home / directory / f"out{index}").read_text() for index in (0, 1)] == [str(first), str(second)]
    assert not list(shell.home.glob("fofoca-*"))


@with_shell
def test_workflow_id_selects_all_steps_before_and_after_archiving(shell):
    shell.start_cluster([HOST] * 2)
    workflow, (prepare, train) = submit_workflow(shell, prepare="write hello", train="sleep 20 3")
    other = shell.at("n2")
    assert workflow not in (prepare, train)
    other.ok("job", "wait", prepare)
    assert other("job", "wait", "last", "--timeout", "3s").code == 124
    assert f"{workflow} is a workflow" in other("job", "explain", workflow).err
    began_s = time.monotonic()
    assert other.ok("logs", "-f", "last").out == "[prepare] hello\n"
    assert time.monotonic() - began_s > 5
    stranger = other.with_token("ben")
    for _ in ("ledger", "archive"):
        assert other.ok("job", "workflows").out.splitlines()[1].split()[0] == str(workflow)
        assert other.api().get_workflow(workflow).json()["id"] == prepare
        waited = other("job", "wait", workflow)
        assert (waited.code, f"job {train} (train) failed" in waited.err) == (1, True)
        rows = other.ok("job", "show", workflow).out.splitlines()[2:]
        assert [row.split()[:2] for row in rows] == [["prepare", "succeeded"], ["train", "failed"]]
        assert other.ok("logs", workflow).out == "[prepare] hello\n"
        assert other.ok("job", "ls", "-q", "--workflow", workflow).out.split() == [str(prepare), str(train)]
        assert all(str(step) in other.ok("events", workflow).out for step in (prepare, train))
        assert "already finished (failed)" in other("job", "cancel", workflow).err
        assert "has no tasks of its own" in other("job", "show", f"{workflow}.0").err
        for command in ("show", "cancel", "explain"):
            assert stranger("job", command, workflow).err == f"fofoca: Job {workflow} not found.\n"
        shell.call(run_jobs, shell.cluster, "n1", 16)


@with_shell
def test_hold_release_and_cancel_reach_all_runs_and_steps(shell):
    shell.start_cluster([HostSpec()] * 2)
    job = int(shell.output(f"{SUBMIT} --array 0-1 --artifact out -- serve"))
    finish(shell, job, failing={0, 1})
    second = rerun(shell, job)
    workflow, steps = submit_workflow(shell, "--hold", one="serve", two="serve")
    other = shell.at("n2")
    other.ok("job", "release", workflow)
    other.ok("job", "hold", workflow)
    shell.finish(steps[0])
    shell.advance(5)
    assert not shell.running(steps[1])
    assert other("job", "cancel", job, "--this-run").code == 1
    other.ok("job", "cancel", f"{job}.1")
    shell.advance(10)
    assert [run.index for run in shell.running(second)] == [0]
    other.ok("job", "cancel", job, workflow)
    shell.advance(10)
    assert [shell.api().get_job(id_).json()["state"] for id_ in (second, steps[1])] == ["cancelled"] * 2


@with_shell
def test_wait_includes_a_rerun_that_is_submitted_meanwhile(shell):
    async def wait_and_rerun():
        async def submit():
            await trio.sleep(15)
            await call(shell.cluster, "n1", "POST", f"jobs/{workflow['a'].id}/rerun", {"failed": True}, user="admin")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(submit)
            return await call(shell.cluster, "n1", "GET", f"jobs/{workflow.id}?reruns=1&wait_s=60", user="admin")

    shell.start_cluster([HostSpec()])
    commands = {"a": {"command": ["sleep", "10", "1"]}, "b": {"command": ["sleep", "20"]}}
    workflow = shell.client().submit_workflow({"defaults": {"image": "busybox", "cpu": "100m"}, "jobs": commands})
    assert [run["state"] for run in shell.call(wait_and_rerun)["runs"]] == ["failed", "succeeded", "failed"]
    with pytest.raises(fofoca.JobFailed, match="step a"):
        workflow.wait(check=True)
    assert [task.state for task in workflow.tasks()] == ["failed", "succeeded"]


@with_shell
def test_workflow_download_has_a_directory_for_each_step(shell):
    shell.start_cluster([HostSpec()])
    workflow, steps = submit_workflow(shell, "--artifact out", one="serve", two="serve")
    for step in steps:
        finish(shell, step)
    shell.ok("job", "download", workflow, "all")
    assert texts(shell.home / "all") == {"one/out": str(steps[0]), "two/out": str(steps[1])}


@with_shell
def test_running_job_shows_why_it_restarted_and_finished_job_gets_advice(shell):
    shell.start_cluster([HostSpec()])
    job = int(shell.output(f"{SUBMIT} --name train --time 10h -- serve"))
    shell.advance(5)
    shell.ok("job", "requeue", job)
    shell.advance(30)
    shown = shell.ok("job", "show", job).out
    assert "Task 0: attempt 1 on n1 ended: " in shown
    assert ("TIME" in shown, "PORTS" in shown) == (True, False)
    shell.finish(job)
    shell.advance(5)
    assert "requested a time limit of" in shell.ok("job", "advise", "train").out


@with_shell
def test_name_is_resolved_after_the_failover_of_its_home(shell):
    shell.start_cluster([HostSpec()] * 3, ha=True)
    submit = "fofoca submit --image busybox --name fit --"
    ana = shell.with_token("ana")
    ana.at("n2").output(f"{submit} exit 3")
    shell.advance(10)
    ana.at("n1").output(f"{submit} sleep 5")
    shell.advance(1)
    shell.cluster.hosts["n1"].power_cut()
    ana.at("n2").ok("job", "wait", "fit")
