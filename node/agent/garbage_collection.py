"""Keeps Python's garbage collection short: while it runs, an agent answers nobody.

By default Python searches every object in memory each time their number has grown by a quarter, which takes most of a
second with a hundred thousand jobs. But hardly any object here is ever in a cycle, and all others are freed without a
search. So an agent searches new objects in small portions, and what remains counts as settled (`gc.freeze`). A full
search is rare enough to cost next to no time, and frees the cycles that connections and errors may have left.
"""

from __future__ import annotations

import ctypes
import gc
import time
from typing import Any

import trio

GC_THRESHOLDS = (5_000, 1, 1)
"""The thresholds of the garbage collector's three generations."""
FULL_COLLECTION_INTERVAL_S = 3600.0
FULL_COLLECTION_TIME_SHARE = 1e-5
"""The share of an agent's time that full searches may take: after one of 0.1 s the next is in three hours."""


M_ARENA_MAX = -8
"""From glibc's malloc.h."""


def use_single_malloc_arena() -> None:
    """Call before there are threads: glibc gives each a heap of its own, and an agent's use little of theirs."""
    set_option = getattr(ctypes.CDLL(None), "mallopt", None)
    if set_option is not None:
        set_option(M_ARENA_MAX, 1)


def tune_garbage_collector() -> None:
    """Call once, when everything is imported and set up: gives back what that needed; takes a few milliseconds."""
    run_full_collection()
    gc.set_threshold(*GC_THRESHOLDS)
    if _freeze_survivors not in gc.callbacks:
        gc.callbacks.append(_freeze_survivors)
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it
    if trim is not None:
        trim(0)


async def collect_garbage_periodically() -> None:
    wait_s = FULL_COLLECTION_INTERVAL_S
    while True:
        await trio.sleep(wait_s)
        wait_s = max(FULL_COLLECTION_INTERVAL_S, run_full_collection() / FULL_COLLECTION_TIME_SHARE)


def run_full_collection() -> float:
    """Return how many seconds it took."""
    started_s = time.perf_counter()
    gc.unfreeze()
    gc.collect()
    gc.freeze()
    gc.collect()  # of nothing: Python waits until what is new is a quarter of what it looked through last
    return time.perf_counter() - started_s


def _freeze_survivors(phase: str, info: dict[str, Any]) -> None:
    """Python has looked through all that was not settled yet."""
    if phase == "stop" and info["generation"] == 2:
        gc.freeze()
