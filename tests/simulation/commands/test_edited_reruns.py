"""The rerun of an edited sweep or workflow runs what is missing, and ends like one clean run."""

import random
from pathlib import Path

import pytest

from node.agent.data_directory import DataDirectory
from node.containers.allocations.slurm_variables import slurm_variables
from node.containers.runtime.protocol import Exit
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell

SMALL = f"--image {IMAGE} --cpu 100m --memory 32M"
FLOW = """
[jobs.prepare]
command = ["exit", "0"]
[jobs.train]
needs = ["prepare"]
each_row = "grid.csv"
command = ["exit", "{code}"]
[jobs.rank]
needs = ["train"]
command = ["exit", "0"]
"""


def write(shell, **files):
    for name, text in files.items():
        (shell.home / name.replace("_", ".")).write_text(text)


def plan(shell, line):
    """Return what a rerun would run, as (step, tasks, reason)."""
    planned = shell.run(
        f"{line} --test-only --json" if " -- " not in line else line.replace(" -- ", " --test-only --json -- ")
    )
    assert planned.code == 0, planned.err
    return [(tasks["step"], tasks["tasks"], tasks["reason"]) for tasks in planned.json]


def results(shell, job, *columns):
    return sorted(tuple(row[column] for column in columns) for row in shell.client().job(job).results())


@with_shell
def test_rows_are_matched_by_their_values(shell):
    shell.start_cluster([HostSpec()])
    write(shell, grid_csv="x,code\na,0\nb,3\nc,0\nc,0\n")
    sweep = f"fofoca submit {SMALL} --each-row grid.csv --wait"
    first = int(shell.run(f"{sweep} --name grid -- exit {{code}}").out)
    write(shell, grid_csv="code,x\n0,c\n0,d\n0,a\n0,c\n0,c\n")
    rerun = f"{sweep} --rerun grid --time 1h -- exit {{code}}"
    assert plan(shell, rerun.replace("--wait", "")) == [("grid", "5-6", "new")]
    assert "would remove grid, task 2\n" in shell.output(rerun.replace("--wait", "--test-only")) + "\n"
    second = int(shell.output(rerun))
    assert sorted(run.index for run in shell.cluster.runs() if run.job == second) == [5, 6]
    assert results(shell, first, "x", "state") == [(x, "succeeded") for x in "acccd"]
    unchanged = shell.run(rerun)
    assert (unchanged.code, len(shell.cluster.runs())) == (0, 6)
    assert "Nothing to rerun" in unchanged.err
    assert "--from grid" in unchanged.err
    changed = rerun.replace("--wait", "--env MODE=fast")
    assert plan(shell, changed) == [("grid", "1,3-6", "its --env has changed")]
    assert plan(shell, rerun.replace("--wait", "--from grid")) == [("grid", "1,3-6", "requested")]


@pytest.mark.filterwarnings("error")
@with_shell
def test_python_client_reruns_a_sweep_and_a_workflow(shell):
    shell.start_cluster([HostSpec()])
    client = shell.client()
    small = {"image": IMAGE, "cpu": 0.1, "memory": "32M"}
    first = client.submit(["exit", "{}"], each_line=["0", "3"], name="codes", **small)
    first.wait()
    again = client.submit(["exit", "{}"], each_line=["00", "0"], rerun=first, **small)
    status = first.wait()
    assert (status.name, status.state) == ("codes", "succeeded")
    assert [task.index for task in client.job(again, this_run=True).tasks()] == [3]
    steps = {"a": {"command": ["exit", "0"]}, "b": {"command": ["exit", "0"], "needs": "a"}}
    workflow = client.submit_workflow({"defaults": small, "jobs": steps})
    workflow.wait()
    assert list(client.submit_workflow({"defaults": small, "jobs": steps}, rerun=workflow)) == []
    assert list(client.submit_workflow({"defaults": small, "jobs": steps}, rerun=workflow, start_from="b")) == ["b"]


