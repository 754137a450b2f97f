"""How `Executor.submit` assigns calls to jobs, in virtual time, and how the worker limits a shared job."""

import concurrent.futures
import gc
import linecache
import os
import pickle
import random
import shutil
import subprocess
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path, PureWindowsPath
from types import SimpleNamespace
from typing import Any

import pytest

import fofoca
from fofoca.archives import extract
from fofoca.functions import payload, pickling
from fofoca.functions.dispatcher import _Progress
from fofoca.functions.driver import event, graph
from fofoca.functions.future import Future
from fofoca.functions.machine.job_queue import HOLD_S, INLINE_BYTES_MAX, PROBE_S, PROBES, JobQueue, Shipment, resolve
from fofoca.functions.machine.model import Call, Content, Outcome, Source, Work
from fofoca.functions.task_events import show_live
from fofoca.functions.worker import budget, layout
from fofoca.functions.worker.initializer import _comparable

CAPACITY = 8


class RecordedJob:
    """A job whose progress the test controls."""

    def __init__(self, job_id: int, queue: JobQueue, shipment: Shipment) -> None:
        self.id = job_id
        self.is_cancelled = False
        self.queue = queue
        self.shipment = shipment
        self.numbers = [int(call.work.sections[0]) for call in shipment.calls]
        self.needs = [resolve(call.needs) for call in shipment.calls]

    def cancel(self) -> None:
        self.is_cancelled = True

    def deliver(self, outcomes: list[Outcome]) -> None:
        with event():
            self.queue.finished(self.shipment, outcomes)

    def finish(self, seconds: float = 0.001, count: int | None = None) -> None:
        self.deliver([Outcome([n], None, seconds, Content(pickling.dumps([n]))) for n in self.numbers[:count]])


class Harness:
    """A dispatcher without a thread, which records its jobs."""

    def __init__(self, *, may_share: bool = True) -> None:
        self.now = 0.0
        self.jobs = list[RecordedJob]()
        self.count = 0
        self.queue = JobQueue(graph, self, may_share=may_share)
        self.queue.capacity = CAPACITY

    def wake(self) -> None:
        pass

    def add(self, key: str = "f", needs: Sequence[Future[Any]] = (), code: object = None) -> Future[Any]:
        work = Work(key, [b"%d" % self.count], key, code=code)
        future = Future[Any](Call(work, [need._call.value for need in needs], self.queue))
        self.count += 1
        with event():
            graph.add(future._call)
        return future

    def submit(self, count: int, key: str = "f", needs: Sequence[Future[Any]] = ()) -> list[Future[Any]]:
        futures = [self.add(key, needs) for _ in range(count)]
        self.advance(0)
        return futures

    def advance(self, seconds: float) -> list[int]:
        """Let time pass, and return the number of calls in each job so far."""
        self.now += seconds
        with event():
            while shipment := self.queue.next_shipment(self.now):
                self.jobs.append(RecordedJob(len(self.jobs) + 1, self.queue, shipment))
                self.queue.submitted(shipment, self.jobs[-1])
        return [len(job.numbers) for job in self.jobs]


def with_shared_job(count: int) -> tuple[Harness, list[Future[Any]]]:
    """Return a dispatcher whose last job has `count` calls, and their futures."""
    harness = Harness()
    futures = harness.submit(PROBES + count)
    for job in harness.jobs:
        job.finish()
    assert harness.advance(0) == [1] * PROBES + [count]
    return harness, futures[PROBES:]


def test_short_calls_share_job_and_keep_their_results() -> None:
    harness, futures = with_shared_job(98)
    harness.jobs[-1].finish()
    assert [future.result(0) for future in futures] == list(range(2, 100))
    assert futures[7].id == "3:7"


def test_long_calls_fill_cluster_and_then_join_its_queue() -> None:
    harness = Harness()
    harness.submit(20)
    assert harness.advance(PROBE_S) == [1] * CAPACITY
    harness.jobs[0].finish(seconds=5)
    assert harness.advance(HOLD_S) == [1] * 20


