"""Each call of an executor has its own inputs, limits and output, and can run in the user's directory."""

import glob
import logging
import os
import select
import signal
import tempfile
import weakref
from concurrent.futures import CancelledError
from contextlib import chdir
from functools import partial
from pathlib import Path
from time import localtime

import pytest

import fofoca as library
from fofoca.functions import map_plan
from fofoca.functions.warm_pool import WarmPool
from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.test_python_client import TIMEOUT_S, client, in_empty_directory, pool  # noqa: F401

pytestmark = pytest.mark.slow
# ruff: noqa: F811 (the fixtures are imported)


def test_map_over_distinct_inputs_isolates_them_and_can_be_attached(pool, tmp_path, monkeypatch) -> None:
    def inspect(data: bytes) -> tuple[int, int]:
        return len(data) + len((tmp_path / "input").read_bytes()), len(os.listdir(".fofoca/objects"))

    monkeypatch.setattr(map_plan, "ARCHIVE_BYTES_MAX", 0)
    failed = pool.submit(divmod, 1, 0)
    values = list(pool.map(abs, [pool.submit(int, -1), failed, -3], return_exceptions=True, timeout=TIMEOUT_S))
    assert (values[0], type(values[1]), values[2]) == (1, library.DependencyFailed, 3)
    job = pool.map(inspect, [os.urandom(1 << 20) for _ in range(3)], chunksize=1).job
    assert job.wait(TIMEOUT_S).state == "failed"
    Path("input").touch()
    assert list(pool.attach_map(job.rerun(failed=True).id)) == [(1 << 20, 1)] * 3


@pytest.mark.parametrize("keep_warm", [None, "1m"])
def test_output_and_values_arrive_while_a_batch_runs(client, tmp_path, capsys, caplog, request, keep_warm) -> None:
    def wait_for(name: str) -> str:
        print(name)
        logging.getLogger("model").info("waiting for %s", name)
        with open(tmp_path / name, "rb") as pipe:
            pipe.read(1)
        return name

    caplog.set_level(logging.INFO, "model")
    pipes = {}
    for name in "abc":
        os.mkfifo(name)
        pipes[name] = os.open(name, os.O_RDWR)
        request.addfinalizer(partial(os.close, pipes[name]))
    os.write(pipes["a"], b".")
    with library.Executor(client, cpu=0.1, keep_warm=keep_warm, parallelism=2) as pool:
        try:
            results = pool.map(wait_for, "ab", chunksize=2, timeout=TIMEOUT_S)
            single = pool.submit(wait_for, "c")
            assert next(results) == "a"
            eventually("all calls have logged", lambda: len(caplog.records) >= 3)
            assert sorted(capsys.readouterr().err.replace("\n", "")) == ["a", "b", "c"]  # Lines can interleave.
        finally:
            os.write(pipes["b"], b".")
            os.write(pipes["c"], b".")
        assert (list(results), single.result(TIMEOUT_S)) == (["b"], "c")
    assert (sorted(caplog.messages), capsys.readouterr().err) == ([f"waiting for {name}" for name in "abc"], "")


def test_short_calls_are_batched_at_the_users_time_limit(client: library.Client, fofoca: CommandLine) -> None:
    setting = f"user/{client.whoami().user}"
    fofoca.ok("settings", "set", setting, "job_time_max=10m")
    try:
        for time, requested_s in (("10m", 600), ("100s", 121)):
            with library.Executor(client, cpu=0.1, time=time, parallelism=1) as pool:
                results = pool.map(abs, range(500), ordered=False, timeout=TIMEOUT_S)
                assert (sorted(results), len(results.job.tasks())) == (list(range(500)), 2)
                assert results.job.status().raw["asked"]["time_limit_s"] == requested_s
    finally:
        fofoca.ok("settings", "rm", setting)