@pytest.mark.parametrize("later_jobs", [0, 12])
@with_shell
def test_removing_the_failed_row_completes_the_sweep(shell, later_jobs):
    shell.start_cluster([HostSpec(config={"scheduler": {"history_jobs_max": 10}})])
    write(shell, grid_csv="code\n0\n3\n")
    sweep = f"fofoca submit {SMALL} --each-row grid.csv --wait"
    first = int(shell.run(f"{sweep} -- exit {{code}}").out)
    for _ in range(later_jobs):  # These move the sweep to the archive.
        shell.ok("job", "cancel", shell.output(f"fofoca submit {SMALL} --hold -- exit 0"))
    shell.advance(120)
    dependent = shell.output(f"fofoca submit {SMALL} --dependency afterok:{first} -- exit 0")
    write(shell, grid_csv="code\n0\n")
    removal = shell.run(f"{sweep} --rerun {first} -- exit {{code}}")
    assert (removal.code, "removed exit, task 2" in removal.err, "Nothing" in removal.err) == (0, True, False)
    assert "--this-run" in shell("logs", f"{first}.2").err
    shell.ok("job", "wait", dependent)
    assert sorted(run.job for run in shell.cluster.runs()) == [first, first, int(dependent)]


@with_shell
def test_steps_can_be_edited_added_and_removed(shell):
    shell.start_cluster([HostSpec()])
    write(shell, flow_toml=FLOW, grid_csv="x,code\na,0\nb,3\n")
    submit = f"fofoca submit {SMALL} --file flow.toml"
    assert [step for step, _, _ in plan(shell, submit)] == ["prepare", "train", "rank"]
    assert shell.run(f"{submit} --wait").code == 1
    rerun = f"{submit} --rerun last"
    write(shell, grid_csv="x,code\na,0\n")
    assert plan(shell, rerun) == [("rank", "", "it needs train")]
    shell.output(f"{rerun} --wait")
    assert plan(shell, rerun) == []
    write(shell, flow_toml=FLOW.replace('["exit", "0"]', '["sleep", "1"]', 1))
    assert [reason for _, _, reason in plan(shell, rerun)] == [
        "its command has changed",
        "it needs prepare",
        "it needs train",
    ]
    assert [step for step, _, _ in plan(shell, f"{rerun} --from train")] == ["train", "rank"]
    assert [step for step, _, _ in plan(shell, "fofoca job rerun last --from rank")] == ["rank"]
    assert "no such step" in shell.run(f"{rerun} --from trian").err
    write(shell, flow_toml=FLOW.replace("jobs.rank", "jobs.plot").replace('needs = ["prepare"]\n', ""))
    assert plan(shell, rerun) == [("train", "1", "its needs have changed"), ("plot", "", "new")]
    shell.output(f"{rerun} --wait")
    assert [step["name"] for step in shell.ok("job", "show", "last", "--json").json["steps"]] == [
        "prepare",
        "train",
        "plot",
    ]


@with_shell
def test_rerun_beside_running_rows_never_repeats_them(shell):
    shell.start_cluster([HostSpec()])
    flow = FLOW.replace('["exit", "{code}"]', '["sleep", "{time}", "{code}"]')
    write(shell, flow_toml=flow, grid_csv="time,code\n100,0\n1,3\n")
    submit = f"fofoca submit {SMALL} --file flow.toml"
    first = shell.run(f"{submit} --json").json
    shell.advance(20)
    write(shell, grid_csv="time,code\n1,0\n")
    assert f"fofoca job cancel {first['train']}.1" in shell.run(f"{submit} --rerun last").err
    write(shell, grid_csv="time,code\n100,0\n1,0\n")
    second = shell.run(f"{submit} --rerun last --json --wait")
    assert second.code == 0, second.err
    runs = {(run.job, run.index): run for run in shell.cluster.runs()}
    assert len(runs) == 5
    assert runs[second.json["rank"], 0].started_unix_s >= runs[first["train"], 1].ended_unix_s


@with_shell
def test_rerun_waits_until_a_cancelled_writer_has_been_killed(shell):
    shell.start_cluster([HostSpec()])
    ana = shell.login("ana")
    job = int(ana.output("sbatch --parsable --mem=100M --wrap true"))
    shell.advance(5)
    ana.output(f"scancel {job}")
    ana.ok("job", "rerun", job)
    shell.advance(60)
    cancelled, repeated = sorted(shell.cluster.runs(), key=lambda run: run.job)
    assert repeated.started_unix_s >= cancelled.ended_unix_s


