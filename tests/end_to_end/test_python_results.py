"""Large results of Python calls, in a lab of plain processes."""

import asyncio
import contextlib
import gc
import json
import os
import pickle
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import dask.bag
import pytest
import trio

import fofoca as library
from fofoca.functions import sources
from fofoca.functions.driver import graph
from fofoca.functions.session import Session
from fofoca.functions.transfers import WorkerFiles
from fofoca.functions.watcher import Watcher
from fofoca.routes import API
from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.test_python_client import publish_wheel

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:The state of the warm worker")]
SIZE = 3 << 20
MODES = pytest.mark.parametrize("keep_warm", [None, "1m"])


@pytest.fixture(scope="module")
def client(fofoca: CommandLine) -> Iterator[library.Client]:
    fofoca.ok("lab", "up", "--nodes", 2, "--runtime", "process", "--cpu", 1)
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("FOFOCA_")]:
            patch.delenv(name)
        patch.setenv("FOFOCA_LAB", fofoca.lab)
        yield library.Client()


@pytest.fixture
def downloads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the archives that this process has downloaded."""
    names = []
    save = sources._save
    monkeypatch.setattr(sources, "_save", lambda source, chunks: (save(source, chunks), names.append(source.name)))
    return names


def stored(client: library.Client) -> set[str]:
    return {row["digest"] for row in client.request("GET", "/v1/files")}


def on_both_workers(pool: library.Executor, directory: Path) -> list[library.Future[bytes]]:
    def produce(number):
        (directory / str(number)).touch()
        while len(os.listdir(directory)) < 2:
            os.sched_yield()
        return bytes([number]) * SIZE

    return [pool.submit(produce, number) for number in range(2)]


@MODES
def test_large_values_move_between_nodes_and_are_downloaded_at_shutdown(client, downloads, tmp_path, keep_warm):
    with library.Executor(client, cpu=0.75, keep_warm=keep_warm) as pool:
        parts = on_both_workers(pool, tmp_path)
        assert pool.submit(lambda values: [sum(value) for value in values], parts).result() == [0, SIZE]
        assert not downloads
        del parts[0]
    assert len(downloads) == 1
    assert parts[0].result() == b"\1" * SIZE
    assert len(downloads) == 1


@MODES
def test_value_that_is_left_in_the_cluster_serves_another_executor(client, downloads, keep_warm):
    with library.Executor(client, cpu=0.1, keep_warm=keep_warm, fetch_results=False) as pool:
        future = pool.submit(bytes, SIZE)
    with library.Executor(client, cpu=0.1, keep_warm="1m") as pool:
        assert pool.submit(len, future).result() == SIZE
    assert not downloads
    assert future.result() == bytes(SIZE)


def test_call_can_modify_a_mapped_buffer_without_affecting_other_calls(client):
    class Array:
        def __reduce_ex__(self, protocol):
            return memoryview, (pickle.PickleBuffer(bytearray(3 * SIZE + 1)),)

    def increment(arrays):
        arrays[1][-1] += 1
        return arrays[0][-1], arrays[1][-1]

    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1m") as pool:
        arrays = pool.submit(lambda: (Array(), Array()))
        assert [pool.submit(increment, arrays).result() for _ in range(2)] == [(0, 1)] * 2
    assert [bytes(array) for array in arrays.result()] == [bytes(3 * SIZE + 1)] * 2


def test_release_waits_for_dependent_calls_and_spares_artifacts(client):
    with library.Executor(client, cpu=0.1) as pool, library.Executor(client, cpu=0.1, artifacts=["*.txt"]) as other:
        future = pool.submit(bytes, SIZE)
        length = pool.submit(len, future)
        future.release()
        with_artifact = other.submit(lambda: Path("a.txt").write_text("a"))
        assert (length.result(), with_artifact.result()) == (SIZE, 1)
        with_artifact.release()
        assert future.job.tasks()[0].artifacts not in stored(client)
        assert with_artifact.job.tasks()[0].artifacts in stored(client)
        for released in (future, pool.submit(len, future)):
            with pytest.raises(library.ResultLost, match="released"):
                released.result()


@pytest.mark.parametrize("method", ["submit", "map"])
def test_result_waits_for_the_delayed_result_of_its_input(client, monkeypatch, method):
    def deliver(watcher, job_id, index, outcomes):
        if outcomes[0].content.member:
            eventually("the dependent result has arrived", lambda: reported)
        return original_deliver(watcher, job_id, index, outcomes)

    def report(*arguments):
        original_report(*arguments)
        reported.append(True)

    reported, original_deliver, original_report = [], Watcher._with_files, graph.report
    monkeypatch.setattr(Watcher, "_with_files", deliver)
    monkeypatch.setattr(graph, "report", report)
    with library.Executor(client, cpu=0.1, fetch_results=False) as pool:
        future = pool.submit(bytes, SIZE)
        (length,) = pool.map(len, [future]) if method == "map" else [pool.submit(len, future).result()]
    assert length == SIZE
    assert future._call.value.content.source.is_expendable


def test_only_delivered_results_and_arguments_of_successful_calls_become_expendable(client, monkeypatch):
    def mark(body):
        dropped.update(body["digests"])
        return original(body)

    dropped, original = set(), sources.API.mark_files_expendable
    monkeypatch.setattr(sources.API, "mark_files_expendable", mark)
    with library.Executor(client, cpu=0.1, fetch_results=False) as pool:
        futures = {name: pool.submit(os.urandom, SIZE) for name in ("unread", "read", "passed on")}
        live = pool.submit(len, futures["passed on"])
        assert (live.result(), len(futures["read"].result())) == (SIZE, SIZE)
        digests = {name: future.job.tasks()[0].artifacts for name, future in futures.items()}
        for name, function, size in (("failed", abs, 4 << 20), ("succeeded", len, 5 << 20)):
            futures[name] = pool.submit(function, os.urandom(size))
            rows = client.request("GET", "/v1/files")
            (digests[name],) = (row["digest"] for row in rows if 0 < row["size_bytes"] - size < 1 << 16)
    futures.clear()
    expected = {digests["read"], digests["passed on"], digests["succeeded"]}
    eventually("the archives are dropped", lambda: gc.collect() >= 0 and dropped >= expected)
    pool._jobs.watcher.sources.report_drops()
    assert dropped & set(digests.values()) == expected


def test_value_of_a_lost_worker_is_computed_again_from_dropped_inputs(client, monkeypatch):
    monkeypatch.setattr("fofoca.functions.transfers.RETRY_S", 0.0)
    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1m") as pool:
        doubled = pool.submit(lambda data: data * 2, pool.submit(bytes, SIZE))
        assert doubled.exception() is None
        doubled.job.cancel()
        doubled.job.wait()
        with pytest.warns(library.ClusterWarning, match="finished call \\d+ of (bytes|lambda) runs again"):
            assert pool.submit(len, doubled).result() == 2 * SIZE
        assert doubled.result() == bytes(2 * SIZE)


def test_call_fails_only_if_it_waits_for_a_job_that_its_home_has_lost(client, monkeypatch):
    monkeypatch.setattr("fofoca.functions.job_inputs.CHECK_S", 0.0)
    monkeypatch.setattr("fofoca.functions.watcher.RESYNC_S", 0.0)
    lost = client.submit(["true"], hold=True)
    get_job = API.get_job
    with library.Executor(client, cpu=0.1) as pool, contextlib.ExitStack() as cleanup:
        cleanup.callback(lambda: (monkeypatch.undo(), lost.cancel()))
        argument = pool.submit(bytes, SIZE)
        assert argument.exception() is None
        hidden = (lost.id, argument.job.id)
        monkeypatch.setattr(API, "get_job", lambda id_, **query: get_job(999_001 if id_ in hidden else id_, **query))
        held = pool.with_options(hold=True).submit(len, argument)
        cleanup.callback(held.cancel)
        assert held.job.status().state == "pending"
        ordered = pool.with_options(fields={"queueing": {"after": [{"kind": "afterok", "job": lost.id}]}}).submit(
            abs, -1
        )
        cleanup.callback(ordered.cancel)
        argument._call.value.content.source.job_id = lost.id
        error = pool.submit(len, argument).exception(timeout=100)
        assert (type(error), error.job_id, error.state) == (library.DependencyFailed, lost.id, "lost")
        held.job.release()
        assert held.result() == SIZE
        lost.release()
        assert ordered.result() == 1


def test_value_is_read_although_the_home_of_its_worker_has_just_restarted(client, monkeypatch):
    def refuse(files, request):
        if "/exec" in request.target and next(refusals, False):
            client.job(999_001).status()  # Raises NotFound, as the home does until it has the task's status.
        return original(files, request)

    refusals, original = iter([True] * 3), WorkerFiles._call
    monkeypatch.setattr(WorkerFiles, "_call", refuse)
    with library.Executor(client, cpu=0.1, keep_warm="1m") as pool:
        future = pool.submit(bytes, SIZE)
        assert future.result() == bytes(SIZE)
    assert (list(refusals), future._call.value.repetitions) == ([], 0)


@pytest.mark.parametrize("method", ["submit", "map"])
def test_value_arrives_although_the_home_of_its_worker_has_failed(client, monkeypatch, downloads, method):
    def refuse(*_):
        raise library.ClientError("The job's home node is unreachable.")

    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1m") as pool:
        with monkeypatch.context() as patch:
            patch.setattr(WorkerFiles, "_call", refuse)
            with pytest.warns(library.ClusterWarning, match="finished call"):
                (value,) = pool.map(bytes, [SIZE]) if method == "map" else [pool.submit(bytes, SIZE).result()]
        assert (value, downloads) == (bytes(SIZE), [])
        assert pool.submit(bytes, SIZE).result() == value
        assert len(downloads) == 1, "Later values stay on the worker again."


@pytest.mark.parametrize("route", ["peers", "agents"])
def test_values_move_between_workers_without_the_client(client, downloads, monkeypatch, tmp_path, route):
    fed, receive = [], WorkerFiles.receive
    monkeypatch.setattr(WorkerFiles, "receive", lambda *arguments: fed.append(receive(*arguments)))
    if route == "agents":
        monkeypatch.setattr(Session, "_address", lambda *_: "")
    with library.Executor(client, cpu=0.75, keep_warm="1m", fetch_results=False) as pool:
        parts = on_both_workers(pool, tmp_path)
        assert pool.submit(lambda values: sum(map(sum, values)), parts).result() == SIZE
        del parts
    assert (len(fed), downloads) == (route == "agents", [])


def test_warm_values_reach_jobs_without_the_client(client, downloads):
    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1m", fetch_results=False) as pool:
        parts = [pool.submit(lambda n: pickle.PickleBuffer(bytearray([n]) * 3 * SIZE), n) for n in range(3)]
        durable = pool.with_options(keep_warm=None)
        assert durable.submit(lambda values: [value[-1] for value in values], parts).result() == [0, 1, 2]
        assert list(durable.map(len, parts[:2])) == [3 * SIZE] * 2
    assert not downloads


@pytest.mark.parametrize("size", [100 << 10, SIZE])
def test_changing_a_returned_object_changes_no_later_call(client, size):
    with library.Executor(client, cpu=0.1, keep_warm="1m") as pool:
        future = pool.submit(bytearray, size)
        future.result()[0] = 7
    for keep_warm in (None, "1m"):
        with library.Executor(client, cpu=0.1, keep_warm=keep_warm) as pool:
            assert pool.submit(sum, future).result() == 0


@pytest.mark.parametrize("event", ["cancel", "crash", "time limit"])
def test_finished_call_does_not_run_again_because_of_another_call(client, tmp_path, event):
    def produce():
        with open(tmp_path / "runs", "a") as file:
            file.write(".")
        return bytes(SIZE)

    def disturb():
        if not (tmp_path / "disturbed").exists():
            (tmp_path / "disturbed").touch()
            os._exit(3) if event == "crash" else signal.pause()

    time = 4 if event == "time limit" else None
    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1m", time=time) as pool:
        first, other = pool.submit(produce), pool.submit(disturb)
        eventually("the other call runs", (tmp_path / "disturbed").exists)
        assert other.cancel() if event == "cancel" else other.exception() is None
        first.job.wait()
        assert first.result() == bytes(SIZE)
    assert (tmp_path / "runs").read_text() == "."


@pytest.mark.parametrize("moment", ["idle", "reading", "unread", "batch"])
def test_no_finished_call_runs_again_after_the_session_of_a_silent_client_has_expired(
    client, tmp_path, monkeypatch, moment
):
    def produce(name):
        with open(tmp_path / "runs", "a") as file:
            file.write(name)
        if (tmp_path / "runs").read_text() == "abc":
            signal.pause()
        return name.encode() * SIZE

    def expire(session):
        """End the session as its node does after the client's silence."""
        sessions.clear()
        session._cluster.agents().remove_session(session._id)
        client.job(session._job_id).wait()

    def poll_late(session, wait_s):
        if sessions and session.has_unfinished_call:
            request = session._output.request(0).target
            eventually("a call has responded", lambda: session._cluster.agents().request("GET", request).body)
            eventually("the last call has started", lambda: (tmp_path / "runs").read_text() == runs[:3])
            expire(session)
        poll(session, wait_s)

    poll, runs = Session._poll, {"batch": "abcc", "unread": "ab"}.get(moment, "a")
    before = stored(client)
    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1m") as pool:
        first = pool.submit(produce, "a")
        assert first.exception() is None
        sessions = [worker.session for worker in pool._warm.queue.workers]
        if moment in ("idle", "reading"):
            expire(sessions[0])
        else:
            monkeypatch.setattr(Session, "_poll", poll_late)
            names = "bc" if moment == "batch" else "b"
            assert [value[:1].decode() for value in pool.map(produce, names, chunksize=2)] == list(names)
        if moment != "reading":
            assert pool.submit(len, first).result() == SIZE
        assert first.result() == b"a" * SIZE
    assert (tmp_path / "runs").read_text() == runs
    assert first.job.tasks()[0].artifacts not in stored(client) - before