def test_each_call_of_a_batch_has_its_full_time(client: library.Client, tmp_path: Path, monkeypatch) -> None:
    def call(number: int) -> int:
        with open(tmp_path / "runs", "a") as file:
            file.write(str(number))
        print(f"call {number}", flush=True)
        select.select([], [], [], 999 if number == 1 else 1.6)
        return number

    monkeypatch.setattr("fofoca.functions.jobs.START_WINDOW_S_MIN", 1)
    with library.Executor(client, cpu=0.1, time=3, parallelism=1) as pool:
        results = pool.map(call, range(4), return_exceptions=True, timeout=TIMEOUT_S)
        assert [getattr(value, "state", value) for value in results] == [0, "failed", 2, 3]
    assert (results.job.wait().state, sorted((tmp_path / "runs").read_text())) == ("failed", list("0123"))
    assert [number for number in range(4) if f"call {number}" in results.job.logs(number // 2)] == [0, 1, 2, 3]


def test_batch_of_a_chosen_size_requests_time_for_all_calls(client: library.Client, fofoca: CommandLine) -> None:
    setting = f"user/{client.whoami().user}"
    fofoca.ok("settings", "set", setting, "job_time_max=10m")
    try:
        with library.Executor(client, cpu=0.1, time=100) as pool:
            jobs = [pool.map(abs, range(size), chunksize=size).job for size in (3, 8)]
        assert [job.status().raw["asked"]["time_limit_s"] for job in jobs] == [321, 421]
        with library.Executor(client, cpu=0.1, time=100, parallelism=1, initializer=os.getpid) as pool:
            assert pool.map(abs, range(6)).job.status().raw["asked"]["time_limit_s"] == 321
    finally:
        fofoca.ok("settings", "rm", setting)


def test_failed_batch_does_not_use_up_its_spare_attempts(client: library.Client) -> None:
    with library.Executor(client, cpu=0.1, time="1m") as pool:
        results = pool.map(lambda n: 1 // n, range(900), chunksize=900, return_exceptions=True, timeout=TIMEOUT_S)
        expected = [ZeroDivisionError, *[int] * 899]
        assert list(map(type, results)) == expected
        assert list(map(type, pool.attach_map(results.job.id, return_exceptions=True))) == expected
    assert (results.job.wait().state, results.job.tasks()[0].attempt) == ("failed", 1)


@pytest.mark.parametrize("artifacts", [None, ["out-*"]])
def test_retry_has_a_fresh_directory_and_repeats_no_finished_call(client, tmp_path, artifacts) -> None:
    def call(number: int) -> int:
        print("call", number)
        os.mkdir(f"out-{number}")
        Path(f"out-{number}/file").touch()
        with open(tmp_path / "runs", "a") as file:
            file.write(str(number))
        if number == 1 and os.environ["FOFOCA_ATTEMPT"] == "1":
            raise OSError
        return number

    with library.Executor(client, cpu=0.1, retries=1, artifacts=artifacts, accept_risks="lost-files") as pool:
        results = pool.map(call, range(3), chunksize=3, timeout=TIMEOUT_S)
        assert (list(results), (tmp_path / "runs").read_text()) == ([0, 1, 2], "0121")
    assert "call 0" in results.job.logs()
    assert sum(path.name == "file" for path in results.job.download("files")) == (3 if artifacts else 0)


@pytest.mark.parametrize("failing", [0, 1])
def test_call_that_has_changed_a_file_of_finished_calls_is_not_retried(client, failing: int) -> None:
    def append(number: int) -> None:
        with open("rows", "a") as file:
            if number == failing and os.environ["FOFOCA_ATTEMPT"] == "1":
                file.write("x")
                raise OSError
            file.write(str(number))

    with library.Executor(client, cpu=0.1, retries=1, artifacts=["rows"]) as pool:
        results = pool.map(append, range(3), chunksize=3, return_exceptions=True, timeout=TIMEOUT_S)
        assert [number for number, value in enumerate(results) if value] == [failing]
    assert "is not retried, because it has changed rows" in results.job.logs()
    with pytest.raises(library.IncompleteResults) as incomplete:
        results.job.download("files")
    (rows,) = (path for path in incomplete.value.paths if path.name == "rows")
    assert rows.read_text() == ("x12", "0x2")[failing]


def test_retry_does_not_delete_a_returned_upload_that_the_first_try_has_renamed(client) -> None:
    def rename(number: int) -> None:
        if number:
            os.rename("data/input", "data/renamed")
            raise OSError

    Path("data").mkdir()
    Path("data/input").touch()
    with library.Executor(client, cpu=0.1, retries=2, upload=["data"], artifacts=["data"]) as pool:
        results = pool.map(rename, range(2), chunksize=2, return_exceptions=True, timeout=TIMEOUT_S)
        assert list(map(type, results)) == [type(None), OSError]
    with pytest.raises(library.IncompleteResults) as incomplete:
        results.job.download("files")
    assert "renamed" in [path.name for path in incomplete.value.paths]


def test_map_over_futures_is_one_job_whose_tasks_wait_separately(pool: library.Executor, tmp_path: Path) -> None:
    os.mkfifo("gate")
    slow = pool.submit(lambda: len((tmp_path / "gate").read_text()))
    doomed = pool.submit(lambda n: n + len((tmp_path / "input").read_text()), slow)
    job = pool.client.job(pool.map(abs, [slow, -1, doomed], return_exceptions=True).job.id)
    eventually("the second task has run", lambda: job.tasks()[1].state == "succeeded")
    assert [task.state for task in job.tasks()] == ["pending", "succeeded", "pending"]
    Path("gate").write_text("")
    assert job.wait(TIMEOUT_S).state != "succeeded"
    assert list(map(type, pool.attach_map(job, return_exceptions=True))) == [int, int, library.DependencyFailed]
    Path("input").touch()
    doomed.job.rerun(failed=True)
    with pytest.warns(library.ClusterWarning, match="already rerun"):
        repeated = job.rerun(failed=True)
    assert (list(pool.attach_map(repeated)), [task.job for task in repeated.tasks()].count(job.id)) == ([0, 1, 0], 2)


@pytest.mark.parametrize("stops_early", [False, True])
def test_rerun_repeats_no_finished_call(
    client: library.Client, pool: library.Executor, tmp_path: Path, stops_early: bool
) -> None:
    def call(number: int) -> int:
        with open(tmp_path / "runs", "a") as file:
            file.write(str(number))
        if number == 2 and stops_early and not (tmp_path / "input").exists():
            signal.pause()
        return len((tmp_path / "input").read_text()) if number == 1 else number

    results = pool.map(call, range(3), chunksize=3, timeout=TIMEOUT_S)
    with pytest.raises(FileNotFoundError):
        list(results)
    results.job.wait(TIMEOUT_S)
    Path("input").touch()
    assert list(pool.attach_map(results.job.rerun(failed=True))) == [0, 0, 2]
    assert Path("runs").read_text() == ("01212" if stops_early else "0121")
    with pytest.raises(library.IncompleteResults) as incomplete:
        client.job(results.job.id, this_run=True).download("files")
    assert [path.name for path in incomplete.value.paths] == ["result"]


def test_log_has_all_attempts_of_a_task_that_continues(client: library.Client, fofoca: CommandLine) -> None:
    life = {"retry_exit_code": 75, "backoff_s": 0.01, "backoff_max_s": 0.01}
    job = client.submit('echo "$FOFOCA_ATTEMPT"; exit 75', cpu=0.1, retries=8, fields={"life": life})
    job.wait(TIMEOUT_S)
    assert job.logs().split() == fofoca.ok("logs", job.id).out.split() == list("123456789")
    assert fofoca.ok("logs", job.id, "--tail", 2).out.split() == ["8", "9"]
    assert fofoca.ok("logs", job.id, "--attempt", 2).out.split() == ["2"]


def test_calls_do_not_wait_behind_a_slow_call_of_their_shared_job(pool: library.Executor, tmp_path: Path) -> None:
    def read(name: str) -> str:
        return (tmp_path / name).read_text()

    os.mkfifo("gate")
    Path("input").write_text("x")
    assert pool.submit(read, "input").result(TIMEOUT_S) == "x"  # The function is now expected to be short.
    first, slow, last = pool.map_futures(read, ["input", "gate", "input"])
    try:
        assert (first.result(TIMEOUT_S), last.result(TIMEOUT_S)) == ("x", "x")
    finally:
        Path("gate").write_text("y")
    assert slow.result(TIMEOUT_S) == "y"
    assert slow.job == first.job != last.job


def test_functions_get_their_own_options_and_a_rerun_gets_more_memory(pool: library.Executor, tmp_path: Path) -> None:
    (failed,) = pool.with_options(memory="64M").map_futures(Path.read_text, [tmp_path / "input"])
    assert failed.exception(TIMEOUT_S)
    Path("input").touch()
    repeated = pool.rerun(pool.submit(len, failed), memory="96M")
    assert repeated.result(TIMEOUT_S) == 0
    calls = [failed, pool.rerun(failed), repeated]
    assert [call.job.status().raw["asked"]["memory_bytes"] >> 20 for call in calls] == [64, 96, 128]


def test_sync_runs_calls_in_the_users_directory(client: library.Client, pool: library.Executor) -> None:
    def double(source: str, target: str) -> None:
        Path(target).write_text(Path(source).read_text() * 2)

    Path("a").write_text("x")
    assert "sync=True" in pool.submit(double, "a", "b").exception(TIMEOUT_S).__notes__[0]
    synced = pool.with_options(sync=True)
    synced.submit(double, "a", "b").result(TIMEOUT_S)
    list(synced.map(double, "bb", "cd", timeout=TIMEOUT_S))
    synced.submit(lambda _: double("c", "d"), synced.submit(double, "a", "c")).result(TIMEOUT_S)
    assert {path.name: path.read_text() for path in Path().iterdir()} == {"a": "x", "b": "xx", "c": "xx", "d": "xxxx"}
    with chdir(".."), pytest.raises(library.UnsafeCall, match="current directory has changed"):
        synced.submit(abs, 1)


@pytest.mark.filterwarnings("ignore::fofoca.errors.ClusterWarning")  # The state of the workers is lost.
def test_crash_on_a_warm_worker_fails_only_its_call(client: library.Client) -> None:
    with library.Executor(client, cpu=0.1, keep_warm="1m", parallelism=1) as pool:
        values = pool.map(lambda n: n or os._exit(1), [1, 0, 2, 3], chunksize=4, return_exceptions=True)
        assert [getattr(value, "state", value) for value in values] == [1, "failed", 2, 3]


@pytest.mark.filterwarnings("ignore::fofoca.errors.ClusterWarning")  # The state of the workers is lost.
def test_warm_call_that_runs_out_of_memory_gets_a_new_worker(client, tmp_path, monkeypatch) -> None:
    def occupy(name: str) -> None:
        os.environ["IS_USED"] = "1"
        (tmp_path / name).touch()
        while len(os.listdir(tmp_path)) < 2:
            os.sched_yield()

    # This lab has no memory limits, so each crash stands for an out-of-memory kill.
    monkeypatch.setattr(WarmPool, "_explain", lambda _, job, *__, **___: library.OutOfMemory(job.id, "failed", ""))
    with library.Executor(client, cpu=0.1, keep_warm="1m", parallelism=2) as pool:
        list(pool.map(occupy, "ab", timeout=TIMEOUT_S))
        assert pool.submit(lambda: os._exit(1) if "IS_USED" in os.environ else 7).result(TIMEOUT_S) == 7
        assert isinstance(pool.submit(os._exit, 1).exception(TIMEOUT_S), library.OutOfMemory)


def test_map_does_not_hold_the_large_items_of_a_generator(pool: library.Executor) -> None:
    class Item(dict):
        pass

    references = []

    def generate():
        for number in range(5):
            assert sum(reference() is not None for reference in references) <= 2
            item = Item(data=os.urandom(1 << 20), number=number)
            references.append(weakref.ref(item))
            yield item

    values = pool.map(lambda item: len(item["data"]) + item["number"], generate(), timeout=TIMEOUT_S)
    assert list(values) == [(1 << 20) + number for number in range(5)]


def test_cancelled_map_with_large_arguments_cancels_each_call(pool: library.Executor, monkeypatch) -> None:
    monkeypatch.setattr(map_plan, "ARCHIVE_BYTES_MAX", 0)
    inputs = [os.urandom(1 << 20) for _ in range(4)]
    values = pool.map(lambda _: signal.pause(), inputs, chunksize=1, return_exceptions=True, timeout=TIMEOUT_S)
    pool.client.job(values.job.id).cancel()
    assert list(map(type, values)) == [CancelledError] * 4


@pytest.mark.parametrize("uses_map", [False, True])
def test_lost_file_fails_a_program_that_ignores_the_results(client, uses_map: bool) -> None:
    def write(name: str) -> None:
        Path(name).touch()

    with pytest.raises(library.UnsafeCall, match="wrote out"), library.Executor(client, cpu=0.1) as pool:
        pool.map(write, ["out"]) if uses_map else pool.submit(write, "out")


def test_shutdown_raises_an_unread_error_only_if_the_task_may_be_its_cause(client) -> None:
    pool = library.Executor(client, cpu=0.1)
    pool.submit(int, "not a number")
    pool.shutdown()

    pool = library.Executor(client, cpu=0.1)
    pool.submit(open, "data.csv")
    with pytest.raises(FileNotFoundError, match="has not read its result"):
        pool.shutdown()

    with library.Executor(client, cpu=0.1) as pool, pytest.raises(FileNotFoundError):
        list(pool.map(open, ["a", "b"]))

    with library.Executor(client, cpu=0.1) as pool:
        kept, results = pool.submit(open, "a"), pool.map(open, ["b"], return_exceptions=True)
    assert [type(error) for error in (kept.exception(), *results)] == [FileNotFoundError] * 2


def test_call_that_looks_for_the_clients_variables_or_files_fails(client, monkeypatch) -> None:
    for name in ("MODE", "SENT", "TMP"):
        monkeypatch.setenv(name, "local")
    monkeypatch.setenv("TZ", "JST-9")
    calls = {
        "variable MODE": lambda: os.getenv("MODE", "default"),
        "listed": lambda: list(Path().glob("*.txt")),
        "listed 'data'": lambda: glob.glob("data/*"),
    }

    def harmless() -> str:
        with tempfile.TemporaryDirectory() as directory:  # The library reads TMP.
            return os.getenv("UNSET", os.environ["SENT"]) + "".join(os.listdir(directory))

    with library.Executor(client, cpu=0.1, env={"SENT": "sent"}, keep_warm="1m") as pool:
        for text, call in calls.items():
            assert text in str(pool.submit(call).exception(TIMEOUT_S))
        assert pool.submit(lambda: localtime(0).tm_hour).result(TIMEOUT_S) == 9
        monkeypatch.delenv("MODE")  # The number of variables stays the same.
        monkeypatch.setenv("LATE", "local")
        assert "variable LATE" in str(pool.submit(lambda: os.getenv("LATE")).exception(TIMEOUT_S))
        assert pool.submit(harmless).result(TIMEOUT_S) == "sent"
        accepting = pool.with_options(accept_risks=["unsent-variables", "unsent-files"])
        assert [accepting.submit(call).result(TIMEOUT_S) for call in calls.values()] == ["default", [], []]