@with_shell
def test_removing_a_finished_row_names_its_files_in_a_shared_directory(shell):
    shell.start_cluster([HostSpec()])
    ana = shell.login("ana")
    sweep = "fofoca submit --memory 100M --each-line list {} job.sh"
    write(ana, list="a\nb\n", job_sh="#!/bin/sh\n")
    job = int(ana.output(sweep.format("--chdir /home")))
    shell.advance(5)
    shell.finish(job)
    ana.ok("job", "wait", job)
    write(ana, list="b\n")
    assert "have left their files" in ana.run(sweep.format("--chdir /home --rerun last")).err
    write(ana, list="b\nc\n")
    extended = ana.run(sweep.format("--chdir /home --rerun last"))
    assert "have left their files" not in extended.err
    shell.advance(5)
    (run,) = shell.running(int(extended.out))
    assert slurm_variables(run.allocation, "node", "cluster")["SLURM_ARRAY_TASK_COUNT"] == "2"


@pytest.mark.parametrize("command", ["-- true", "job.sh"])
@with_shell
def test_only_explicit_variables_and_code_belong_to_the_definition(shell, command):
    shell.start_cluster([HostSpec()])
    ana = shell.login("ana")
    write(ana, job_sh="#!/bin/sh\n#SBATCH --time 1\ntrue\n")
    submit = f"fofoca submit --chdir /home --memory 100M {{}} {command}"
    job = int(ana.output(submit.format("--env A=1")))
    shell.finish(job)
    ana.ok("job", "wait", job)
    ana.environment["OTHER"] = "1"
    write(ana, job_sh="#!/bin/sh\n#SBATCH --time 2\ntrue\n")

    def is_outdated(options):
        return bool(ana.run(submit.format(f"--rerun {job} --test-only --json {options}")).json)

    assert not is_outdated("--env A=1")
    assert is_outdated("--env A=2")
    assert command == "job.sh" or is_outdated("")


def work_directory(shell, run):
    return DataDirectory(shell.cluster.hosts[run.host].data_dir).work / run.name


@pytest.mark.parametrize("array", ["", "--array 3-3"])
@pytest.mark.parametrize(
    ("rerun", "resumes"),
    [
        ("fofoca job rerun {job} --failed --time 1h", True),
        ("fofoca job rerun {job} --failed --no-resume", False),
        ("{submit} --rerun {job} --time 1h -- train", True),
        ("{submit} --rerun {job} -- train faster", False),
    ],
)
@with_shell
def test_rerun_continues_from_the_checkpoint(shell, array, rerun, resumes):
    shell.start_cluster([HostSpec()])
    submit = f"fofoca submit {SMALL} {array} --artifact epoch --checkpoint-every 10s"
    job = int(shell.output(f"{submit} --time 60s -- train"))
    shell.advance(5)
    (work_directory(shell, *shell.running(job)) / "epoch").write_text("7")
    shell("job", "wait", job)
    again = shell.run(rerun.format(job=job, submit=submit))
    shell.advance(5)
    assert (work_directory(shell, *shell.running(int(again.out))) / "epoch").exists() == resumes
    assert ("fofoca: 1 task continues from its checkpoint" in again.err) == resumes


# --- Random edits, failures and reruns


def execute(directory, step, version, row=""):
    """Run a step's program. It appends, so that a stale result or a repeated task changes the files."""
    text = f"{step}{version} {row} {(directory / 'code').read_text()}"
    if step == "train":
        (directory / "out").mkdir(exist_ok=True)
        base = directory / "prepare.txt"
        path, text = directory / "out" / row, text + (base.read_text() if base.exists() else "")
    else:
        path = directory / f"{step}.txt"
        text += "".join(result.read_text() for result in sorted(directory.glob("out/*")) if step == "rank")
    with path.open("a") as file:
        print(text, file=file)


def work(shell, rng, failure_rate):
    """Execute the tasks that start, until the newest job's whole has finished."""
    seen = set()
    while shell.ok("job", "show", "last", "--json").json["state"] in ("pending", "running"):
        shell.advance(2)
        for run in [run for run in shell.cluster.runs() if run.ended_unix_s is None and run.name not in seen]:
            seen.add(run.name)
            execute(work_directory(shell, run), *run.allocation.spec.argv)
            exit_ = Exit(exit_code=int(rng.random() < failure_rate))
            shell.cluster.hosts[run.host].containers[run.name].plan(shell.cluster.clock.now_s, exit_)
    assert "without having received" not in shell("job", "download", "last").err


def flow_of(versions):
    text = ""
    for step, needed in zip(versions, [None, *versions], strict=False):
        row = '"{x}"]\neach_row = "grid.csv"' if step == "train" else "]"
        text += f'[jobs.{step}]\ncommand = ["{step}", "{versions[step]}", {row}\n'
        text += f'needs = ["{needed}"]\n' if needed else ""
    return text


