"""Jobs in a copy leave a directory as the same commands leave its twin locally, or Fofoca fails and names the path."""

import os
import random
import re
import shutil
import stat
import subprocess
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

import fofoca as library
from tests.end_to_end.command_line import FOFOCA, CommandLine
from tests.end_to_end.test_python_client import TIMEOUT_S, client, in_empty_directory  # noqa: F401
from tests.waiting import next_clock_tick

pytestmark = pytest.mark.slow
# ruff: noqa: F811 (the fixtures are imported)

SEEDS = int(os.environ.get("FOFOCA_TWIN_SEEDS", "2"))
ROUNDS = 10
FIXED_TIMES_END_S = 1_500_000_000
PROJECT = r"""
git init -q && mkdir src data && printf 'data/\nresults/\n*.o\n' >.gitignore
echo a >src/a && echo b >b && echo input >data/input && echo tracked >tracked.o && git add -f tracked.o
printf 'sum: a.o b\n\tcat $^ >$@\n\techo sum >>built\na.o: src/a\n\tcp $< $@\n' >Makefile
truncate -s 2M large && mkdir results
"""
"""The large file makes an agent of root mount the copy as layers."""
PATHS = ("src/a", "b", "c", "src/d", "e/f", "tracked.o", "data/input", "results/all", "results/last")
OPERATIONS = (
    "echo {number} >>{path}",
    "echo {number} >>results/all",
    "echo {number} >{path}",
    "echo same >{path}",
    "cat {other} >>{path}",
    "mv {other} {path}",
    "rm -r {path}",
    "rm -r {path}; mkdir {path}",
    "ln -sfn b {path}.link",
    "test -f {path} && chmod {mode} {path}",
    "chmod 700 src",
    "mkdir -p e",
    "touch -c -d @{number}.5 {path}",
    "touch {path}",
    "echo {number} >>src/a",
    "make -s",
    "make -s",
    "make -s",
)

RunJob = Callable[[str], str]
"""Runs a shell command in a copy of the current directory, and returns Fofoca's error, if there is one."""


def random_command(generator: random.Random) -> str:
    commands = []
    for operation in generator.choices(OPERATIONS, k=3):
        path, other = generator.sample(PATHS, 2)
        mode = generator.choice(("600", "640", "755", "664"))
        commands.append(operation.format(path=path, other=other, mode=mode, number=generator.randrange(100, 999)))
    # The pauses give each step its own timestamp, on which make depends.
    return f"exec >/dev/null 2>&1; umask 22; {'; sleep 0.02; '.join(commands)}; true"


def run_locally(directory: Path, command: str) -> None:
    next_clock_tick()
    subprocess.run(["sh", "-c", command], cwd=directory, check=True)


def describe(directory: Path) -> dict[str, tuple[object, ...]]:
    """Return the mode and content of each path. Only the times that a command has chosen are equal in both twins."""
    entries = {}
    for path in directory.rglob("*"):
        name = str(path.relative_to(directory))
        status = path.lstat()
        if re.match(r"\.git\b|fofoca-\d", name):
            continue
        content = os.readlink(path) if path.is_symlink() else path.is_file() and path.read_bytes()
        fixed_time = status.st_mtime < FIXED_TIMES_END_S and status.st_mtime_ns
        entries[name] = (stat.filemode(status.st_mode), content, fixed_time)
    return entries


def is_named(name: str, messages: str) -> bool:
    words = {word.strip("/") for word in re.findall(r"[\w./-]*\w/?", messages)}
    return any(str(path) in words for path in (Path(name), *Path(name).parents[:-1]))


