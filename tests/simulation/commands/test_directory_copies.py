"""Jobs that run in a copy of the directory, and the advice for commands that cannot run as typed."""

import os
import shutil
import zipfile
from pathlib import Path

import pytest

from fofoca import sync
from fofoca.archives import pack_entries
from fofoca.errors import Conflict
from fofoca.files import upload_archive
from fofoca.sync_manifest import CONTESTED, read_report
from fofoca.sync_results import SQLITE_HEADER
from node.agent.data_directory import DataDirectory
from node.base.errors import ApiProblem
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

SYNC = "fofoca submit --image busybox --cpu 100m --memory 32M --sync"


def work_directory(shell: Shell, job: int) -> Path:
    shell.advance(5)
    (run,) = shell.running(job)
    return DataDirectory(shell.cluster.hosts[run.host].data_dir).work / run.name


def start(shell: Shell, options: str = "") -> tuple[int, Path]:
    job = int(shell.output(f"{SYNC} {options} -- serve"))
    return job, work_directory(shell, job)


def receive(shell: Shell, job: int) -> str:
    """Let a job succeed, download its results, and return the warnings."""
    shell.finish(job)
    shell.ok("job", "wait", job)
    return shell.ok("job", "download", job).err


def differences(shell: Shell, job: int) -> str:
    """Like `receive`, for results that differ from those of a local run."""
    succeed(shell, job)
    result = shell.run(f"fofoca job download {job}")
    assert result.code == 74, result.err
    return result.err


