"""The requests of an executor to simulated agents. The test runs its threads, and no task runs its calls."""

import gc
import pickle
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import fofoca
from fofoca.archives import pack_bytes
from fofoca.errors import AgentUnreachable, ClientError, NotFound
from fofoca.files import upload_archive
from fofoca.functions import job_inputs, sources, warm_pool
from fofoca.functions.driver import event, graph
from fofoca.functions.future import Future
from fofoca.functions.jobs import UPLOADS_MAX
from fofoca.functions.machine.job_queue import PROBES
from fofoca.functions.machine.model import Content, Outcome, Source, Worker
from fofoca.functions.session import WorkerExited
from fofoca.functions.transfers import SavedFiles, WorkerFiles
from fofoca.functions.worker import layout
from node.containers.runtime.session_holder import READ
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.commands.test_directory_copies import work_directory
from tests.simulation.edges.programs import SessionHolders

MISSING = "sha256:" + "0" * 64
LARGE = 1 << 20


class Program:
    """A user's program, whose threads wait until `run_threads`."""

    def __init__(self) -> None:
        self.executors: list[fofoca.Executor] = []
        self.threads: list[threading.Thread] = []

    def executor(self, shell: Shell, **options: Any) -> fofoca.Executor:
        shell.start_cluster([HostSpec()])
        self.executors.append(fofoca.Executor(shell.client(retry_timeout=0), image=IMAGE, parallelism=1, **options))
        return self.executors[-1]

    def run_threads(self, function_name: str) -> None:
        for thread in [thread for thread in self.threads if thread._target.__name__ == function_name]:
            self.threads.remove(thread)
            thread.run()


@pytest.fixture
def program(monkeypatch: pytest.MonkeyPatch) -> Iterator[Program]:
    program = Program()
    monkeypatch.setattr(threading.Thread, "start", lambda thread: program.threads.append(thread))
    monkeypatch.setattr(sources, "_thread", SimpleNamespace(start_new_thread=lambda *_: None))
    yield program
    for pool in program.executors:  # As in a forked child, the exit and the collector then send no requests.
        pool._pid = pool._jobs.watcher.sources.pid = 0
        if pool._warm is not None:
            pool._warm.pid = 0


def dispatch(pool: fofoca.Executor) -> None:
    while pool._dispatcher._step():
        pass


def is_expendable(shell: Shell, digest: str) -> bool:
    (path,) = Path(shell.cluster.hosts["n1"].data_dir).glob(f"files/*/{digest.partition(':')[2]}")
    return not path.stat().st_mode & 0o200


def large_result(source: Source, member: str) -> Future[Any]:
    future = Future[Any]()
    with event():
        graph.finish(future._call, Outcome([], content=Content(b"", source, member)))
    return future


@with_shell
def test_task_has_the_clients_time_zone_and_is_not_process_1(shell: Shell, program: Program, monkeypatch) -> None:
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    pool = program.executor(shell)
    future = pool.submit(abs, -1)
    dispatch(pool)
    shell.advance(5)
    (run,) = shell.running(future.job.id)
    assert (dict(run.spec.env).get("TZ"), run.spec.first) == ("Asia/Tokyo", False)


@with_shell
def test_call_gets_the_uploads_as_they_were_at_its_submission(shell: Shell, program: Program, monkeypatch) -> None:
    monkeypatch.chdir(shell.home)
    pool = program.executor(shell, upload="data")
    Path("data").write_text("submitted")
    future = pool.submit(abs, -1)
    Path("data").write_text("later")
    dispatch(pool)
    assert (work_directory(shell, future.job.id) / "data").read_text() == "submitted"


@with_shell
def test_upload_can_evict_a_dropped_argument_but_not_that_of_the_initializer(shell: Shell, program: Program) -> None:
    pool = program.executor(shell, initializer=len, initargs=[bytes(LARGE)])
    pool.submit(abs, -1)
    kept = pool._jobs._common_uploads[0]
    pool.put(b"1" * LARGE)
    (dropped,) = {file["digest"] for file in shell.api().list_files().json() if file["size_bytes"] > LARGE} - {kept}
    gc.collect()
    pool.put(b"2" * LARGE)
    assert (is_expendable(shell, dropped), is_expendable(shell, kept)) == (True, False)


@with_shell
def test_call_can_need_more_large_results_than_a_job_has_uploads(shell: Shell, program: Program, tmp_path) -> None:
    pool = program.executor(shell)
    inputs = []
    for number in range(UPLOADS_MAX):
        archive = pack_bytes({(member := f"{layout.OBJECTS}/{number}"): pickle.dumps([number])})
        source = pool._jobs.watcher.sources.new(digest=upload_archive(shell.api(), archive))
        inputs.append(large_result(source, member))
    future = pool.submit(sum, inputs)
    dispatch(pool)
    assert not future.done(), future.exception()