def test_calls_with_per_call_options_get_own_jobs_at_once() -> None:
    harness = Harness(may_share=False)
    harness.submit(20)
    assert harness.advance(0) == [1] * 20


def test_calls_behind_slow_call_move_to_own_jobs() -> None:
    harness, futures = with_shared_job(5)
    shared = harness.jobs[-1]
    progress = _Progress(harness.queue, shared.shipment)
    progress.mark_started()
    assert progress.awaits_report
    progress.deliver_early(1, b"")
    assert not progress.awaits_report
    harness.advance(budget.BUDGET_S)
    assert [job.numbers for job in harness.jobs[3:]] == [[3], [4], [5], [6]]
    assert (futures[0].id, futures[0].running(), futures[1].id) == ("3:0", True, "4")
    shared.finish(count=1)
    assert (futures[0].result(0), len(harness.advance(0))) == (2, 7)


def test_calls_that_job_did_not_start_are_submitted_again() -> None:
    harness, futures = with_shared_job(5)
    harness.jobs[-1].finish(count=2)
    harness.advance(0)
    harness.jobs[-1].finish()
    assert (harness.jobs[-1].numbers, futures[-1].result(0)) == ([4, 5, 6], 6)


def test_cancel_drops_waiting_call_and_spares_shared_job() -> None:
    harness, shared = with_shared_job(3)
    own, _, waiting = harness.submit(3, "g")
    assert (shared[0].cancel(), own.cancel(), waiting.cancel()) == (False, True, True)
    assert harness.advance(HOLD_S) == [1, 1, 3, 1, 1]
    assert [job.id for job in harness.jobs if job.is_cancelled] == [4]


def test_dependency_is_job_or_value() -> None:
    harness, shared = with_shared_job(2)
    harness.submit(1, "sum", [*harness.submit(1, "long"), shared[0]])
    assert len(harness.jobs) == 4
    harness.jobs[2].finish()
    harness.advance(0)
    assert harness.jobs[-1].needs == [[4, pickling.dumps([2])]]


def test_cancelled_dependency_fails_call_without_job() -> None:
    harness = Harness()
    needed = harness.submit(PROBES + 1)[-1]
    [dependent] = harness.submit(1, "g", [needed])
    needed.cancel()
    harness.advance(0)
    with pytest.raises(fofoca.DependencyFailed):
        _ = dependent.job


def test_unreachable_cluster_fails_all_waiting_calls_at_once() -> None:
    harness = Harness()
    futures = harness.submit(10)[PROBES:]
    with event():
        shipment = harness.queue.next_shipment(PROBE_S)
        assert shipment is not None
        harness.queue.failed(shipment, fofoca.NoAgent("n1", "connection refused"))
    assert {type(future.exception(0)) for future in futures} == {fofoca.NoAgent}


def test_calls_with_different_code_do_not_share_a_job() -> None:
    harness, _ = with_shared_job(2)
    for code in ("old", "old", "new"):
        harness.add(code=code)
    assert harness.advance(0)[-2:] == [2, 1]


def start_worker(directory: Path, calls: Sequence[tuple[Any, ...]], budget_s: float) -> subprocess.Popen[bytes]:
    archive = payload.calls_archive([(pickling.dumps((call[0], call[1:], {})), []) for call in calls])
    extract(archive.chunks(), directory)
    extract(payload.runtime_archive().chunks(), directory)
    code = f"import sys; sys.path.insert(0, {str(directory / layout.LIBRARY)!r}); "
    code += f"from {layout.PACKAGE_NAME} import budget, process; budget.BUDGET_S = {budget_s}; process.main([])"
    command = [sys.executable, "-c", code]
    return subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stderr=subprocess.PIPE)


