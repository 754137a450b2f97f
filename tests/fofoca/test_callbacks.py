"""`Executor.shutdown` and the exit of the interpreter wait for done callbacks. The tests finish the futures."""

import subprocess
import sys
import threading
from typing import Any

import pytest

import fofoca
from fofoca.functions.driver import event, graph
from fofoca.functions.future import Future
from fofoca.functions.machine.model import Outcome
from tests.waiting import eventually

SCRIPT = """
import threading, time
from tests.fofoca.test_callbacks import Future, finish_in_thread, new_executor

def save(done):
    time.sleep(0.2)
    print(done.result())

pool = new_executor()
pool._track(Future()).add_done_callback(save)  # This call never finishes.
future = pool._track(Future())
future.add_done_callback(save)
finish_in_thread(future)
future.result()
"""


def new_executor() -> fofoca.Executor:
    return fofoca.Executor(fofoca.Client("/nonexistent/fofoca.sock"))


def finish_in_thread(future: Future[Any]) -> threading.Thread:
    def finish() -> None:
        with event():
            graph.finish(future._call, Outcome([7]))

    thread = threading.Thread(target=finish, daemon=True)
    thread.start()
    return thread


def test_shutdown_waits_for_running_callback() -> None:
    saved = []

    def save(done: Any) -> None:
        eventually("the executor is shutting down", lambda: pool._is_shut_down)
        saved.append(done.result())

    with new_executor() as pool:
        future = pool._track(Future[int]())
        future.add_done_callback(save)
        finish_in_thread(future)
        future.result()
    assert saved == [7]


@pytest.mark.parametrize("is_variant", [False, True])
def test_shutdown_in_callback_does_not_wait_for_its_own_thread(is_variant: bool) -> None:
    pool = new_executor()
    owner = pool.with_options(cpu=2) if is_variant else pool
    later = pool._track(Future[int]())
    future = owner._track(Future[int]())
    future.add_done_callback(lambda _: pool.shutdown())
    thread = finish_in_thread(future)
    thread.join(5)
    is_blocked = thread.is_alive()
    later.cancel()
    assert not is_blocked


def test_exit_waits_for_running_callbacks_but_not_for_unfinished_calls() -> None:
    process = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=60, check=False)
    assert process.stdout == "7\n"
