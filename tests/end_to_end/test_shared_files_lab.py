"""Root's lab with --shared-files runs work in the real directory, and a running lab can grow."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    fofoca.ok("lab", "up", "--nodes", 1, "--shared-files")
    yield fofoca
    fofoca("lab", "down")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "my project").mkdir(mode=0o700)
    monkeypatch.chdir(tmp_path / "my project")


def test_command_has_the_directory_and_environment_of_their_owner(lab: CommandLine, tmp_path: Path, monkeypatch):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "env"], check=True, umask=0o077)
    monkeypatch.setenv("VIRTUAL_ENV", str(tmp_path / "env"))
    Path("data").touch(mode=0o600)
    for path in (".", "data"):
        os.chown(path, 4321, 4322)
    result = lab.ok("run", "sh", "-c", "pwd; $VIRTUAL_ENV/bin/python -c 'import sys; print(sys.prefix)'; cp data out")
    assert result.out.splitlines() == [os.getcwd(), str(tmp_path / "env")]
    assert "warning" not in result.err
    assert (Path("out").stat().st_uid, Path("out").stat().st_gid) == (4321, 4322)


def test_task_cannot_gain_root(lab: CommandLine, monkeypatch) -> None:
    Path("program").touch()
    attempts = (
        "chmod u+s program", "chmod g+s program", "unshare --user true", "test -w /etc/passwd", "test -w ~root/.bashrc",
        f"{sys.executable} -c 'import os; os.open(\"new\", os.O_CREAT, 0o4755)'", "test -r /etc/shadow",
    )  # fmt: skip
    script = "".join(f"{attempt} && echo {number}; " for number, attempt in enumerate(attempts))
    assert lab.ok("run", "sh", "-c", f"exec 2>/dev/null; {script} id -un").out == "nobody\n"
    monkeypatch.chdir("/etc")
    result = lab("run", "test", "-w", ".")
    assert result.code == 1
    assert "can only read /etc" in result.err


def test_array_script_schedule_and_service_write_to_the_directory(lab: CommandLine) -> None:
    """The directory is below /tmp, which a reused container would empty between tasks."""
    Path("job.sh").write_text("#!/bin/sh\necho $SLURM_ARRAY_TASK_ID\n")
    job = int(lab.ok("submit", "--wait", "--array", "1-5", "job.sh").out)
    assert [Path(f"slurm-{job}_{index}.out").read_text() for index in range(1, 6)] == [f"{n}\n" for n in range(1, 6)]
    lab.ok("schedule", "create", "cron", "--every", "5s", "--", "touch", "scheduled")
    lab.ok("service", "deploy", "web", "--cpu", "100m", "--", "bash", "-c", "touch served; sleep 600")
    eventually("both have written their files", lambda: Path("scheduled").exists() and Path("served").exists())
    lab.ok("schedule", "rm", "cron")
    lab.ok("service", "rm", "web")


def test_run_mentions_unread_standard_input(lab: CommandLine) -> None:
    assert "add -i" in lab("run", "true", stdin="1\n").err


def test_added_node_runs_jobs(lab: CommandLine) -> None:
    assert lab.ok("lab", "add-node").out == "Added n2.\n"
    lab.ok("run", "--include-node", "n2", "sh", "-c", "hostname >node")
    assert Path("node").read_text() == "n2\n"