def test_worker_reports_slow_call_and_starts_no_other(tmp_path: Path) -> None:
    with start_worker(tmp_path, [(os.read, 0, 1), (os.mkdir, "started")], 0.01) as process:
        assert process.stderr is not None
        assert budget.REPORT in process.stderr
        reports = []
        show_live((tmp_path / layout.LIVE).read_bytes(), lambda *report: reports.append(report))
        process.communicate(b"x")
    outcomes, is_complete = payload.decode_results((tmp_path / layout.RESULT).read_bytes())
    assert (reports, [outcome.values for outcome in outcomes], is_complete) == ([(1, b"")], [[b"x"]], True)
    assert not (tmp_path / "started").exists()


def test_exception_and_crash_keep_other_results(tmp_path: Path) -> None:
    with start_worker(tmp_path, [(divmod, 1, 0), (abs, -1), (os._exit, 3), (abs, -2)], 3600) as process:
        process.communicate()
    (failed, succeeded), is_complete = payload.decode_results((tmp_path / layout.RESULT).read_bytes())
    assert (type(failed.error), succeeded.values, is_complete) == (ZeroDivisionError, [1], False)


def run_alone(directory: Path, function: Callable[[], Any]) -> Outcome:
    """Run one call in a worker, as a task does."""
    for archive in (payload.runtime_archive(), payload.calls_archive([(pickling.dumps((function, (), {})), [])])):
        extract(archive.chunks(), directory)
    subprocess.run([sys.executable, payload.WORKER, payload.PYTHON_VERSION], cwd=directory, timeout=120, check=False)
    (outcome,), is_complete = payload.decode_results((directory / layout.RESULT).read_bytes())
    assert is_complete
    return outcome


@pytest.mark.slow
def test_call_may_empty_its_directory_and_leave_a_thread(tmp_path: Path) -> None:
    def untidy() -> str:
        threading.Thread(target=time.sleep, args=(999,)).start()
        shutil.rmtree(".fofoca")
        return "done"

    assert run_alone(tmp_path, untidy).values == ["done"]


def test_function_of_the_main_script_can_be_passed_to_a_process_pool(tmp_path: Path) -> None:
    script: dict[str, Any] = {"__name__": "__main__"}
    code = "def square(n): return n * n\ndef main():\n import multiprocessing\n"
    exec(code + " with multiprocessing.get_context('fork').Pool(1) as pool: return pool.map(square, [3])", script)
    assert run_alone(tmp_path, script["main"]).values == [[9]]


def test_tasks_do_not_copy_the_clients_random_generator(tmp_path: Path) -> None:
    assert run_alone(tmp_path, random.random).values != run_alone(tmp_path, random.random).values


def test_remote_traceback_has_the_source_lines_of_a_notebook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(linecache.cache, "/cell.py", (0, None, ["lambda: 1 / 0\n"], "/cell.py"))
    error = run_alone(tmp_path, eval(compile("lambda: 1 / 0", "/cell.py", "eval"), {})).error
    assert 'File "/cell.py", line 1, in <lambda>\n    lambda: 1 / 0\n' in str(error and error.__cause__)


def test_result_that_cannot_be_unpickled_names_both_versions() -> None:
    record = (b"cpytest\nNoSuchClass\n.", b"", "", 0.0, {"pytest": "0.1"})
    error = payload.decode_results(pickle.dumps(record))[0][0].error
    assert f"pytest is 0.1 in the task and {pytest.__version__} here" in ((error and error.__notes__[0]) or "")


def test_result_of_an_earlier_release_is_decoded() -> None:
    record = pickle.dumps((pickle.dumps([7]), b"", "", 0.5)) + pickle.dumps(None)
    (outcome,), is_complete = payload.decode_results(record)
    assert (outcome[:4], is_complete) == (([7], None, 0.5, Content(pickle.dumps([7]))), True)


