"""The calls of a `map` behave like single calls, whatever the size of their batches. The workers are real processes."""

import asyncio
import logging
import os
import pickle
import random
import re
import resource
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import CancelledError
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import fofoca
from fofoca.archives import extract
from fofoca.functions import map_plan, payload, pickling
from fofoca.functions.driver import event, graph
from fofoca.functions.future import Future
from fofoca.functions.machine.graph import Graph
from fofoca.functions.machine.model import Call, Outcome, Work, Worker
from fofoca.functions.machine.warm_queue import WarmQueue
from fofoca.functions.map_results import Batch, Pieces, Progress, Results
from fofoca.functions.objects import Objects
from fofoca.functions.task_events import log_levels, show_live
from fofoca.functions.versions import VersionCheck
from fofoca.functions.watcher import Watcher, _describe_repetitions
from fofoca.functions.worker import layout, loading, supervisor
from tests.fofoca.worker_command import worker_command


def prepare_task(directory: Path, function: Any, calls: list[tuple[Any, ...]]) -> None:
    sections = [pickle.dumps((0, [(len(calls), [])])), pickling.dumps((function, log_levels())), pickling.dumps(calls)]
    directory.mkdir(exist_ok=True)
    for archive in (payload.runtime_archive(), payload.batches_archive(sections)):
        extract(archive.chunks(), directory)


def run_attempt(directory: Path, setup: str = "") -> subprocess.CompletedProcess[str]:
    """Run one attempt of a prepared task, in whose process `setup` runs first."""
    env = {layout.CALL_LIMITS: "0"}
    return subprocess.run(worker_command(setup), cwd=directory, env=env, capture_output=True, text=True, check=False)


def run_task(directory: Path, function: Any, calls: list[tuple[Any, ...]], **env: str) -> tuple[list[Outcome], bytes]:
    """Run a batch as a task does, including its further attempts. Return its outcomes and its live entries."""
    prepare_task(directory, function, calls)
    command = [sys.executable, "-S", payload.WORKER, payload.PYTHON_VERSION]
    env.setdefault(layout.CALL_LIMITS, "0")
    for _ in range(2 * len(calls)):
        process = subprocess.run(command, cwd=directory, env=env, capture_output=True, timeout=120, check=False)
        if process.returncode != layout.UNFINISHED:
            break
    outcomes, is_complete = payload.decode_results((directory / layout.RESULT).read_bytes())
    assert is_complete, process.stderr
    assert process.returncode == any(outcome.error for outcome in outcomes)
    assert (directory / layout.JOURNAL).exists() == bool(process.returncode or layout.RETURNED_FILES in env)
    live = directory / layout.LIVE
    return outcomes, live.read_bytes() if live.exists() else b""


def values_of(directory: Path, function: Any, calls: list[tuple[Any, ...]], **env: str) -> list[Any]:
    batch = Batch(Call(end=len(calls)))
    Progress(batch.call).deliver(run_task(directory, function, calls, **env)[0])
    return list(Results(None, [batch], None, return_exceptions=True))


def summary(value: object) -> object:
    return type(value) if isinstance(value, BaseException) else value


