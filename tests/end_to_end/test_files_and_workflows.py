"""Uploads, artifacts, retries, workflows and reruns through the command line, in a lab of plain processes."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine

pytestmark = [pytest.mark.slow]

SMALL = ("--cpu", "100m", "--memory", "32M")
PIPELINE = """
[jobs.report]
needs = ["parts", "prepare"]
command = "cat numbers parts/*/part > report"
artifacts = ["report"]

[jobs.prepare]
upload = ["seed"]
command = "cp seed numbers"
artifacts = ["numbers"]

[jobs.parts]
needs = ["prepare"]
array = "0-1"
command = "test $FOFOCA_TASK_INDEX = 0 -o -e {repaired} && echo $FOFOCA_TASK_INDEX > part"
artifacts = ["part"]
"""


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 2, "--runtime", "process")
    yield fofoca
    fofoca("lab", "down")


def test_failed_command_is_retried_with_its_upload_until_it_creates_its_artifact(
    lab: CommandLine, tmp_path: Path
) -> None:
    (tmp_path / "data").write_text("input\n")
    command = "case $FOFOCA_ATTEMPT in 1) rm data; exit 1;; 2) ;; *) cp data out;; esac"
    options = (*SMALL, "--upload", tmp_path / "data", "--artifact", "out", "--attempts", 1, "--restart-backoff", "10ms")
    enough, too_few = (lab.submit(*options, "--retries", count, "--", "sh", "-c", command) for count in (2, 1))
    assert "did not create the artifact out" in lab("wait", enough, too_few).err
    assert lab.ok("download", enough, tmp_path / "results").out == f"{tmp_path}/results/out\n"
    assert (tmp_path / "results/out").read_text() == "input\n"
    assert {tuple(file["nodes"]) for file in lab.ok("file", "ls", "--json").json} == {("n1", "n2")}


def test_rerun_repeats_only_failed_tasks_and_dependent_steps(lab: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "seed").write_text("seed\n")
    (tmp_path / "pipeline.toml").write_text(PIPELINE.format(repaired=tmp_path / "repaired"))
    first = lab.ok("submit", *SMALL, "--file", tmp_path / "pipeline.toml", "--json").json
    assert lab("wait", *first.values()).code != 0
    assert lab.job(first["report"])["state"] == "cancelled"
    (tmp_path / "repaired").touch()
    second = lab.ok("rerun", first["prepare"], "--failed", "--json").json
    assert list(second) == ["parts", "report"]
    lab.ok("wait", second["report"])
    assert [task["index"] for task in lab.job(first["parts"])["tasks"] if task["run"] == second["parts"]] == [1]
    lab.ok("download", second["report"], tmp_path)
    assert (tmp_path / "report").read_text() == "seed\n0\n1\n"
    assert "Nothing to rerun: no step" in lab("rerun", second["parts"], "--failed").err
    third = lab.ok("rerun", second["report"], "--json").json
    assert [lab.job(third["parts"])["asked"][field] for field in ("array", "after")] == [
        "0-1",
        [f"afterok:{third['prepare']}"],
    ]


@pytest.mark.parametrize(
    ("key", "message"),
    [
        ('needs = ["b"]', "cycle: b needs b"),
        ('needs = ["c"]', "no step 'c'"),
        ('memroy = "1G"', "'memroy' is not valid"),
        ('artifacts = ["/etc/passwd"]', "jobs.b.files.artifacts"),
    ],
)
def test_invalid_workflow_submits_nothing(lab: CommandLine, tmp_path: Path, key: str, message: str) -> None:
    (tmp_path / "bad.toml").write_text(f'[jobs.valid]\ncommand = "true"\n[jobs.b]\ncommand = "true"\n{key}\n')
    refused = lab("submit", "--file", tmp_path / "bad.toml")
    assert (refused.code, message in refused.err) == (2, True), refused.err
    assert lab.ok("jobs", "--name", "valid", "--json").json == []


def test_lab_owner_can_submit_a_script(lab: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "job.sh").write_text('#!/bin/sh\n#SBATCH --mem=32M\necho "$1 $SLURM_JOB_ID $(pwd)"\n')
    job = lab.submit(tmp_path / "job.sh", "hello")
    lab.ok("wait", job)
    assert lab.ok("logs", job).out == f"hello {job} {Path.cwd()}\n"


def test_command_runs_in_the_current_directory(lab: CommandLine, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("count.py").write_text("import sys; open('count', 'w').write(str(len(sys.argv)))")
    assert "Did you mean count.py?" in lab("submit", "cout.py").err
    assert "python3 count.py a`" in lab("submit", "count.py", "a").err
    lab.ok("submit", "--wait", sys.executable, "count.py", "a")
    assert Path("count").read_text() == "2"
    assert lab("submit", "--wait", "false").code == 1
    assert lab.ok("run", "--workdir", "/usr", "pwd").out == "/usr\n"


def test_sync_transfers_only_changes_and_keeps_local_edits(lab: CommandLine, tmp_path: Path, monkeypatch) -> None:
    def stored_bytes() -> int:
        return sum(file["size_bytes"] for file in lab.ok("file", "ls", "--json").json)

    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("big").write_bytes(os.urandom(2 << 20))
    for name, text in {".fofocaignore": "secret\nout\n", "secret": "", "input": "1", "removed": ""}.items():
        Path(name).write_text(text)
    command = ("--sync", "sh", "-c", "ls; cp input out")
    assert lab.ok("run", *command).out.split() == ["big", "input", "removed"]
    before = stored_bytes()
    Path("input").write_text("2")
    Path("removed").unlink()
    assert lab.ok("run", *command).out.split() == ["big", "input"]
    assert Path("out").read_text() == "2"
    assert stored_bytes() - before < 20_000

    Path("input").write_text("3")
    job = lab.submit(*command)
    Path("out").write_text("mine")
    lab.ok("wait", job)
    assert "have changed here: out" in lab("download", job).err
    assert (Path("out").read_text(), Path(f"fofoca-{job}/out").read_text()) == ("mine", "3")
