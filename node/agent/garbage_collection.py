"""Keep Python's garbage collection pauses short, because the agent serves no requests during a pause.

By default, Python scans every object whenever the number of objects has grown by a quarter. With 100,000 jobs that
takes most of a second. Very few of the agent's objects are in reference cycles, and reference counting frees all
others.

The agent therefore collects new objects in small batches and freezes the survivors (`gc.freeze`). A rare full
collection frees the cycles that connections and exceptions may have left.
"""

import ctypes
import gc
import time
from typing import Any

import trio

GC_THRESHOLDS = (5_000, 1, 1)
"""The thresholds of the garbage collector's three generations."""
FULL_COLLECTION_INTERVAL_S = 3600.0
FULL_COLLECTION_TIME_SHARE = 1e-5
"""The fraction of time spent on full collections. After a collection of 0.1 s, the next one is three hours later."""


M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
"""From glibc's malloc.h."""
MALLOC_OPTIONS = {M_ARENA_MAX: 1, M_MMAP_THRESHOLD: 8 << 20, M_TRIM_THRESHOLD: 32 << 20}


def tune_malloc() -> None:
    """Make all threads share one malloc arena, which reuses large buffers. Call this before any thread starts.

    By default glibc gives each thread its own arena, which the agent's threads barely use. It also returns the buffers
    of each large call between nodes to the kernel, so that the next call of a transfer faults all their pages in again.
    """
    set_option = getattr(ctypes.CDLL(None), "mallopt", None)
    if set_option is None:
        return
    for option, value in MALLOC_OPTIONS.items():
        set_option(option, value)


def tune_garbage_collector() -> None:
    """Release start-up garbage and enable batched collection.

    Call this once, after start-up. It takes a few milliseconds.
    """
    if gc.get_freeze_count() and _freeze_survivors not in gc.callbacks:
        # The parent process froze its modules before it forked. Scanning them would copy their memory.
        gc.collect()
        gc.freeze()
    else:
        run_full_collection()
    gc.set_threshold(*GC_THRESHOLDS)
    if _freeze_survivors not in gc.callbacks:
        gc.callbacks.append(_freeze_survivors)
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # Only glibc has this function.
    if trim is not None:
        trim(0)


async def collect_garbage_periodically() -> None:
    wait_s = FULL_COLLECTION_INTERVAL_S
    while True:
        await trio.sleep(wait_s)
        wait_s = max(FULL_COLLECTION_INTERVAL_S, run_full_collection() / FULL_COLLECTION_TIME_SHARE)


def run_full_collection() -> float:
    """Run a full collection, including frozen objects, and return its duration in seconds."""
    started_s = time.perf_counter()
    gc.unfreeze()
    gc.collect()
    gc.freeze()
    # Collect the now empty heap, because Python delays the next collection in proportion to the size of the last one.
    gc.collect()
    return time.perf_counter() - started_s


def _freeze_survivors(phase: str, info: dict[str, Any]) -> None:
    """Freeze the objects that survived a collection of the oldest generation."""
    if phase == "stop" and info["generation"] == 2:
        gc.freeze()