def files_in(directory):
    paths = (*directory.glob("*.txt"), *directory.glob("out/*"))
    return {path.relative_to(directory).as_posix(): path.read_text() for path in paths}


@pytest.mark.parametrize("seed", range(3))
@with_shell
def test_random_edits_end_like_one_clean_run(shell, seed, tmp_path: Path):
    shell.start_cluster([HostSpec()])
    shell.environment["XDG_CACHE_HOME"] = str(tmp_path / "cache")
    rng = random.Random(seed)
    is_workflow = seed % 3 > 0
    versions = dict.fromkeys(("prepare", "train", "rank") if is_workflow else ("train",), 0)
    rows, code = ["a", "b", "c"], 0
    for turn in range(6):
        match rng.choice(["rows", "rows", "rows", "code", "step", "steps", "nothing"]) if turn else "nothing":
            case "rows":
                rows = rng.sample("abcde", rng.randint(1, 4))
            case "code":
                code += 1
            case "step":
                versions[rng.choice(list(versions))] += 1
            case "steps" if is_workflow:
                versions = ({} if "prepare" in versions else {"prepare": 0}) | {
                    s: versions[s] for s in ("train", "rank")
                }
        write(shell, grid_csv="\n".join(["x", *rows]), code=str(code), flow_toml=flow_of(versions) * is_workflow)
        definition = "--file flow.toml" if is_workflow else f"--each-row grid.csv -- train {versions['train']} {{x}}"
        shell.output(f"fofoca submit {SMALL} --sync {'--rerun last' * bool(turn)} {definition}")
        work(shell, rng, failure_rate=0.25 if turn < 5 else 0)
    (tmp_path / "code").write_text(str(code))
    for step, version in versions.items():
        for row in rows if step == "train" else [""]:
            execute(tmp_path, step, version, row)
    clean = files_in(tmp_path)
    assert files_in(shell.home) == clean
    table = shell.client().job(shell.ok("job", "show", "last", "--json").json["id"]).results()
    assert sorted(row["x"] for row in table if row.get("x")) == sorted(rows)
    assert {row["state"] for row in table} == {"succeeded"}
    assert plan(shell, f"fofoca submit {SMALL} --sync --rerun last {definition}") == []


@with_shell
def test_new_file_counts_only_in_a_subdirectory_that_the_step_received(shell, tmp_path):
    shell.start_cluster([HostSpec()])
    shell.environment["XDG_CACHE_HOME"] = str(tmp_path)
    (shell.home / "data").mkdir()
    write(shell, flow_toml=FLOW, grid_csv="x,code\na,0\n")
    submit = f"fofoca submit {SMALL} --sync --file flow.toml"
    shell.output(f"{submit} --wait")
    write(shell, ranked_csv="")
    assert "use --from): ranked.csv" in shell.run(f"{submit} --rerun last").err
    write(shell, **{"data/more": ""})
    assert plan(shell, f"{submit} --rerun last")[0] == ("prepare", "", "data/more is new")


@with_shell
def test_rerun_moves_only_unedited_results_that_a_clean_run_would_lack(shell, tmp_path):
    shell.start_cluster([HostSpec()])
    shell.environment["XDG_CACHE_HOME"] = str(tmp_path)

    def run(rows, options, *names):
        write(shell, list="\n".join(rows))
        job = int(shell.output(f"fofoca submit {SMALL} --sync --each-line list {options} -- train {{}}"))
        shell.advance(5)
        for task in shell.running(job):
            (directory := work_directory(shell, task) / task.allocation.spec.argv[1]).mkdir(exist_ok=True)
            for name in names:
                (directory / name).write_text(str(job))
        shell.finish(job)
        shell.ok("job", "wait", job)
        shell.ok("job", "download", job)
        paths = (path.relative_to(shell.home).as_posix() for path in shell.home.rglob("*/*") if path.is_file())
        return sorted(path.replace(f"fofoca-{job}-", "") for path in paths if "/." not in f"/{path}")

    run("abc", "", "x", "y")
    write(shell, **{"b/x": "edited"})
    assert [path for path in run("a", "--rerun last --env A=1", "x") if "/" in path] == [
        "a/x", "b/x", "old/a/y", "old/b/y", "old/c/x", "old/c/y",
    ]  # fmt: skip
    assert not (shell.home / "c").exists()