def test_worker_that_its_client_stops_stores_no_artifacts(client):
    with library.Executor(client, cpu=0.1, keep_warm="1m") as pool:
        future = pool.submit(bytes, SIZE)
    assert (future.job.wait().state, future.job.tasks()[0].artifacts) == ("succeeded", "")


def test_crash_in_a_warm_batch_repeats_no_finished_call(client, tmp_path):
    def call(number):
        with open(tmp_path / "runs", "a") as file:
            file.write(str(number))
        return bytes([number]) * SIZE if number != 2 else os._exit(1)

    with library.Executor(client, cpu=0.1, parallelism=1, keep_warm="1m") as pool:
        values = list(pool.map(call, range(4), chunksize=4, return_exceptions=True))
    assert [getattr(value, "state", None) or value[-1] for value in values] == [0, 1, "failed", 3]
    assert (tmp_path / "runs").read_text() == "012223"


@MODES
def test_dask_shuffle_gives_the_local_answer_or_names_the_setting(client, tmp_path, keep_warm):
    def group_sizes(scheduler):
        groups = dask.bag.from_sequence(range(40), npartitions=2).groupby(lambda number: number % 3)
        return sorted(groups.map(lambda group: (group[0], sum(group[1]))).compute(scheduler=scheduler))

    with library.Executor(client, cpu=0.25, parallelism=2, keep_warm=keep_warm, accept_risks="lost-files") as pool:
        with dask.config.set({"dataframe.shuffle.method": "tasks"}):
            assert group_sizes(pool) == group_sizes("sync")
        # These tasks share the host's file system, except for their work directories.
        for directory in (str(tmp_path), "."):
            with dask.config.set(temporary_directory=directory), contextlib.chdir(tmp_path):
                try:
                    assert group_sizes(pool) == group_sizes("sync")
                except RuntimeError as error:
                    assert (directory, "dataframe.shuffle.method" in str(error)) == (".", True)  # noqa: PT017