@with_shell
def test_worker_starts_although_its_calls_have_more_objects_than_a_job_has_uploads(shell: Shell, program: Program):
    jobs = program.executor(shell, keep_warm=1)._jobs
    blobs = [jobs.objects.add(memoryview(b"%d" % number), True) for number in range(UPLOADS_MAX)]
    job, included = jobs.submit_worker(blobs)
    assert job.state in ("pending", "running")
    assert included == blobs[:-1]


@with_shell
def test_input_that_is_found_to_be_lost_during_a_submission_is_computed_again(shell: Shell, program: Program) -> None:
    pool = program.executor(shell, retries=1)
    needed = pool.submit(bytes, LARGE)
    dispatch(pool)
    content = Content(b"", pool._jobs.watcher.sources.new(digest=MISSING), "large")
    with event():
        pool._dispatcher.queue.finished(*pool._dispatcher.queue.shipments, [Outcome([], None, 1, content)])
    dependent = pool.submit(len, needed)
    with pytest.warns(fofoca.ClusterWarning, match="runs again"):
        dispatch(pool)
    assert not dependent.done()


@with_shell
def test_lost_input_of_a_map_fails_only_its_own_batch(shell: Shell, program: Program) -> None:
    pool = program.executor(shell)
    lost = large_result(pool._jobs.watcher.sources.new(digest=MISSING), "large")
    results = pool.map(len, [lost, "text"], chunksize=1, return_exceptions=True)
    assert isinstance(next(results), ClientError)
    assert not results._batches[-1].future.done()


@pytest.mark.parametrize("has_artifacts", [False, True])
@with_shell
def test_rerun_of_a_batch_does_not_receive_the_files_of_failed_calls(shell: Shell, program: Program, has_artifacts):
    pool = program.executor(shell, retries=1, **{"artifacts": "out"} if has_artifacts else {})
    assert pool._jobs.batch_fields(2, shares_state=False)["files"].get("resume_reruns", False) != has_artifacts


@with_shell
def test_batch_requests_no_time_that_makes_it_wait_for_a_reservation(shell: Shell, program: Program) -> None:
    pool = program.executor(shell, time=600)
    shell.output("fofoca node reserve course --nodes n1 --start now+30minutes --for 1h --user ben")
    job = pool.map(abs, range(8), chunksize=8).job
    shell.advance(5)
    assert job.state == "running"


@with_shell
def test_interrupt_cancels_a_dependent_job_before_its_input(shell: Shell, program: Program, monkeypatch) -> None:
    pool = program.executor(shell)
    needed = pool.submit(abs, -1)
    dependent = pool.submit(abs, needed)
    dispatch(pool)
    states, cancel = [], fofoca.Job.cancel
    monkeypatch.setattr(fofoca.Job, "cancel", lambda job: states.append(dependent.job.state) or cancel(job))
    pool.__exit__(KeyboardInterrupt, KeyboardInterrupt(), None)
    assert states == ["pending", "cancelled"]


@with_shell
def test_futures_fail_if_the_cluster_becomes_unreachable(shell: Shell, program: Program) -> None:
    pool = program.executor(shell)
    submitted = pool.map_futures(abs, range(PROBES))
    assert all(pool._dispatcher._step() for _ in submitted)
    shell.cluster.hosts["n1"].power_cut()
    waiting = pool.submit(len, "")
    dispatch(pool)
    program.run_threads("_read_stale")
    program.run_threads("_follow")
    assert all(isinstance(future.exception(0), AgentUnreachable) for future in (*submitted, waiting))


@with_shell
def test_call_keeps_waiting_for_an_input_whose_home_is_unreachable(shell: Shell, program: Program) -> None:
    pool = program.executor(shell)
    dependent = pool.submit(abs, pool.submit(abs, -1))
    dispatch(pool)
    status = dependent.job.status()
    shell.cluster.hosts["n1"].crash()
    shell.advance(job_inputs.CHECK_S + 1)
    pool._jobs.run(pool._jobs.watcher.inputs.cancel_if_lost(status, ()))
    shell.start_hosts("n1")
    assert dependent.job.state == "pending"


@with_shell
def test_result_that_overtakes_the_start_of_its_task_is_not_retained(shell: Shell, program: Program) -> None:
    class Receiver:
        def mark_started(self) -> None:
            receivers.clear()  # Another thread delivers the result.

    receivers = {0: Receiver()}
    reference = weakref.ref(receivers[0])
    program.executor(shell)._jobs.watcher._mark_started(1001, 0, receivers)
    assert reference() is None


