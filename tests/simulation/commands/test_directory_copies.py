"""Jobs that run in a copy of the directory, and the advice for commands that cannot run as typed."""

from __future__ import annotations

import zipfile
from pathlib import Path

import pytest

from node.agent.data_directory import DataDirectory
from node.base.errors import ApiProblem
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

SYNC = "fofoca submit --image busybox --cpu 100m --memory 32M --sync"


def work_directory(shell: Shell, job: int) -> Path:
    shell.advance(5)
    (run,) = shell.running(job)
    return DataDirectory(shell.cluster.hosts[run.host].data_dir).work / run.name


@with_shell
def test_cancelled_job_returns_its_files(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job = int(shell.output(f"{SYNC} -- serve"))
    (work_directory(shell, job) / "partial").write_text("so far")
    shell.ok("job", "cancel", job)
    shell.ok("job", "download", job)
    assert (shell.home / "partial").read_text() == "so far"


@with_shell
def test_rerun_gets_the_current_files_or_warns(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for name, text in {"code": "old", "removed": "", "data": "old", ".gitignore": "data"}.items():
        (shell.home / name).write_text(text)
    job = int(shell.output(f"{SYNC} --upload data -- sleep 20"))
    shell.advance(30)
    (shell.home / "removed").unlink()
    for name in ("code", "data"):
        (shell.home / name).write_text("new")
    directory = work_directory(shell, int(shell.ok("job", "rerun", job).out))
    assert [(directory / name).read_text() for name in ("code", "data")] == ["new", "new"]
    assert not (directory / "removed").exists()
    assert "old copy" not in shell.ok("job", "rerun", job, "--wait").err
    operator = shell.with_token("ops", "operator")
    assert "old copy" in operator.ok("job", "rerun", job).err
    with pytest.raises(ApiProblem, match="Only its owner"):
        operator.api().rerun_job(job, {"uploads": {"a": []}})


@with_shell
def test_advice_for_paths_outside_the_directory_works(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    (shell.home.parent / "ext").mkdir()
    (shell.home.parent / "ext/e.csv").write_text("outside")
    (shell.home / "extd").symlink_to("../ext")
    (shell.home / "link.csv").symlink_to("../ext/e.csv")
    for path, name in {"extd/e.csv": "extd/e.csv", "link.csv": "link.csv", "../ext/e.csv": "e.csv"}.items():
        assert f"`--upload {path}`" in shell.run(f"{SYNC} -- true {path}").err
        result = shell.run(f"{SYNC} --upload {path} -- serve {name}")
        assert "--upload" not in result.err
        assert (work_directory(shell, int(result.out)) / name).read_text() == "outside"


@with_shell
def test_upload_gets_the_directory_only_if_it_omits_the_program(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    ana = shell.login("ana")
    for name in ("analyze.py", "big.csv"):
        (ana.home / name).write_text(name)
    assert "a copy" in ana.ok("submit", "--upload", "big.csv", "python3", "analyze.py", "big.csv").err
    result = ana.ok("submit", "--upload", "analyze.py", "python3", "analyze.py", "big.csv")
    assert "a copy" not in result.err
    assert "big.csv is not among the uploads" in result.err


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("MYV=3 python3 a.py", "--env MYV=3 python3 a.py`"),
        ("a.R", "Ask an administrator"),
        ("--image busybox --memory 64M --retry-memory 32M true", "32M"),
        ("--image busybox --each-row i.xlsx true", "save it as CSV"),
        ("--image busybox --each-row rates.csv -- echo {rtae}", "The placeholders are {rate}"),
    ],
)
@with_shell
def test_mistake_gets_advice(shell: Shell, words: str, advice: str) -> None:
    shell.start_cluster([HostSpec()])
    user = shell.with_token("ben")
    (user.home / "rates.csv").write_text("rate\n0,5\n1\n")
    (user.home / "a.R").write_text("#!/usr/bin/env Rscript\n")
    with zipfile.ZipFile(user.home / "i.xlsx", "w") as workbook:  # The order of openpyxl.
        workbook.writestr("docProps/app.xml", " " * 600)
        workbook.writestr("[Content_Types].xml", "")
    assert advice in user.run(f"fofoca submit {words}").err