@pytest.mark.parametrize("seed", range(4))
def test_any_batch_size_equals_single_calls(tmp_path: Path, capsys: pytest.CaptureFixture[str], seed: int) -> None:
    def call(number: int, kind: str, state: list[int]) -> object:
        state.append(number)
        with open(starts, "a") as file:
            file.write(f"{number} ")
        is_first_attempt = os.environ.get("FOFOCA_ATTEMPT", "1") == "1"
        if kind == "raise" or (kind == "raise once" and is_first_attempt):
            raise KeyError(number)
        if kind == "crash" or (kind == "crash once" and is_first_attempt):
            os._exit(3)
        print(number)
        return (lambda: (yield state))() if kind == "generate" else state

    rng = random.Random(seed)
    retries = seed % 2
    kinds = rng.sample(["return", "generate", "raise", "raise once", "crash", "crash once"], 6)
    shared_state: list[int] = []
    calls = [(number, kind, shared_state) for number, kind in enumerate(kinds)]
    observed = []
    for size in (1, rng.randint(2, len(calls))):
        starts = str(tmp_path / f"starts-{size}")
        batches = []
        for first in range(0, len(calls), size):
            own_calls = calls[first : first + size]
            limits = {layout.CALL_LIMITS: f"0 {retries} 0"}
            outcomes, live = run_task(tmp_path / f"{size}-{first}", call, own_calls, **limits)
            batches.append(Batch(Call(end=len(own_calls))))
            show_live(live[: rng.randint(0, len(live))], Progress(batches[-1].call).deliver_early)
            Progress(batches[-1].call).deliver(outcomes)
        values = list(map(summary, Results(None, batches, None, return_exceptions=True)))
        observed.append((values, sorted(capsys.readouterr().err), Counter(Path(starts).read_text().split())))
    assert observed[0] == observed[1]
    assert values[kinds.index("crash")] is fofoca.JobFailed
    assert values[kinds.index("raise once")] == ([kinds.index("raise once")] if retries else KeyError)


@pytest.mark.parametrize("seed", range(100))
def test_each_call_is_yielded_once_despite_early_results_and_cancellation(seed: int) -> None:
    rng = random.Random(seed)
    pieces = Pieces() if seed % 2 else None
    sizes = [rng.randint(1, 6) for _ in range(4)]
    batches = [Batch(Call(end=size), pieces) for size in sizes]
    expected: dict[int, list[object]] = {}
    for index in rng.sample(range(4), 4):
        batch = Progress(batches[index].call)
        values = [(index, position) for position in range(sizes[index])]
        early = rng.randrange(sizes[index])
        for position in [*range(early), 0][: early * 2]:  # A restarted task repeats its entries.
            batch.deliver_early(position, pickle.dumps((pickle.dumps([values[position]]), b"", "", None)))
        if rng.random() < 0.3:
            batch.fail(None)
            expected[index] = [*values[:early], *[CancelledError] * (sizes[index] - early)]
        else:
            split = rng.randrange(sizes[index])
            groups = filter(None, [values[:split], values[split:]])
            batch.deliver([Outcome(group, calls=len(group)) for group in groups])
            expected[index] = list(values)
    order = expected if pieces else sorted(expected)
    yielded = list(map(summary, Results(None, batches, None, return_exceptions=True)))
    assert yielded == [value for index in order for value in expected[index]]


def test_failures_among_many_short_calls_affect_only_their_own(tmp_path: Path) -> None:
    def call(number: int) -> object:
        return {450: lambda: os._exit(1), 700: lambda: 1 / 0, 950: lambda: sys.stdin}.get(number, lambda: number)()

    expected: list[object] = list(range(1000))
    expected[450], expected[700], expected[950] = fofoca.JobFailed, ZeroDivisionError, pickle.PicklingError
    values = values_of(tmp_path, call, [(number,) for number in range(1000)], PYTHONPATH="")
    assert list(map(summary, values)) == expected


def test_time_limit_stops_only_the_slow_call(tmp_path: Path) -> None:
    # The subprocess would keep the task's output open.
    commands = [("true",), ("sleep 999; true",), ("true",)]
    first, slow, last = values_of(tmp_path, os.system, commands, **{layout.CALL_LIMITS: "1.5"})
    assert (first, last) == (0, 0)
    assert "time limit of 1.5 s" in str(slow)


def test_rerun_with_another_time_limit_replaces_that_of_each_call(tmp_path: Path) -> None:
    limits = {layout.CALL_LIMITS: "0.001 0 0 60", "FOFOCA_TIME_LIMIT_S": "3600"}
    assert values_of(tmp_path, time.sleep, [(0.05,)], **limits) == [None]


def test_coroutines_and_generators_run_to_completion(tmp_path: Path) -> None:
    async def generate() -> Any:
        yield await asyncio.sleep(0, 2)

    functions = [(lambda: asyncio.sleep(0, 1),), (generate,), (lambda: (n for n in [3]),)]
    assert values_of(tmp_path, lambda function: function(), functions) == [1, [2], [3]]