def test_call_that_runs_out_of_memory_fails_only_as_the_first_of_its_job() -> None:
    harness, futures = with_shared_job(4)
    for completed in ([Outcome([2], None, 0.001)], []):
        job = harness.jobs[-1]
        job.deliver([*completed, Outcome([], fofoca.OutOfMemory(job.id, "failed", ""))])
        harness.advance(0)
    harness.jobs[-1].finish()
    assert [job.numbers for job in harness.jobs[PROBES:]] == [[2, 3, 4, 5], [3, 4, 5], [4, 5]]
    assert [bool(future.exception(0)) for future in futures] == [False, True, False, False]


def test_call_that_a_job_returns_is_unaffected_by_the_end_of_that_job() -> None:
    harness, futures = with_shared_job(3)
    job = harness.jobs[-1]
    with event():
        harness.queue.settle(job.shipment, [], 1, is_final=False)
        harness.queue.failed(job.shipment, RuntimeError("the node has failed"))
    assert [future.done() for future in futures] == [True, False, False]


def test_call_that_raises_the_memory_error_of_another_job_is_not_repeated() -> None:
    harness, futures = with_shared_job(2)
    harness.jobs[-1].deliver([Outcome([2], None, 0.001), Outcome([], fofoca.OutOfMemory(999, "failed", ""))])
    assert isinstance(futures[1].exception(0), fofoca.OutOfMemory)


def test_calls_that_a_job_returns_precede_the_waiting_ones() -> None:
    harness, _ = with_shared_job(3)
    harness.add()
    harness.jobs[-1].finish(count=1)
    harness.advance(0)
    assert harness.jobs[-1].numbers == [3, 4, 5]


def test_value_of_a_call_whose_job_has_failed_travels_with_its_dependent_call() -> None:
    harness = Harness()
    needed = harness.submit(1)
    content = Content(bytes(INLINE_BYTES_MAX + 1), Source(SimpleNamespace(drop=id), "artifacts", job_id=0))
    harness.jobs[0].deliver([Outcome([1], None, 0.001, content)])
    harness.submit(1, "g", needed)
    assert harness.jobs[-1].needs == [[content.data]]


def test_wait_returns_a_cancelled_future() -> None:
    future = Harness().add()
    future.cancel()
    assert concurrent.futures.wait([future], timeout=0).done == {future}


def test_report_of_a_slow_call_omits_results_in_files_and_survives_a_redirected_stderr(tmp_path: Path) -> None:
    def exhaust_budget() -> None:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        (timer,) = (thread for thread in threading.enumerate() if isinstance(thread, threading.Timer))
        timer.function()

    with start_worker(tmp_path, [(abs, -1), (bytes, 2 << 20), (abs, -2), (exhaust_budget,)], 3600) as process:
        assert budget.REPORT in process.communicate()[1]
    reports = []
    show_live((tmp_path / layout.LIVE).read_bytes(), lambda *report: reports.append(report))
    ((started, records),) = reports
    assert (started, [outcome.values for outcome in payload.decode_results(records)[0]]) == (4, [[1]])


def test_call_of_a_shared_job_is_unaffected_by_the_directory_and_the_warnings_of_earlier_ones(tmp_path: Path) -> None:
    def call() -> str:
        directory = os.getcwd()
        os.chdir("/")
        warnings.warn("again", stacklevel=2)
        return directory

    with start_worker(tmp_path, [(call,), (call,)], 3600) as process:
        process.communicate()
    outcomes, _ = payload.decode_results((tmp_path / layout.RESULT).read_bytes())
    assert [(outcome.values, len(outcome.events.warnings)) for outcome in outcomes] == [([str(tmp_path)], 1)] * 2


def test_failed_call_frees_its_arguments_without_the_collector(tmp_path: Path) -> None:
    def fail(argument: set[int]) -> None:
        gc.disable()
        sys.argument = weakref.ref(argument)
        raise KeyError

    with start_worker(tmp_path, [(fail, {1}), (lambda: sys.argument() is None,)], 3600) as process:
        process.communicate()
    (_, outcome), _ = payload.decode_results((tmp_path / layout.RESULT).read_bytes())
    assert outcome.values == [True]