@with_shell
def test_pending_worker_does_not_retain_the_arguments_of_a_cancelled_call(shell: Shell, program: Program, monkeypatch):
    def cancel_call(_seconds: float) -> None:
        futures.pop().cancel()
        gc.collect()
        retained.append(blob())

    pool = program.executor(shell, keep_warm=1, cpu=900)
    futures, retained = [pool.submit(len, pool.put("text"))], []
    (blob,) = map(weakref.ref, futures[0]._call.work.blobs)
    monkeypatch.setattr(warm_pool, "time", SimpleNamespace(sleep=cancel_call))
    with pytest.warns(fofoca.ClusterWarning, match="insufficient cpu"):
        program.run_threads("_run")
    assert retained == [None]


def busy_worker(pool: fofoca.Executor, job_id: int, **session: object) -> Worker:
    """Return the worker of the executor's only call, which has had earlier calls in this job."""
    (worker,) = pool._warm.queue.workers
    worker.job, worker.session, worker.has_state = pool.client.job(job_id), SimpleNamespace(**session), True
    with event():
        assert pool._warm.queue.next_step(worker, 0.0) is worker.call
    return worker


@with_shell
def test_crash_of_a_used_worker_is_reported_without_the_output_of_earlier_calls(shell: Shell, program: Program) -> None:
    pool = program.executor(shell, keep_warm=1)
    future = pool.submit(abs, -1)
    future._call.losses = 2
    job = shell.submit("stubborn")
    shell.finish(job, exit_code=3)
    output = shell.wait_for_task(job, "failed")["result"]["last_lines"].strip()
    files = WorkerFiles(pool._jobs.operations.cluster, job, 1)
    pool._warm._recover(busy_worker(pool, job, has_held_results=True, files=files), WorkerExited())
    assert "left no result" in str(future.exception(0))
    assert output not in str(future.exception(0))


@with_shell
def test_call_gets_another_worker_if_the_results_of_an_expired_session_are_unreachable(shell: Shell, program: Program):
    pool = program.executor(shell, keep_warm=1)
    future = pool.submit(abs, -1)
    saved = SavedFiles(pool._jobs.operations.cluster, 7001, 1)
    pool._warm._recover(busy_worker(pool, 7001, has_unfinished_call=False, saved=saved), NotFound(404, {}))
    assert list(pool._warm.queue.backlog) == [future._call]


@with_shell
def test_saved_results_arrive_although_their_archive_cannot_be_removed(shell: Shell, program: Program, monkeypatch):
    cluster = program.executor(shell)._jobs.operations.cluster
    digest = upload_archive(shell.api(), pack_bytes({f"{layout.SAVED}/value": b"result"}))
    shell.api().submit_job({"name": "reader", "argv": ["serve"], "image": IMAGE, "files": {"uploads": [digest]}})
    saved = SavedFiles(cluster, 1001, 1)
    monkeypatch.setattr(saved, "_digest", lambda: digest)
    assert Path(saved.path("value")).read_bytes() == b"result"
    saved.close()


@with_shell
def test_copy_to_a_worker_fails_if_its_command_does(shell: Shell, program: Program, monkeypatch) -> None:
    async def fill_disk(holders: SessionHolders, *arguments: Any, **options: Any) -> tuple[int, bytes, bytes]:
        response = await request(holders, *arguments, **options)
        return (1, b"", b"No space left") if READ in (*arguments, options.get("kind")) else response

    cluster = program.executor(shell)._jobs.operations.cluster
    job = shell.submit("serve")
    shell.wait_for_task(job, "running")
    request = SessionHolders.request
    monkeypatch.setattr(SessionHolders, "request", fill_disk)
    with pytest.raises(ClientError, match="No space left"):
        WorkerFiles(cluster, job, 1).write("value", [b"result"])


@with_shell
def test_finished_transfer_succeeds_although_its_session_cannot_be_removed(shell: Shell, program: Program) -> None:
    cluster = program.executor(shell)._jobs.operations.cluster
    job = shell.submit("serve")
    shell.wait_for_task(job, "running")
    with WorkerFiles(cluster, job, 1).reader("value") as session:
        shell.cluster.hosts["n1"].crash()
    assert session


@with_shell
def test_discarded_error_of_a_variant_is_raised_after_all_have_shut_down(shell: Shell, program: Program) -> None:
    pool = program.executor(shell)
    first, second = pool.with_options(cpu=1), pool.with_options(cpu=2)
    program.executors += [first, second]
    first._jobs.unread.add(Program(), FileNotFoundError("data.csv"))
    with pytest.raises(FileNotFoundError, match=r"data\.csv"):
        pool.shutdown()
    with pytest.raises(RuntimeError, match="after shutdown"):
        second.submit(abs, -1)