def test_values_pass_through_the_client_if_the_agents_cannot_copy_them(client, downloads, monkeypatch, tmp_path):
    def refuse(*_):
        raise library.NotFound(404, {})

    monkeypatch.setattr(Session, "_address", lambda *_: "")
    monkeypatch.setattr(WorkerFiles, "receive", refuse)
    monkeypatch.setattr(WorkerFiles, "store", refuse)
    with library.Executor(client, cpu=0.75, keep_warm="1m", fetch_results=False) as pool:
        parts = on_both_workers(pool, tmp_path)
        assert pool.submit(lambda values: sum(map(sum, values)), parts).result() == SIZE
        assert len(downloads) == 1
    assert [len(part.result()) for part in parts] == [SIZE, SIZE]


def test_futures_can_be_awaited_and_failed_dependency_has_its_cause(client, tmp_path):
    async def length(future):
        return len(await future)

    with library.Executor(client, cpu=0.1) as pool:
        assert asyncio.run(length(pool.submit(bytes, SIZE))) == trio.run(length, pool.submit(bytes, SIZE)) == SIZE
        os.mkfifo(gate := tmp_path / "gate")
        failing = pool.submit(lambda: 1 / len(gate.read_text()))
        dependent = pool.submit(abs, failing)
        assert dependent.job.status().state == "pending"
        gate.write_text("")
        assert isinstance(dependent.exception().__cause__, ZeroDivisionError)
        assert repr(failing) == f"<fofoca.Future job={failing.id} state=finished raised ZeroDivisionError>"