def append(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(text)


@with_shell
def test_ignored_result_always_arrives_and_its_old_content_is_kept(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    (shell.home / ".fofocaignore").write_text("out")
    for text in "12":
        job, directory = start(shell)
        append(directory / "out", text)
        warnings = receive(shell, job)
    assert f"Their old content is in fofoca-{job}-old: out" in warnings
    assert [(shell.home / name).read_text() for name in ("out", f"fofoca-{job}-old/out")] == ["2", "1"]
    (shell.home / "out").write_text("damaged")
    job, directory = start(shell)
    append(directory / "out", "2")
    assert "changed here: out" in differences(shell, job)
    assert [(shell.home / name).read_text() for name in ("out", f"fofoca-{job}/out")] == ["damaged", "2"]
    assert "warning: " in shell.ok("job", "download", job, "--accept-risk", "different-results").err


@with_shell
def test_script_is_refused_until_the_rules_decide_on_each_ignored_path(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for name, text in {".gitignore": ".env\n*.csv", ".env": "KEY=1", "a.csv": "1"}.items():
        (shell.home / name).write_text(text)
    refused = shell.run(f"{SYNC} -- serve")
    assert (refused.code, refused.out) == (2, "")
    assert "`!.env`, `!*.csv`" in refused.err
    assert not shell.api().list_files().json()
    assert not list(start(shell, "--accept-risk omitted-files")[1].glob("*.csv"))
    (shell.home / ".fofocaignore").write_text(".env\n!*.csv")
    directory = start(shell)[1]
    assert [(directory / name).exists() for name in (".env", "a.csv")] == [False, True]


@with_shell
def test_ignored_result_is_sent_until_the_user_edits_it(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    (shell.home / ".gitignore").write_text(".env")
    job, directory = start(shell)
    (directory / ".env").write_text("KEY=")
    receive(shell, job)
    assert (start(shell)[1] / ".env").exists()
    append(shell.home / ".env", "secret")
    assert "would omit .env" in shell.run(f"{SYNC} -- serve").err


@with_shell
def test_deleted_file_is_removed_unless_the_user_has_changed_it(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for name in ("old/same", "mixed/edited", "mixed/same"):
        (shell.home / name).parent.mkdir(exist_ok=True)
        (shell.home / name).write_text("1")
    job, directory = start(shell)
    for name in ("old", "mixed"):
        shutil.rmtree(directory / name)
    (shell.home / "mixed/edited").write_text("22")
    assert "in use here: mixed/edited, mixed." in differences(shell, job)
    assert [(shell.home / name).exists() for name in ("old", "mixed/same", "mixed/edited")] == [False, False, True]
    assert (shell.home / f"fofoca-{job}-old/old/same").read_text() == "1"


@with_shell
def test_download_removes_the_files_of_one_that_was_killed(shell: Shell, monkeypatch) -> None:
    shell.start_cluster([HostSpec()])
    job, directory = start(shell)
    (directory / "out").write_text("1")
    with monkeypatch.context() as killed:
        succeed(shell, job)
        killed.setattr(shutil, "rmtree", lambda *_, **__: None)
        download(shell, job)
    assert list(shell.home.glob(".fofoca-*"))
    download(shell, job)
    assert not list(shell.home.glob(".fofoca-*"))


@with_shell
def test_copy_gets_the_results_of_finished_jobs_unless_they_went_elsewhere(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    copies = dict([start(shell), start(shell)])
    for job, directory in copies.items():
        (directory / f"out{job}").touch()
        succeed(shell, job)
    forgotten, moved = copies
    shell.ok("job", "download", moved, shell.home.parent / "elsewhere")
    assert not list(start(shell, "--accept-risk missing-results")[1].glob("out*"))
    assert [path.name for path in start(shell)[1].glob("out*")] == [f"out{forgotten}"]
    assert "downloaded" not in shell.run(f"{SYNC} -- true").err


@with_shell
def test_result_begins_to_expire_with_its_owners_download(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job, _ = start(shell)
    succeed(shell, job)
    for user in (shell.with_token("ops", "operator"), shell):
        assert "after its download" in shell.ok("file", "ls").out
        download(user, job)
        shell.advance(5)
    assert "after its download" not in shell.ok("file", "ls").out


@with_shell
def test_path_can_change_between_file_and_directory(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for name in ("code", "out"):
        (shell.home / name).write_text(name)
    start(shell)
    (shell.home / "out").unlink()
    (shell.home / "out").mkdir()
    assert (start(shell)[1] / "out").is_dir()


@with_shell
def test_chain_of_dependent_jobs_passes_results_on(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for name in ("log", "settings"):
        (shell.home / name).write_text("0")
    first, directory = start(shell)
    (shell.home / "settings").write_text("edited")
    second = int(shell.output(f"{SYNC} --dependency afterok:{first} -- serve"))
    third = int(shell.output(f"{SYNC} --dependency afterok:{second},afterok:{first} -- serve"))
    assert f"not get the results of job {first}" in shell.run(f"{SYNC} --dependency afterany:{first} -- true").err
    (directory / "new").mkdir()
    for name in ("log", "settings", "new/file"):
        append(directory / name, "1")
    assert "changed here: settings" in differences(shell, first)
    append(work_directory(shell, second) / "log", "2")
    shell.finish(second)
    directory = work_directory(shell, third)
    assert [(directory / name).read_text() for name in ("log", "settings", "new/file")] == ["012", "edited", "1"]
    append(directory / "log", "3")
    assert receive(shell, third) == ""
    assert shell.ok("job", "download", second).err == ""
    assert (shell.home / "log").read_text() == "0123"
    body = {"queueing": {"after": [{"kind": "afterok", "job": start(shell)[0]}]}}
    with pytest.raises(Conflict, match="not get the results"):
        sync.inherited_inputs(shell.api(), body, shell.home / "new", can_inherit=True)


@with_shell
def test_touched_file_returns_only_its_time(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for name in ("stamp", "edited"):
        (shell.home / name).write_text("old")
    job, directory = start(shell)
    (shell.home / "edited").write_text("new")
    for name in ("stamp", "edited"):
        os.utime(directory / name, (5, 5))
    assert receive(shell, job) == ""
    assert ((shell.home / "stamp").stat().st_mtime, (shell.home / "edited").read_text()) == (5, "new")


@with_shell
def test_unchanged_file_is_not_packed_again(shell: Shell, monkeypatch) -> None:
    shell.start_cluster([HostSpec()])
    (shell.home / "data").write_text("1")
    start(shell)
    (shell.home / "code").write_text("1")
    packed = []
    monkeypatch.setattr(sync, "pack_entries", lambda entries: packed.extend(entries) or pack_entries(entries))
    start(shell)
    assert ("code" in packed, "data" in packed) == (True, False)


@with_shell
def test_dependent_job_gets_the_results_of_all_tasks_of_an_array(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    array = int(shell.output(f"{SYNC} --array 0-1 -- serve"))
    last = int(shell.output(f"{SYNC} --dependency afterok:{array} -- serve"))
    shell.advance(5)
    for number, run in enumerate(shell.running(array)):
        for name in (f"part{number}", "same"):
            (DataDirectory(shell.cluster.hosts[run.host].data_dir).work / run.name / name).write_text(str(number))
    shell.finish(array)
    assert {path.name for path in work_directory(shell, last).glob("[!.]*")} == {"part0", "part1", "same"}
    assert "received only one version: same" in differences(shell, last)


@with_shell
def test_links_work_in_both_directions(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    scratch = shell.home.parent / "scratch"
    scratch.mkdir()
    (scratch / "all").write_text("1")
    (shell.home / "results").symlink_to(scratch)
    (shell.home / "data").write_text("data")
    (shell.home / "absolute").symlink_to(shell.home / "data")
    (shell.home / ".fofocaignore").write_text("!/results")
    job, directory = start(shell)
    assert os.readlink(directory / "absolute") == "data"
    append(directory / "results/all", "2")
    (directory / "latest").symlink_to("results/all")
    os.link(directory / "data", directory / "twin")
    assert "hard links arrive as separate files: data, twin" in receive(shell, job)
    assert (scratch / "all").read_text() == "12"
    assert [os.readlink(shell.home / name) for name in ("latest", "results")] == ["results/all", str(scratch)]


@pytest.mark.parametrize("build_file", ["Makefile", "build.sh"])
@with_shell
def test_source_that_is_edited_during_the_job_is_named_only_for_make(shell: Shell, build_file: str) -> None:
    shell.start_cluster([HostSpec()])
    for name in (build_file, "main.c"):
        (shell.home / name).touch()
        os.utime(shell.home / name, (1, 1))  # The simulated disk replaces recent times.
    job, directory = start(shell)
    os.utime(shell.home / "main.c", (5, 5))
    (directory / "main").touch()
    assert ("run of make: main.c\n" in receive(shell, job)) == (build_file == "Makefile")


@pytest.mark.parametrize("mode", ["a", "r+"])
@with_shell
def test_file_may_grow_but_not_change_while_it_is_sent(shell: Shell, mode: str, monkeypatch) -> None:
    def write_then_pack(entries):
        with (shell.home / "nohup.out").open(mode) as file:
            file.write(next(texts))
        return pack_entries(entries)

    texts = iter("23456")
    shell.start_cluster([HostSpec()])
    (shell.home / "nohup.out").write_text("1")
    os.utime(shell.home / "nohup.out", (5, 5))
    monkeypatch.setattr(sync, "pack_entries", write_then_pack)
    if mode == "a":
        assert (start(shell)[1] / "nohup.out").read_text() == "1"
    else:
        assert "nohup.out changed while" in shell.run(f"{SYNC} -- serve").err


@pytest.mark.parametrize("change", [Path.unlink, lambda path: path.write_text("2")])
@with_shell
def test_copy_is_made_again_if_a_file_changes_during_its_upload(shell: Shell, change, monkeypatch) -> None:
    def change_then_upload(*arguments):
        monkeypatch.setattr(sync, "upload_archive", upload_archive)
        change(journal)
        return upload_archive(*arguments)

    shell.start_cluster([HostSpec()])
    journal = shell.home / "journal"
    journal.write_text("1")
    os.utime(journal, (5, 5))
    monkeypatch.setattr(sync, "upload_archive", change_then_upload)
    received = [path.read_text() for path in start(shell)[1].glob("journal")]
    assert received == ([] if change is Path.unlink else ["2"])


@with_shell
def test_cancelled_job_returns_its_files(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job = int(shell.output(f"{SYNC} -- serve"))
    (work_directory(shell, job) / "partial").write_text("so far")
    shell.ok("job", "cancel", job)
    assert shell.run(f"fofoca job download {job}").code == 74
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
    assert "has not finished" in shell("job", "rerun", job).err
    shell.advance(30)
    assert "old copy" not in shell.ok("job", "rerun", job, "--wait").err
    operator = shell.with_token("ops", "operator")
    assert "old copy" in operator.ok("job", "rerun", job).err
    shell.advance(30)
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
        advice = f"`--upload {path}`" if path != name else f"`!/{Path(path).parts[0]}`"
        assert advice in shell.run(f"{SYNC} -- true {path}").err
        result = shell.run(f"{SYNC} --accept-risk omitted-files --upload {path} -- serve {name}")
        assert "--upload" not in result.err
        assert (work_directory(shell, int(result.out)) / name).read_text() == "outside"


@with_shell
def test_work_directory_has_only_the_uploads_and_the_executed_file(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    ana = shell.login("ana")
    for name in ("analyze.py", "big.csv", "out"):
        (ana.home / name).write_text(name)
    for command in ("python3 analyze.py big.csv out", "sh -c 'true; python3 analyze.py big.csv > out'"):
        result = ana.run(f"fofoca submit --cpu 100m --upload big.csv --artifact out {command}")
        assert result.err.count("is not among") == result.err.count("analyze.py is not among the uploads") == 1
        assert [path.name for path in work_directory(shell, int(result.out)).iterdir()] == ["big.csv"]
    result = ana.run("fofoca submit --cpu 100m --upload big.csv --artifact out -- ./analyze.py")
    assert "is not among" not in result.err
    assert sorted(path.name for path in work_directory(shell, int(result.out)).iterdir()) == ["analyze.py", "big.csv"]
    steps = '[jobs.a]\ncommand = "true"\nartifacts = "out"\n[jobs.b]\nneeds = "a"\ncommand = "python3 analyze.py out"'
    (ana.home / "flow.toml").write_text(steps)
    (warning,) = (line for line in ana.ok("submit", "--file", "flow.toml").err.splitlines() if "warning" in line)
    assert "analyze.py is not among the uploads. If step b reads it, upload it or add --sync" in warning


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("MYV=3 python3 a.py", "--env MYV=3 python3 a.py`"),
        ("a.R", "fofoca image import r-base -`"),
        ("--image busybox --each-row list -- echo {}", "first line, a.fq, is the column's name"),
        ("--image busybox --array 1-2 --output out true", "--accept-risk shared-output"),
        ("--image busybox --memory 64M --retry-memory 32M true", "32M"),
        ("--image busybox --each-row i.xlsx true", "export it as text, such as CSV"),
        ("--image busybox --each-row rates.csv -- echo {rtae}", "The placeholders are {rate}"),
    ],
)
@with_shell
def test_mistake_gets_advice(shell: Shell, words: str, advice: str) -> None:
    shell.start_cluster([HostSpec()])
    user = shell.with_token("ben")
    (user.home / "rates.csv").write_text("rate\n0,5\n1\n")
    (user.home / "list").write_text("a.fq\nb.fq\n")
    (user.home / "a.R").write_text("#!/usr/bin/env Rscript\n")
    with zipfile.ZipFile(user.home / "i.xlsx", "w") as workbook:  # The order of openpyxl.
        workbook.writestr("docProps/app.xml", " " * 600)
        workbook.writestr("[Content_Types].xml", "")
    result = user.run(f"fofoca submit {words}")
    assert (result.code != 0, advice in result.err) == (True, True)


def download(shell: Shell, *jobs: int) -> str:
    return "".join(shell.ok("job", "download", job).err for job in jobs)


def succeed(shell: Shell, job: int) -> None:
    shell.finish(job)
    shell.ok("job", "wait", job)


@pytest.mark.parametrize("order", [1, -1])
@with_shell
def test_dependent_job_reverts_and_deletes_results(shell: Shell, order: int) -> None:
    shell.start_cluster([HostSpec()])
    (shell.home / "status").write_text("idle")
    first, directory = start(shell)
    (directory / "status").write_text("busy")
    (directory / "parts").mkdir()
    (directory / "parts/0").write_text("")
    succeed(shell, first)
    second, directory = start(shell, f"--dependency afterok:{first}")
    (directory / "status").write_text("idle")
    (directory / "parts").rename(directory / "final")
    succeed(shell, second)
    download(shell, *[first, second][::order])
    assert (shell.home / "status").read_text() == "idle"
    assert not (shell.home / "parts").exists()
    third, directory = start(shell)
    (directory / "status").write_text("busy")
    receive(shell, third)
    assert (shell.home / "status").read_text() == "busy"


@with_shell
def test_dependent_job_lacks_deleted_files_and_has_newer_edits(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    (shell.home / "build").mkdir()
    for name in ("in", "old", "edited", "build/old"):
        (shell.home / name).write_text("1")
        os.utime(shell.home / name, (100, 100))
    first, directory = start(shell)
    for name in ("old", "edited", "build/old"):
        (directory / name).unlink()
    (directory / "build").rmdir()
    for name, time_s in (("object", 2**31), ("out", 2**31 + 1)):
        (directory / name).write_text("1")
        os.utime(directory / name, (time_s, time_s))
    for name in ("in", "edited"):
        (shell.home / name).write_text("2")
        os.utime(shell.home / name, (200, 200))
    succeed(shell, first)
    _, directory = start(shell, f"--dependency afterok:{first}")
    assert [name for name in ("old", "edited", "build") if (directory / name).exists()] == ["edited"]
    times = [(directory / name).stat().st_mtime_ns for name in ("object", "out", "in")]
    assert 100 * 10**9 < times[0] < times[1] < times[2]


@with_shell
def test_equal_results_of_concurrent_jobs_are_named(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    copies = dict([start(shell), start(shell)])
    for job, directory in copies.items():
        append(directory / "log", "done")
        succeed(shell, job)
    first, second = copies
    _, directory = start(shell, f"--dependency afterok:{first}:{second}")
    assert read_report(directory)[CONTESTED] == ["log"]
    assert "only one was kept" not in download(shell, first, first)
    assert "only one was kept: log" in shell.run(f"fofoca job download {second}").err
    assert "only one was kept" not in download(shell, second, first)


@with_shell
def test_database_is_never_combined_with_a_foreign_journal(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for name in ("closed", "closed-journal", "open"):
        (shell.home / name).write_bytes(SQLITE_HEADER)
    job, directory = start(shell)
    (shell.home / "open-wal").touch()
    (directory / "closed-journal").unlink()
    os.mkfifo(directory / "pipe")
    for name in ("closed", "open"):
        append(directory / name, "row")
    warnings = differences(shell, job)
    assert f"fofoca-{job}-old: closed-journal" in warnings
    assert "open or has changed here: open" in warnings
    assert "do not return: pipe" in warnings
    assert not (shell.home / "closed-journal").exists()
    assert [(shell.home / name).read_bytes().endswith(b"row") for name in ("closed", "open")] == [True, False]


@with_shell
def test_rerun_first_downloads_the_results_that_it_lacks(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    first, directory = start(shell)
    (directory / "model").write_text("1")
    second = int(shell.output(f"{SYNC} --dependency afterok:{first} -- serve"))
    shell.finish(first)
    shell.advance(5)
    assert "downloaded" not in shell.run(f"{SYNC} --hold --dependency afterok:{second} -- true").err
    receive(shell, second)
    shell.ok("job", "download", first)
    repeated = int(shell.output(f"fofoca job rerun {first}"))
    work_directory(shell, repeated)
    shell.finish(repeated)
    shell.advance(5)
    assert f"results of job {repeated} are downloaded first" in shell.ok("job", "rerun", second).err


@with_shell
def test_attempt_that_resumes_lacks_the_paths_that_earlier_ones_deleted(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for name in ("inbox/1", "inbox/2", "inbox/3", "old/file"):
        (shell.home / name).parent.mkdir(exist_ok=True)
        (shell.home / name).touch()
    job, directory = start(shell, "--resume")
    shutil.rmtree(directory / "old")
    for name in "12":
        (directory / "inbox" / name).rename(directory / name)
        shell.advance(8)
        shell.ok("job", "requeue", job)
        directory = work_directory(shell, job)
    names = (str(path.relative_to(directory)) for path in directory.rglob("*"))
    assert sorted(name for name in names if not name.startswith(".")) == ["1", "2", "inbox", "inbox/3"]
    assert "-old: old/file, inbox/2, inbox/1" in receive(shell, job)


@with_shell
def test_upload_below_a_link_gets_a_real_directory(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    (shell.home / "real").mkdir()
    (shell.home / "real/data").write_text("1")
    (shell.home / "link").symlink_to("real")
    _, directory = start(shell, "--upload link/data")
    assert ((directory / "link").is_symlink(), (directory / "link/data").read_text()) == (False, "1")


@with_shell
def test_directory_keeps_its_mode_and_time_if_a_later_archive_replaces_one_of_its_files(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    (shell.home / "data").mkdir(mode=0o700)
    (shell.home / "data/same").write_text("1")
    for text in ("1", "22"):
        (shell.home / "data/edited").write_text(text)
        os.utime(shell.home / "data", (1000, 1000))
        status = (start(shell)[1] / "data").stat()
        assert (status.st_mode & 0o777, status.st_mtime) == (0o700, 1000)


@with_shell
def test_unknown_dependency_has_the_same_error_with_a_copy(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    plain, copied = (shell("submit", *option, "--dependency", "afterok:7001", "true") for option in ([], ["--sync"]))
    assert plain.code
    assert (copied.code, copied.err) == (plain.code, plain.err)


@with_shell
def test_rerun_keeps_the_uploads_of_a_job_whose_manifest_has_expired(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    assert sync.copy_again(shell.api(), "sha256:" + "0" * 64, pytest.fail) == {}


@with_shell
def test_copy_for_an_executor_leaves_no_results_to_wait_for(shell: Shell, monkeypatch) -> None:
    shell.start_cluster([HostSpec()])
    monkeypatch.setenv("XDG_CACHE_HOME", str(shell.home.parent / "cache"))
    for body, awaited in (({}, 0), ({"argv": ["true"]}, 1)):
        sync.with_directory(shell.api(), [body], shell.home, pytest.fail)
        assert sum(sync.SyncCache(shell.home.resolve()).awaited.values()) == awaited
