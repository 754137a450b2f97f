"""`Executor.shutdown` and the exit of the interpreter wait for done callbacks. The tests finish the futures."""

import subprocess
import sys
import threading
import weakref
from typing import Any

import pytest

import fofoca
from fofoca.functions.driver import event, graph
from fofoca.functions.future import Future
from fofoca.functions.machine.model import Outcome
from tests.waiting import eventually

SCRIPT = """
import threading, time
from concurrent.futures import ThreadPoolExecutor
from tests.fofoca.test_callbacks import Future, finish_in_thread, new_executor

def save(done):
    time.sleep(0.2)
    ThreadPoolExecutor().submit(print, done.result()).result()

pool = new_executor()
pool._track(Future()).add_done_callback(save)  # This call never finishes.
future = pool._track(Future())
future.add_done_callback(save)
finish_in_thread(future)
future.result()
"""

EXITING_SCRIPT = """
import gc, threading, time, types, fofoca
from fofoca.functions import dispatcher, driver, future, jobs

def new_executor(**options):
    client = fofoca.Client("/nonexistent/fofoca.sock", retry_timeout=0)
    return fofoca.Executor(client, image="python", parallelism=1, **options)

def wait_until(condition):
    while not condition():
        time.sleep(0.01)

def cancel_at_shutdown():
    wait_until(lambda: warm._is_shut_down)
    needed.cancel()

def refuse_worker(self, blobs):
    has_begun.set()
    wait_until(lambda: pool._is_exiting)
    print("worker of a dropped executor")
    raise fofoca.ClientError("The cluster refuses the worker.")

def wait_for_exit(seconds):
    threading.main_thread().join()
    time.sleep(0.05)
    print("submission")

dispatcher.time = types.SimpleNamespace(sleep=wait_for_exit, monotonic=time.monotonic)
new_executor().submit(abs, -1)

needed = future.Future()
with driver.event():
    driver.graph.add(needed._call)
warm = new_executor(keep_warm=60)
warm.submit(abs, needed).add_done_callback(lambda _: print("warm call"))
threading.Thread(target=cancel_at_shutdown, daemon=True).start()

jobs.Jobs.submit_worker = refuse_worker
dropped = new_executor(keep_warm=60)
pool, has_begun = dropped._warm, threading.Event()
call = dropped.submit(abs, -1)
has_begun.wait()
call.cancel()
del dropped, call
gc.collect()
"""


def new_executor(**options: Any) -> fofoca.Executor:
    return fofoca.Executor(fofoca.Client("/nonexistent/fofoca.sock", retry_timeout=0), **options)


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


def test_exit_waits_for_submissions_and_for_warm_calls_and_workers() -> None:
    command = [sys.executable, "-c", EXITING_SCRIPT]
    process = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert process.stdout.splitlines() == ["submission", "warm call", "worker of a dropped executor"], process.stderr
    assert "Cannot submit 1 function calls" in process.stderr
    assert "the program has not read its result" in process.stderr


def test_failed_future_does_not_keep_the_workers_of_a_dropped_executor() -> None:
    pool = new_executor(image="python", parallelism=1, keep_warm=60)
    reference = weakref.ref(pool)
    future = pool.submit(abs, -1)
    assert isinstance(future.exception(), fofoca.NoAgent)
    pool._wait_for([future])
    del pool
    eventually("the executor is freed", lambda: reference() is None)