def test_corrected_workflow_repeats_its_edited_step_and_builds_its_packages(client, fofoca, tmp_path):
    path = tmp_path / "pipeline.toml"
    template = """
        [defaults]
        cpu = 0.1
        env = {{ PATH = "{path}" }}
        [jobs.prepare]
        command = "echo 7 > n"
        artifacts = ["n"]
        [jobs.fit]
        needs = ["prepare"]
        array = "0-1"
        command = "cp n out; {fit}"
        artifacts = ["out"]
        [jobs.report]
        needs = ["fit"]
        command = "python3 -c 'import demo' && cat fit/*/out"
        pip = "requirements.txt"
    """.replace("{path}", f"{Path(sys.executable).parent}:/usr/bin:/bin")
    publish_wheel(tmp_path / "index", "demo", "1", "")
    (tmp_path / "requirements.txt").write_text(f"--index-url {(tmp_path / 'index').as_uri()}\ndemo\n")
    path.write_text(template.format(fit="exit $FOFOCA_TASK_INDEX"))
    jobs = client.submit_workflow(path)
    assert jobs["report"].wait().state == "cancelled"
    path.write_text(template.format(fit="echo fixed >> out"))
    ids = json.loads(fofoca.ok("submit", "--file", path, "--rerun", jobs["fit"].id, "--json").out)
    assert list(ids) == ["fit", "report"]
    report = client.job(ids["report"])
    assert (report.wait().state, report.logs().split()) == ("succeeded", ["7", "fixed", "7", "fixed"])


def test_lost_result_of_a_job_is_computed_again_only_with_retries(client):
    with library.Executor(client, cpu=0.1, fetch_results=False) as pool:
        retried = pool.with_options(retries=1)
        argument = retried.submit(bytes, SIZE + 1)
        futures = [pool.submit(bytes, SIZE), retried.submit(lambda data: data * 2, argument)]
        for future in futures:
            assert future.exception() is None
            pool.attach(future.id).release()
            eventually("the result is deleted", lambda: future.job.tasks()[0].artifacts not in stored(client))  # noqa: B023
        for lost in (futures[0], pool.attach(futures[0].id)):
            with pytest.raises(library.ResultLost):
                lost.result()
        with pytest.warns(library.ClusterWarning, match="runs again"):
            assert futures[1].result() == bytes(2 * SIZE + 2)
