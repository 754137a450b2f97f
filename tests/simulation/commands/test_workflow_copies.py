"""The files that the steps of a workflow with --sync receive and return."""

import os
from pathlib import Path

import pytest

from node.agent.data_directory import DataDirectory
from scheduler.home import needs
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

DEFAULTS = '[defaults]\nimage = "busybox"\ncpu = "100m"\nmemory = "32M"\ncommand = ["serve"]\n'
SWEEP = '[jobs.prepare]\n[jobs.train]\nneeds = "prepare"\narray = "1-2"\n[jobs.rank]\nneeds = "train"\n'


def submit(shell: Shell, steps: str) -> list[int]:
    shell.start_cluster([HostSpec()])
    (shell.home / "flow.toml").write_text(DEFAULTS + steps)
    return list(map(int, shell.output("fofoca submit --sync --file flow.toml").split()))


def directories(shell: Shell, job: int) -> list[Path]:
    shell.advance(5)
    return sorted(DataDirectory(shell.cluster.hosts[run.host].data_dir).work / run.name for run in shell.running(job))


def files(directory: Path) -> dict[str, str]:
    contents = {str(path.relative_to(directory)): path for path in directory.rglob("*") if path.is_file()}
    return {name: path.read_text() for name, path in contents.items() if not name.startswith((".", "flow.", "fofoca-"))}


def write(directory: Path, contents: dict[str, str]) -> None:
    for name, text in contents.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)


def run_step(shell: Shell, job: int, *results: dict[str, str]) -> dict[str, str]:
    """Let each task write its results and succeed. Return the files that the first task had received."""
    tasks = directories(shell, job)
    received = files(tasks[0])
    for directory, contents in zip(tasks, results, strict=True):
        write(directory, contents)
    shell.finish(job)
    shell.ok("job", "wait", job)
    return received


def returned(shell: Shell, job: int) -> dict[str, str]:
    target = shell.home.parent / f"results-{job}"
    shell.ok("job", "download", job, target)
    return files(target)


@with_shell
def test_step_sees_each_file_once_and_returns_only_its_own(shell: Shell) -> None:
    prepare, train, rank = submit(shell, SWEEP)
    outside = int(shell.output(f"fofoca submit --image busybox --sync --dependency afterok:{rank} -- serve"))
    run_step(shell, prepare, {"data/features": "f"})
    run_step(shell, train, {"data/1": "a"}, {"data/2": "b"})
    assert run_step(shell, rank, {"table": "ab"}) == {"data/features": "f", "data/1": "a", "data/2": "b"}
    everything = {"data/features": "f", "data/1": "a", "data/2": "b", "table": "ab"}
    assert run_step(shell, outside, {}) == everything
    assert returned(shell, train) == {"data/1": "a", "data/2": "b"}
    assert returned(shell, rank) == {"table": "ab"}
    for job in (rank, train, prepare):
        shell.ok("job", "download", job)
    assert files(shell.home) == everything


@pytest.mark.parametrize(("ancestors_max", "order"), [(100, 1), (100, -1), (1, 1)])
@with_shell
def test_diamond_leaves_the_files_of_a_local_run(shell: Shell, ancestors_max: int, order: int, monkeypatch) -> None:
    monkeypatch.setattr(needs, "ANCESTORS_MAX", ancestors_max)
    graph = {"a": "", "b": "a", "c": "a", "d": "bc", "e": "d"}
    a, b, c, d, e = jobs = submit(shell, "".join(f"[jobs.{name}]\nneeds = {[*graph[name]]}\n" for name in graph))
    run_step(shell, a, dict.fromkeys(("kept", "changed", "deleted", "touched"), "a"))
    (directory,) = directories(shell, b)
    times = (directory / "changed").stat()
    (directory / "changed").write_text("b")
    os.utime(directory / "changed", ns=(times.st_atime_ns, times.st_mtime_ns))
    (directory / "deleted").unlink()
    run_step(shell, b, {})
    os.utime(directories(shell, c)[0] / "touched", (5, 5))
    run_step(shell, c, {"c": "c"})
    expected = {"kept": "a", "changed": "b", "touched": "a", "c": "c"}
    assert run_step(shell, d, {}) == run_step(shell, e, {}) == expected
    assert returned(shell, c) == {"c": "c", "touched": "a"}
    assert returned(shell, d) == ({} if ancestors_max > 1 else expected)
    for job in jobs[::order]:
        shell.ok("job", "download", job)
    assert files(shell.home) == expected


@with_shell
def test_rerun_of_one_task_passes_on_the_results_of_both_runs(shell: Shell) -> None:
    prepare, train, _ = submit(shell, SWEEP)
    run_step(shell, prepare, {"features": "f"})
    first, second = directories(shell, train)
    write(first, {"1": "a"})
    write(second, {"half": "x"})
    shell.ok("job", "cancel", f"{train}.2")
    shell.advance(30)
    shell.finish(train)
    shell.advance(5)
    train, rank = map(int, shell.output(f"fofoca job rerun {train} --failed").split())
    assert run_step(shell, train, {"2": "b"})["features"] == "f"
    received = run_step(shell, rank, {})
    received.pop("half", "")  # As locally, the failed task's file stays if it was downloaded before the rerun.
    assert received == {"features": "f", "1": "a", "2": "b"}


@with_shell
def test_rerun_in_a_renamed_directory_receives_the_earlier_results(shell: Shell) -> None:
    prepare, train, rank = submit(shell, SWEEP)
    run_step(shell, prepare, {"features": "f"})
    run_step(shell, train, {"1": "a"}, {"2": "b"})
    shell.finish(rank, exit_code=1)
    shell.advance(5)
    write(shell.home / "moved", {"flow.toml": DEFAULTS + SWEEP})
    rank = int(shell.output(f"fofoca submit --sync --file moved/flow.toml --rerun {rank}").split()[-1])
    assert run_step(shell, rank, {}) == {"features": "f", "1": "a", "2": "b"}
