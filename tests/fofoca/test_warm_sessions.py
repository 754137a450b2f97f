"""The client's session with a real warm worker. Pipes take the place of the agents."""

import os
import signal
import threading
import weakref
from types import SimpleNamespace

import pytest

import fofoca
from fofoca.errors import NotFound
from fofoca.functions import session as sessions
from fofoca.functions import sources
from fofoca.functions.driver import event
from fofoca.functions.session import Session, WorkerYielded
from fofoca.functions.warm_pool import WarmPool
from tests.fofoca.test_warm_worker import Worker
from tests.waiting import eventually

UNREACHABLE = "/nonexistent/fofoca.sock"


class PipeSession(Session):
    def __init__(self, pool: fofoca.Executor, process: Worker) -> None:
        self.process = process
        response = SimpleNamespace(json=lambda: {"session": "1", "pem": ""})
        pool._jobs.command()  # This selects the image.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(pool._jobs, "run", lambda _: response)
            task = SimpleNamespace(node="n1", attempt=1, raw={"addresses": [""]})
            super().__init__(pool._jobs, pool.client.job(1001), task, [])
        self._has_sought_shortcut = True

    def _write_chunk(self, chunk: bytes) -> None:
        self.process.output.write(chunk)

    def _poll(self, wait_s: float) -> None:
        data = self.process.input.read1()
        assert data, "the worker has exited"
        self._buffer += data


@pytest.fixture
def pool(monkeypatch):
    monkeypatch.setattr(WarmPool, "start", lambda *_: None)
    pool = fofoca.Executor(fofoca.Client(UNREACHABLE, retry_timeout=0), image="python", keep_warm=60, parallelism=1)
    yield pool
    pool._pid = pool._warm.pid = 0  # The exit of this process must not wait for the worker.


@pytest.fixture
def session(pool, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Worker() as process:
        process.connect()
        yield PipeSession(pool, process)


def assigned_worker(pool: fofoca.Executor, session: Session):
    """Return the executor's worker, which has taken the first call."""
    (worker,) = pool._warm.queue.workers
    worker.job, worker.session = SimpleNamespace(id=1001, cancel=lambda: None), session
    with event():
        assert pool._warm.queue.next_step(worker, 0.0) is worker.call
    return worker


def test_dropped_input_is_freed_by_the_time_that_its_dependent_call_has_finished(pool, session):
    future = pool.submit(len, pool.submit(bytes, 2 << 20))
    pool._warm._execute(worker := assigned_worker(pool, session))
    (source,) = worker.sources.values()
    seen = []
    future.add_done_callback(lambda done: seen.append((done.result(), source())))
    pool._warm._execute(assigned_worker(pool, session))
    assert seen == [(2 << 20, None)]


def test_call_that_is_cancelled_after_its_assignment_is_not_sent(pool, session):
    future = pool.submit(os.mkdir, "started")
    worker = assigned_worker(pool, session)
    assert future.cancel()
    pool._warm._execute(worker)
    assert session.process.call(os.path.exists, "started") is False


def test_value_is_not_retained_while_the_next_call_of_its_batch_runs(pool, session, monkeypatch):
    results = pool.map(set, ["a", "b"], chunksize=2)
    outcomes = session.call(results._batches[0].call.work, [], (0, 2, False), [])
    value = weakref.ref(next(outcomes).values[0])
    retained, read = [], session._read
    monkeypatch.setattr(session, "_read", lambda size: retained.append(value()) or read(size))
    assert [outcome.values for outcome in outcomes] == [[{"b"}]]
    assert not any(retained)


def test_idle_worker_that_yields_is_noticed_without_a_call(session):
    session.process.call(abs, -1)
    session.process.process.send_signal(signal.SIGWINCH)
    with pytest.raises(WorkerYielded):
        session.keep_alive()


def test_session_that_has_expired_can_be_closed(session, monkeypatch):
    def refuse(chunk):
        refused.append(chunk)
        raise NotFound(404, {})

    refused = []
    monkeypatch.setattr(session, "_write_chunk", refuse)
    session.close()
    assert len(refused) == 1


def test_session_is_kept_alive_during_a_transfer_although_one_request_fails(session, monkeypatch):
    threads, touch = [], session._touch
    monkeypatch.setattr(sessions, "IDLE_S", 0.006)
    monkeypatch.setattr(session, "_touch", lambda: threads.append(threading.current_thread()) or touch())
    with session.kept_alive():
        eventually("it is repeated or abandoned", lambda: threads[1:] or (threads and not threads[0].is_alive()))
    assert threads[1:]


def test_workers_that_start_at_the_same_time_get_the_same_certificate(pool, monkeypatch):
    def issue(_request):
        pem = next(certificates)
        if pem == "slow":
            received.append(sessions._identity(pool._jobs))
        return SimpleNamespace(json=lambda: {"pem": pem})

    certificates, received = iter(["slow", "fast"]), []
    monkeypatch.setattr(sessions, "_identities", {})
    monkeypatch.setattr(pool._jobs, "run", issue)
    assert [sessions._identity(pool._jobs)] == received


def test_unread_result_that_a_worker_has_moved_to_the_cluster_can_be_evicted_once_it_is_dropped(pool, session):
    pool.submit(bytes, 2 << 20)
    worker = assigned_worker(pool, session)
    value = worker.call.value
    pool._warm._execute(worker)
    session.files = SimpleNamespace(store=lambda _name: "sha256:" + "0" * 64)
    assert sources.store(value.content.source)
    assert value.content.source.is_expendable