def test_log_records_follow_the_clients_levels(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "model")
    calls = [("model", logging.INFO), ("model", logging.DEBUG), ("other", logging.INFO)]
    outcomes, live = run_task(tmp_path, lambda name, level: logging.getLogger(name).log(level, "%d%%", 5), calls)
    show_live(live)
    assert caplog.record_tuples == [("model", logging.INFO, "5%")]
    Progress(Batch(Call(end=3)).call).deliver(outcomes)
    assert len(caplog.records) == 1


def test_call_can_configure_its_own_logging(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def call() -> None:
        logging.basicConfig(level=logging.INFO, format="own %(message)s")
        logging.getLogger("model").info("text")

    values_of(tmp_path, call, [()])
    assert capsys.readouterr().err == "own text\n"


def test_call_fails_if_the_user_does_not_receive_its_files(tmp_path: Path) -> None:
    calls = [(Path("wanted.csv"), ""), (Path("lost.txt"), ""), (Path("later.csv"), "")]
    first, lost, last = values_of(tmp_path / "a", Path.write_text, calls, **{layout.RETURNED_FILES: "*.csv"})
    assert (first, type(lost), last) == (0, fofoca.UnsafeCall, 0)
    assert re.search(r"wrote lost\.txt in .* sync=True.* accept_risks=\['lost-files'\]", str(lost))
    assert values_of(tmp_path / "b", Path.write_text, calls, **{layout.ACCEPTED_RISKS: "lost-files"}) == [0, 0, 0]


def test_file_in_a_directory_that_has_long_been_empty_is_noticed(tmp_path: Path) -> None:
    values = values_of(tmp_path, os.system, [("sleep 0.05",), ("true",), ("touch file",)])
    assert list(map(summary, values)) == [0, 0, fofoca.UnsafeCall]


@pytest.mark.parametrize("upload_count", [1, 200])
def test_change_of_an_upload_fails_a_call_but_a_scratch_file_does_not(tmp_path: Path, upload_count: int) -> None:
    def call(name: str) -> None:
        Path(name).write_text("new")
        if name == "scratch":
            os.unlink(name)

    (tmp_path / "data").mkdir()
    for number in range(upload_count):
        (tmp_path / f"data/{number}").touch()
    assert list(map(summary, values_of(tmp_path, call, [("scratch",), ("data/0",)]))) == [None, fofoca.UnsafeCall]


@pytest.mark.parametrize("mode", ["a", "w"])
def test_log_file_of_a_call_reaches_the_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    def call(text: str) -> None:
        logger = logging.getLogger("model")
        logger.handlers = logger.handlers or [logging.FileHandler("run.log")]
        logger.propagate = False
        logger.warning(text)

    monkeypatch.chdir(tmp_path)
    with closing(logging.FileHandler("run.log", mode)) as own:
        assert values_of(tmp_path / "task", call, [("a",), ("b",)]) == [None, None]
        own.emit(logging.makeLogRecord({"msg": "client"}))
    assert Path("run.log").read_text() == "a\nb\nclient\n"


def plan(calls: list[tuple[Any, ...]]) -> tuple[int, list[int], int]:
    """Return the batch size, the number of batches in each archive, and the number of uploaded arguments."""
    uploads: list[str] = []
    objects = Objects(lambda archive: uploads.append(archive.digest) or archive.digest, is_direct=False)
    function = map_plan.Section(b"", [], [])
    size, sections = map_plan.pickle_batches(calls, 8, 1 << 20, function, pickling.References(objects.add), 1 << 30)
    works = [Work(sections=[b"", section.data]) for section in sections]
    return size, list(map(len, map_plan.archive_ranges(works))), len(uploads)


def test_calls_share_a_batch_unless_their_inputs_are_awaited_or_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    shared = os.urandom(4 << 20)
    future = Future[int]()
    future._call.value.call = future._call
    assert plan([(shared, future, number) for number in range(16)]) == (8, [2], 1)
    assert plan([(os.urandom(1 << 20),) for _ in range(4)]) == (1, [4], 4)
    assert plan([(future,), (0,), (0,), (future,)]) == (1, [4], 0)
    monkeypatch.setattr(map_plan, "ARCHIVE_BYTES_MAX", 6_500_000)
    assert plan([(os.urandom(200_000),) for _ in range(80)]) == (5, [6, 6, 4], 0)


@pytest.mark.parametrize("wrap", [lambda row: row, lambda row: (0, row)], ids=["plain", "nested"])
def test_iterator_may_reuse_one_object_for_its_items(tmp_path: Path, wrap: Any) -> None:
    def rows() -> Any:
        row = [0]
        for row[0] in range(8):
            yield wrap(row)

    items = list(map_plan.stable_items(rows(), pickling.References(None)))
    data = pickling.dumps(items, references=pickling.References(None))
    assert list(map(repr, loading.loads(data, []))) == list(map(repr, rows()))


def test_iterator_may_first_modify_its_object_late() -> None:
    def sweep(padding: int) -> Any:
        settings = {"padding": "x" * padding}
        for settings["rate"] in (1, 2):
            yield from ((settings, seed) for seed in range(5))

    references = pickling.References(None)
    data = pickling.dumps(list(map_plan.stable_items(sweep(0), references)), references=references)
    assert [settings["rate"] for settings, _ in loading.loads(data, [])] == [1] * 5 + [2] * 5
    with pytest.raises(fofoca.UnsafeCall, match="Yield copies"):
        list(map_plan.stable_items(sweep(5000), references))


def test_batch_of_a_chosen_size_warns_if_it_continues_in_a_new_process(tmp_path: Path) -> None:
    with pytest.warns(fofoca.ClusterWarning, match="new process and directory after 1 of"):
        values_of(tmp_path, time.sleep, [(0.6,), (0,)], **{layout.CALL_LIMITS: "5 0 0 5 1"})


def test_thread_of_a_call_finishes(tmp_path: Path) -> None:
    values_of(tmp_path, lambda: threading.Timer(0.2, (tmp_path / "late").touch).start(), [()])
    assert (tmp_path / "late").exists()


def test_only_the_first_items_of_an_ordinary_iterator_are_copied() -> None:
    rows = [[number] for number in range(8)]
    items = list(map_plan.stable_items(iter(rows), pickling.References(None)))
    assert [item is row for item, row in zip(items, rows, strict=True)] == [False] * 3 + [True] * 5


def test_rerun_repeats_only_the_failed_calls_of_a_batch(tmp_path: Path) -> None:
    def call(number: int) -> float:
        with open(tmp_path / "runs", "a") as file:
            file.write(str(number))
        return 1 / number if os.environ["FOFOCA_JOB_ID"] != "3" else -1

    calls = [(1,), (0,), (2,)]
    for job_id, expected in (("1", ZeroDivisionError), ("2", ZeroDivisionError), ("3", -1)):
        values = values_of(tmp_path / "task", call, calls, FOFOCA_JOB_ID=job_id, **{layout.CALL_LIMITS: "0 1"})
        assert list(map(summary, values)) == [1, expected, 0.5]
    assert (tmp_path / "runs").read_text() == "1020" + "00" + "0"  # Each rerun has a retry again.


@pytest.mark.parametrize("extra", [None, lambda: None, os], ids=["plain", "lambda", "module"])
def test_calls_of_a_batch_do_not_share_modified_arguments(tmp_path: Path, extra: object) -> None:
    def count(settings: dict[str, Any]) -> Any:
        settings["calls"] += 1
        return settings["calls"]

    settings = {"calls": 0, "extra": extra}
    assert values_of(tmp_path, count, [(settings,)] * 3) == [1, 1, 1]


@pytest.mark.parametrize("error", [None, "an artifact is missing"])
def test_results_survive_an_earlier_out_of_memory_kill(tmp_path: Path, error: str | None) -> None:
    run_task(tmp_path, abs, [(-1,), (-2,)])

    def transfer(_: object) -> Any:
        yield from ()
        return (tmp_path / layout.RESULT).read_bytes(), 0

    watcher: Any = Watcher(SimpleNamespace(cluster=SimpleNamespace(transfer=transfer)))  # type: ignore[arg-type]
    raw = {"result": {"oom_killed": True, "error": error}}
    task = SimpleNamespace(state="failed", exit_code=0, reason="out of memory", artifacts="sha256:0", raw=raw)
    with pytest.raises(StopIteration) as stop:
        next(watcher._outcome(SimpleNamespace(id=1, name="abs", raw={"asked": {"memory_bytes": 0}}), task))
    batch = Batch(Call(end=2))
    Progress(batch.call).deliver(stop.value.value)
    values = list(map(summary, Results(None, [batch], None, return_exceptions=True)))
    assert values == ([fofoca.JobFailed] * 2 if error else [1, 2])


@pytest.mark.parametrize("result", [None, {"exit_code": None, "error": "its supervisor was killed"}])
def test_warning_names_the_calls_of_a_lost_attempt(result) -> None:
    command = payload.command("", True, payload.MapShape("a", 25, 10))
    job = SimpleNamespace(id=7, name="fit", raw={"asked": {"command": command}})
    attempts = [{"node": "n1", "result": result}, {"node": "n2", "result": {"exit_code": 75}}]
    attempts.append({"node": "n3", "result": {"exit_code": None, "not_started": True}})
    assert _describe_repetitions(job, SimpleNamespace(index=2, raw={"previous": attempts})) == [
        "The calls of fit in job 7 for the items 20 to 24 may have run twice, because the node n1 was lost."
    ]


def test_repeated_future_is_loaded_once_for_each_call() -> None:
    future = Future[Any]()
    data = pickling.dumps([future, {"again": future}], {}, Future)
    needs = [pickling.dumps([[1, 2]])]
    first, nested = loading.loads(data, needs)
    assert first == [1, 2]
    assert first is nested["again"]
    assert first is not loading.loads(data, needs)[0]


def test_warning_about_leaking_worker_does_not_report_failed_call() -> None:
    queue = WarmQueue(Graph(), None, 1)
    worker = Worker(None, SimpleNamespace(id=7), has_state=True)
    queue.lost(worker, fofoca.OutOfMemory(7, "failed", "The call left no result."))
    (warning,) = queue._losses
    assert "It ran out of memory" in warning
    assert "no result" not in warning


def test_log_forwarding_is_invisible(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def call() -> tuple[bool, str]:
        logger = logging.getLogger("model")
        has_handlers = logger.hasHandlers()
        logger.addHandler(logging.FileHandler(tmp_path / "own.log"))
        logger.warning("own")
        logging.warning("root")
        return has_handlers, (tmp_path / "own.log").read_text()

    assert values_of(tmp_path / "task", call, [()]) == [(False, "own\n")]
    assert caplog.messages == ["own", "root"]


def test_clients_packages_precede_those_of_another_interpreter(tmp_path: Path) -> None:
    (tmp_path / "client").mkdir()
    (tmp_path / "client/pytest.py").write_text("__version__ = '0.1'")
    call = pickling.dumps((lambda: __import__("pytest").__version__, (), {}))
    for archive in (payload.runtime_archive(), payload.calls_archive([(call, [])])):
        extract(archive.chunks(), tmp_path)
    command = [sys.executable, payload.WORKER, payload.PYTHON_VERSION, str(tmp_path / "client")]
    for env, version in (({layout.OWN_PYTHON: "1"}, pytest.__version__), ({}, "0.1")):
        subprocess.run(command, cwd=tmp_path, env=env, timeout=120, check=True)
        (outcome,), _ = payload.decode_results((tmp_path / layout.RESULT).read_bytes())
        assert outcome.values == [version]
    future = Future[str]()
    future._call.work = Work(check_versions=VersionCheck())
    with event():
        graph.finish(future._call, outcome)
    with pytest.raises(fofoca.UnsafeCall, match=f"pytest is 0.1 in the task and {pytest.__version__} here"):
        future.result()


def test_each_large_value_of_short_calls_has_its_own_file_and_each_call_of_a_group_is_refused(tmp_path: Path) -> None:
    def call(number: int) -> object:
        sys.modules["_fofoca_worker.calls"].GROUP_S = 3600  # All calls then count as short.
        if number == 950:
            Path("lost").touch()
        return bytes(2 << 20) if number in (300, 301) else number

    outcomes, _ = run_task(tmp_path, call, [(number,) for number in range(1000)])
    errors = [outcome.error for outcome in outcomes for _ in range(outcome.calls)]
    assert (len(errors), set(map(type, errors[949:952]))) == (1000, {fofoca.UnsafeCall})
    assert len(list(tmp_path.glob(f"{layout.RESULT}.[0-9]*"))) == 2


def test_call_may_delete_the_directory_of_its_batch(tmp_path: Path) -> None:
    assert values_of(tmp_path / "task", shutil.rmtree, [(tmp_path / "task",)]) == [None]


def test_partial_journal_entry_of_a_killed_call_does_not_hide_the_later_results(tmp_path: Path) -> None:
    def call(number: int) -> int:
        if number == 1:
            with open(".fofoca/result.journal", "ab") as journal:
                journal.write(pickle.dumps(bytes(1000))[:100])
            os._exit(1)
        return number

    assert list(map(summary, values_of(tmp_path, call, [(0,), (1,), (2,)]))) == [0, fofoca.JobFailed, 2]


def test_call_that_the_stop_of_its_task_interrupts_runs_again(tmp_path: Path) -> None:
    def call(number: int) -> int:
        if number and not stopped.exists():
            stopped.touch()
            os.kill(os.getppid(), signal.SIGTERM)
            signal.pause()
        return number

    stopped = tmp_path / "stopped"
    assert values_of(tmp_path / "task", call, [(0,), (1,)]) == [0, 1]


def test_failed_call_that_has_changed_a_shared_result_is_not_retried(tmp_path: Path) -> None:
    def call(number: int) -> float:
        with open("shared", "a") as file:
            file.write(str(number))
        return 1 / number

    limits = {layout.CALL_LIMITS: "0 1", layout.RETURNED_FILES: "*"}
    assert list(map(summary, values_of(tmp_path, call, [(1,), (0,)], **limits))) == [1, ZeroDivisionError]
    assert (tmp_path / "shared").read_text() == "10"


def test_batch_that_crashes_while_it_loads_fails_each_call_once(tmp_path: Path) -> None:
    class Crash:
        def __reduce__(self) -> Any:
            return os._exit, (3,)

    outcomes, _ = run_task(tmp_path, abs, [(Crash(),), (1,), (2,)])
    assert [type(outcome.error) for outcome in outcomes] == [ChildProcessError]


def test_traceback_starts_in_the_call_and_is_not_also_printed(tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    (error,) = values_of(tmp_path, lambda: 1 / 0, [()])
    assert str(error.__cause__).count("File ") == 1
    assert not capsys.readouterr().err


def test_link_to_an_upload_in_another_tasks_directory_is_no_change(tmp_path: Path) -> None:
    def call() -> None:
        os.link("data", tmp_path / "other task")

    (tmp_path / "task").mkdir()
    (tmp_path / "task/data").touch()
    assert values_of(tmp_path / "task", call, [()]) == [None]


def test_call_that_runs_out_of_memory_fails_only_as_the_first_of_its_process(tmp_path: Path) -> None:
    def call(number: int) -> int:
        if number < 0 or hasattr(sys, "leak"):
            signal.raise_signal(signal.SIGKILL)
        sys.leak = number
        return number

    counts_kills = "from _fofoca_worker import supervisor; supervisor._oom_kills = iter(range(99)).__next__"
    for second, expected in ((2, [2]), (-2, [])):
        prepare_task(task := tmp_path / str(second), call, [(1,), (second,)])
        run_attempt(task, counts_kills)
        outcomes, _ = payload.decode_results((task / layout.RESULT).read_bytes())
        assert [outcome.values for outcome in outcomes] == [[1], expected]
        assert (task / layout.JOURNAL).exists(), "the node fails the task, and its retry would repeat all calls"


def test_retry_of_a_task_whose_artifact_was_missing_repeats_no_call(tmp_path: Path) -> None:
    first, second = (values_of(tmp_path, os.getpid, [()], **{layout.RETURNED_FILES: "model"}) for _ in range(2))
    assert first == second


def test_log_of_the_last_attempt_has_the_errors_of_earlier_ones(tmp_path: Path) -> None:
    def call(number: int) -> float:
        if number and not hasattr(sys, "is_last_attempt"):
            os.kill(os.getppid(), signal.SIGTERM)
            signal.pause()
        return 1 / number

    prepare_task(tmp_path, call, [(0,), (1,)])
    assert run_attempt(tmp_path).returncode == layout.UNFINISHED
    assert "ZeroDivisionError" in run_attempt(tmp_path, "sys.is_last_attempt = True").stderr


def test_slow_call_is_killed_although_another_process_exits_during_the_search(monkeypatch) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process, monkeypatch.context() as patch:
        patch.setattr(os, "listdir", lambda _: ["99999999"])
        supervisor._kill_tree(process.pid)
    assert process.returncode == -signal.SIGKILL


def test_file_is_noticed_although_the_time_of_its_directory_has_not_changed(tmp_path: Path) -> None:
    def call(name: str) -> None:
        if name:
            Path(name).touch()
        else:  # The clock stops.
            root, status, stat = os.getcwd(), os.stat("."), os.stat
            os.stat = lambda path, **options: status if path == root else stat(path, **options)
            time.time_ns = lambda: status.st_ctime_ns

    assert list(map(summary, values_of(tmp_path, call, [("",), ("lost",)]))) == [None, fofoca.UnsafeCall]


def test_call_may_leave_a_directory_that_cannot_be_listed(tmp_path: Path) -> None:
    def exceed_path_limit() -> None:
        for _ in range(20):
            os.mkdir("x" * 250)
            os.chdir("x" * 250)

    assert values_of(tmp_path, exceed_path_limit, [()]) == [None]


def test_uploaded_lines_of_a_log_do_not_return_to_the_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Import:
        def __reduce__(self) -> Any:
            return exec, ("import logging; logging.getLogger('model').addHandler(logging.FileHandler('run.log'))", {})

    monkeypatch.chdir(tmp_path)
    Path("task").mkdir()
    for path in ("run.log", "task/run.log"):
        Path(path).write_text("old\n")
    module = Import()
    values_of(tmp_path / "task", lambda: module or logging.getLogger("model").warning("new"), [()])
    assert Path("run.log").read_text() == "old\nnew\n"


def test_output_arrives_although_the_disk_was_full(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def call() -> None:
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
        print("text", flush=True)
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert values_of(tmp_path, call, [()]) == [None]
    assert capsys.readouterr().err == "text\n"


def test_plain_function_may_return_a_value_that_needs_cloudpickle(tmp_path: Path) -> None:
    (function,) = values_of(tmp_path, eval, [("lambda: 7", {})])
    assert function() == 7


def test_idle_thread_pool_does_not_delay_the_exit(tmp_path: Path) -> None:
    source = "import concurrent.futures, sys; sys.pool = concurrent.futures.ThreadPoolExecutor(); sys.pool.submit(int)"
    prepare_task(tmp_path, exec, [(source, {})])
    process = run_attempt(tmp_path)
    assert (process.returncode, process.stderr) == (0, "")


def test_task_that_lacks_the_client_library_imports_the_sent_one(tmp_path: Path) -> None:
    (package := tmp_path / layout.MODULES / "fofoca").mkdir(parents=True)
    (package / "__init__.py").write_text("ORIGIN = 'sent'")
    assert values_of(tmp_path, eval, [("__import__('fofoca').ORIGIN", {})]) == ["sent"]