def test_initializer_runs_once_and_keeps_a_variable_that_it_has_set_to_the_same_value(tmp_path: Path) -> None:
    source = """
RATE, LIMITS = 1, [float("nan")]
def set_up():
    global RATE
    RATE = 1
    LIMITS.append(0)
def call():
    LIMITS[1] += 1
    return RATE, LIMITS[1]
"""
    exec(source, script := {"__name__": "__main__"})
    (tmp_path / layout.DIRECTORY).mkdir()
    (tmp_path / layout.INITIALIZER).write_bytes(pickling.dumps((script["set_up"], (), {})))
    script["RATE"] = 5
    with start_worker(tmp_path, [(script["call"],)] * 2, 3600) as process:
        process.communicate()
    outcomes, _ = payload.decode_results((tmp_path / layout.RESULT).read_bytes())
    assert [outcome.values for outcome in outcomes] == [[(1, 1)], [(1, 2)]]


def test_calls_after_an_initializer_have_its_class_attributes_and_the_clients_later_changes(tmp_path: Path) -> None:
    source = """
from types import SimpleNamespace
POINTS = [SimpleNamespace(x=0) for _ in range(9)]
class State: model = None
def set_up(): State.model = len(POINTS)
def call(): return State.model, POINTS[-1].x
"""
    exec(source, script := {"__name__": "__main__"})
    (tmp_path / layout.DIRECTORY).mkdir()
    (tmp_path / layout.INITIALIZER).write_bytes(pickling.dumps((script["set_up"], (), {})))
    script["POINTS"][-1].x = 5
    with start_worker(tmp_path, [(script["call"],)] * 2, 3600) as process:
        process.communicate()
    outcomes, _ = payload.decode_results((tmp_path / layout.RESULT).read_bytes())
    assert [outcome.values for outcome in outcomes] == [[(9, 5)]] * 2


def test_call_that_only_an_earlier_attempt_of_its_job_has_started_gets_the_id_of_its_new_job() -> None:
    harness, futures = with_shared_job(3)
    job = harness.jobs[-1]
    _Progress(harness.queue, job.shipment).deliver_early(2, b"")
    job.finish(count=1)
    harness.advance(HOLD_S)
    (repeated,) = (later for later in harness.jobs[PROBES + 1 :] if 3 in later.numbers)
    repeated.finish()
    assert futures[1].job is repeated


def test_lost_input_of_a_call_with_a_failed_input_is_not_computed_again() -> None:
    harness = Harness()
    harness.queue.repetitions_max = 1
    failed, lost = harness.submit(2)
    source = Source(SimpleNamespace(drop=id, values=set(), is_eager=False), "artifacts", "digest")
    harness.jobs[0].deliver([Outcome([], KeyError())])
    harness.jobs[1].deliver([Outcome([], None, 0.001, Content(b"", source, "large"))])
    source.digest = ""
    (dependent,) = harness.submit(1, "g", [failed, lost])
    assert (type(dependent.exception(0)), harness.advance(HOLD_S)) == (fofoca.DependencyFailed, [1, 1])


def test_path_in_a_result_arrives_on_a_system_without_posix_paths(monkeypatch: pytest.MonkeyPatch) -> None:
    record = pickle.dumps((pickle.dumps([Path("out/model")]), b"", "", 0.5))
    monkeypatch.setattr(pickling, "Path", PureWindowsPath)
    assert payload.decode_results(record)[0][0].values == [PureWindowsPath("out/model")]


def test_initializer_notices_a_change_of_any_object_in_a_list() -> None:
    def summary(changed: int) -> object:
        return _comparable([SimpleNamespace(x=number == changed) for number in range(50)])

    assert summary(0) == summary(0)
    assert len(set(map(summary, range(50)))) == 50
