"""Tests for the agent's garbage collector tuning.

Long-lived objects are frozen, so that regular collections skip them. A full collection still frees cycles among them.
"""

import gc
import subprocess
import sys
import weakref
from collections.abc import Iterator

import pytest

from node.agent import garbage_collection

HEAPS = """
import ctypes, threading
from node.agent.garbage_collection import tune_malloc
tune_malloc()
kept, all_run = [], threading.Barrier(4)
def work():
    kept.append(bytearray(10_000))
    all_run.wait()
threads = [threading.Thread(target=work) for _ in range(4)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
libc = ctypes.CDLL(None)
libc.malloc_info(0, ctypes.c_void_p.in_dll(libc, "stdout"))
libc.fflush(None)
"""
TRANSFER = """
import resource
from node.agent.garbage_collection import tune_malloc
tune_malloc()
def call():
    return len([b"x" * (2 << 20) + bytes([copy]) for copy in range(6)])
call()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(20):
    call()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


class Node:
    """An object that forms a reference cycle."""

    def __init__(self) -> None:
        self.itself = self


@pytest.fixture(autouse=True)
def as_before() -> Iterator[None]:
    """Restore the garbage collector's settings after each test."""
    thresholds = gc.get_threshold()
    callbacks = list(gc.callbacks)
    yield
    gc.callbacks[:] = callbacks
    gc.set_threshold(*thresholds)
    gc.unfreeze()


def test_objects_that_survive_collection_are_frozen() -> None:
    garbage_collection.tune_garbage_collector()
    retained = [[number] for number in range(10_000)]
    gc.collect()
    unfrozen = {id(tracked) for tracked in gc.get_objects()}
    assert unfrozen.isdisjoint(map(id, retained))


def test_full_collection_frees_frozen_cycle() -> None:
    garbage_collection.tune_garbage_collector()
    node = Node()
    gc.collect()
    gone = weakref.ref(node)
    del node
    gc.collect()
    assert gone() is not None
    garbage_collection.run_full_collection()
    assert gone() is None


def test_collections_scan_only_new_objects_on_large_heap() -> None:
    retained = [[number] for number in range(300_000)]
    garbage_collection.tune_garbage_collector()
    scanned_counts = []
    gc.callbacks.append(lambda phase, _: scanned_counts.append(len(gc.get_objects())) if phase == "start" else None)
    new = [[number] for number in range(100_000)]
    assert scanned_counts
    assert max(scanned_counts) < 100_000
    assert len(retained) + len(new) == 400_000


def test_agent_threads_share_one_malloc_arena() -> None:
    output = subprocess.run([sys.executable, "-c", HEAPS], capture_output=True, text=True, check=True).stdout
    assert output.count("<heap nr=") == 1


def test_large_calls_reuse_their_buffers_without_page_faults() -> None:
    output = subprocess.run([sys.executable, "-c", TRANSFER], capture_output=True, text=True, check=True).stdout
    pages_per_call = 6 * 512
    assert int(output) < pages_per_call
