"""A real warm worker serves calls through pipes, which take the place of an exec session."""

import os
import pickle
import resource
import shutil
import signal
import socket
import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

from fofoca.archives import extract
from fofoca.functions import payload, pickling
from fofoca.functions.task_events import log_levels
from fofoca.functions.worker import layout
from fofoca.functions.worker.warm import encode_message, read_message
from tests.fofoca.worker_command import worker_command
from tests.waiting import eventually


class Worker(ExitStack):
    """The client's side of the protocol of `worker/warm.py`."""

    def connect(self) -> None:
        extract(payload.runtime_archive().chunks(), ".")
        command = worker_command("from _fofoca_worker import guard; guard.LINGER_S = 0; guard.THREADS_WAIT_S = 600")
        pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
        self.process = self.enter_context(subprocess.Popen(command, env={}, process_group=0, **pipes))
        self.callback(self._kill)
        self.session = self.enter_context(socket.socket(socket.AF_UNIX))
        eventually("the worker listens", lambda: not self.session.connect_ex(layout.SOCKET))
        worker_input, own_output = os.pipe()
        own_input, worker_output = os.pipe()
        socket.send_fds(self.session, [b"."], [worker_input, worker_output])
        os.close(worker_input)
        os.close(worker_output)
        self.output = self.enter_context(open(own_output, "wb", buffering=0))  # noqa: SIM115
        self.input = self.enter_context(open(own_input, "rb"))  # noqa: SIM115

    def start(self) -> None:
        self.connect()
        self.output.write(encode_message(("", "")))
        self.read()

    def _kill(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)

    def read(self):
        """Return the next message that is no live entry."""
        while isinstance(message := read_message(self.input.read), bytes):
            pass
        return message

    def send(self, function, *calls, dropped=(), needs=()) -> None:
        """Request a batch with these arguments."""
        sections = [pickling.dumps((function, log_levels())), pickling.dumps(list(calls))]
        call = (list(needs), sections, (0, len(calls), False), True, False)
        self.output.write(encode_message((call, {}, {}, list(dropped), None)))

    def value(self):
        """Return the next result, or the name of its file."""
        values = pickle.loads(self.read()[0])[0]
        return values if isinstance(values, str) else pickle.loads(values)[0]

    def call(self, function, *arguments, dropped=()):
        self.send(function, arguments, dropped=dropped)
        value = self.value()
        assert isinstance(self.read(), tuple)
        return value


@pytest.fixture
def worker(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Worker() as worker:
        worker.start()
        yield worker


def test_crash_keeps_the_earlier_results_of_a_batch_and_gives_the_task_its_signal(worker):
    worker.send(signal.raise_signal, (signal.SIGCHLD,), (signal.SIGKILL,))
    assert worker.value() is None
    assert worker.process.wait() == -signal.SIGKILL


def test_crash_ends_the_session_although_a_forked_process_remains(worker):
    def fork_and_crash():
        if not os.fork():
            os.read(0, 1)
        os._exit(3)

    worker.send(fork_and_crash, ())
    assert worker.process.wait() == 3
    assert worker.session.recv(1, socket.MSG_DONTWAIT) == b""


def test_worker_survives_a_call_that_deletes_its_files_and_still_reports_a_crash(worker):
    name = os.path.basename(worker.call(bytes, 2 << 20))
    worker.call(shutil.rmtree, layout.OBJECTS)
    assert worker.call(abs, -1, dropped=[name]) == 1
    worker.send(os._exit, (3,))
    assert worker.process.wait() == 3


@pytest.mark.parametrize("size_bytes", [1, 2 << 20])
def test_expired_session_saves_the_response_and_the_large_results(worker, size_bytes):
    worker.input.close()
    worker.send(bytes, (size_bytes,))
    assert worker.process.wait() == 0
    saved = sorted(name.partition("-")[0] for name in os.listdir(layout.SAVED))
    assert saved == ["response", "value"][: 1 + (size_bytes > 1)]


def test_worker_that_yields_ignores_a_further_call_and_waits_for_the_end_of_the_session(worker):
    worker.call(abs, -1)
    worker.process.send_signal(signal.SIGWINCH)
    assert worker.read() is None
    worker.send(os.mkdir, ("started",))
    worker.output.close()
    assert worker.process.wait() == 0
    assert (os.path.exists("started"), os.path.exists(layout.SAVED)) == (False, True)


def test_crash_saves_a_result_that_the_worker_has_only_received(worker):
    name = f"{layout.VALUE_PREFIX}received"
    os.makedirs(layout.OBJECTS)
    Path(layout.OBJECTS, name).touch()
    worker.send(os._exit, (3,), needs=[(name, "member")])
    assert worker.process.wait() == 3
    assert name in os.listdir(layout.SAVED)


def test_worker_responds_although_its_disk_is_full(worker):
    assert worker.call(resource.setrlimit, resource.RLIMIT_FSIZE, (0, 0)) is None
    assert worker.call(abs, -1) == 1


def test_files_that_a_thread_holds_are_flushed_when_the_session_expires(worker):
    def leave_files():
        with open(os.devnull, "w") as closed:
            pass
        file = open("open", "wb")  # noqa: SIM115
        file.write(b"text")
        threading.Thread(target=lambda *_: signal.pause(), args=(closed, file), daemon=True).start()

    worker.session.close()
    worker.input.close()
    worker.send(leave_files, ())
    assert worker.process.wait() == 0
    assert Path("open").read_text() == "text"