def compare_twins(tmp_path: Path, monkeypatch, run_job: RunJob, seed: int) -> None:
    generator = random.Random(seed)
    local, synced = tmp_path / "local", tmp_path / "synced"
    for twin in (local, synced):
        twin.mkdir()
        run_locally(twin, PROJECT)
        (twin / ".fofocaignore").write_text("!data\n!results\n!*.o\n")
    monkeypatch.chdir(synced)
    for _ in range(ROUNDS):
        edit, command = random_command(generator), random_command(generator)
        for twin in (local, synced):
            run_locally(twin, edit)
        messages = run_job(command)
        run_locally(local, command)
        expected, actual = describe(local), describe(synced)
        different = {name for name in expected.keys() | actual.keys() if expected.get(name) != actual.get(name)}
        unnamed = [(name, expected.get(name), actual.get(name)) for name in different if not is_named(name, messages)]
        assert not unnamed, f"edit: {edit}\njob: {command}\n{messages}"
        if different:
            shutil.rmtree(local)
            shutil.copytree(synced, local, symlinks=True)


def test_following_the_refusal_gives_the_local_result(fofoca: CommandLine, client: library.Client) -> None:
    run_locally(Path(), r"mkdir data; echo 1 >data/a; printf 'data\nsum' >.gitignore")
    Path("Makefile").write_text("sum: $(wildcard data/*)\n\tcat /dev/null $^ >$@; echo run >>log\n")
    (rule,) = re.findall("`(!.*?)`", fofoca("run", "--sync", "make").err)
    Path(".fofocaignore").write_text(rule)
    for _ in range(2):
        fofoca.ok("run", "--sync", "make")
    assert (Path("sum").read_text(), Path("log").read_text()) == ("1\n", "run\n")


def test_results_that_were_not_downloaded_arrive_before_the_next_job(
    fofoca: CommandLine, client: library.Client
) -> None:
    downloaded, forgotten = (client.submit(f"echo >{name}", sync=True) for name in "ab")
    forgotten.wait(TIMEOUT_S)
    downloaded.wait(TIMEOUT_S)
    for _ in range(2):
        downloaded.download()
    assert fofoca.ok("run", "--sync", "ls").out == "a\nb\n"
    assert "warning" not in fofoca.ok("run", "--sync", "true").err


def test_terminal_asks_once_about_ignored_paths(fofoca: CommandLine, client: library.Client) -> None:
    run_locally(Path(), r"touch .env a.csv; printf '.env\n*.csv' >.gitignore")
    for answers in (b"\nn\ny\n", b""):
        master, terminal = os.openpty()
        os.write(master, answers)
        words = ["setsid", "--ctty", "--wait", FOFOCA, "run", "--sync", "--", "ls", "-A"]
        streams = {"stdin": terminal, "stderr": terminal}
        names = subprocess.check_output(words, **streams, env=fofoca.full_environment(), timeout=TIMEOUT_S).split()
        os.close(master)
        os.close(terminal)
        assert (b"a.csv" in names, b".env" in names) == (True, False)
    assert Path(".fofocaignore").read_text() == ".env\n!*.csv\n"


def test_plain_process_has_the_submitters_umask(client: library.Client) -> None:
    before = os.umask(0o027)
    try:
        job = client.submit("umask")
    finally:
        os.umask(before)
    job.wait(TIMEOUT_S)
    assert job.logs() == "0027\n"


@pytest.mark.parametrize("seed", range(SEEDS))
def test_commands(fofoca: CommandLine, client: library.Client, tmp_path: Path, monkeypatch, seed: int) -> None:
    def run_job(command: str) -> str:
        result = fofoca("run", "--sync", "--", "sh", "-c", command)
        assert result.code in (0, 74), result.err
        return result.err if result.code else ""

    compare_twins(tmp_path, monkeypatch, run_job, seed)


@pytest.mark.parametrize("seed", range(SEEDS, 2 * SEEDS))
def test_executor(client: library.Client, tmp_path: Path, monkeypatch, seed: int) -> None:
    pools = []

    def run_job(command: str) -> str:
        if not pools:  # An executor copies the directory in which it was created.
            pools.append(library.Executor(client, cpu=0.1, sync=True))
        with warnings.catch_warnings(action="ignore"):
            error = pools[0].submit(partial(subprocess.call, ["sh", "-c", command])).exception(TIMEOUT_S)
        assert error is None or isinstance(error, library.IncompleteResults)
        return str(error or "")

    try:
        compare_twins(tmp_path, monkeypatch, run_job, seed)
    finally:
        for pool in pools:
            pool.shutdown()
