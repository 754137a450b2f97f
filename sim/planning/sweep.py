"""Run a grid of replays in parallel, and store each result so that an interrupted sweep can resume.

The result file has one JSON object per line, with the parameters under `run` and the metrics under `figures`. Runs that
are already in the file are skipped. A line that was truncated by a crash is discarded, and its run is repeated.
"""

import gc
import json
import multiprocessing
import os
import pickle
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import product
from multiprocessing.pool import IMapIterator, Pool
from pathlib import Path
from types import ModuleType
from typing import IO, Any

lazy import cloudpickle

from scheduler.text_encoding import BadText, parse_json
from sim.errors import BadTrace, BadValue

RUNS_MAX = 100_000
SPAWNED_MAX = 60
"""Windows can wait for only about this many processes at once."""

Parameters = dict[str, Any]
Work = Callable[[Parameters], Mapping[str, Any]]

_work: Work | bytes | None = None
"""In a worker, the function of its sweep, or its pickle."""


def grid(axes: Mapping[str, Sequence[Any]]) -> list[Parameters]:
    """Return every combination of the axes' values. The last axis varies fastest.

    Raises BadValue if the grid is empty or has more than `RUNS_MAX` runs.
    """
    count = 1
    for values in axes.values():
        count *= len(values)
    if not 1 <= count <= RUNS_MAX:
        raise BadValue("grid", f"a grid of {count} runs", f"A sweep must have 1 to {RUNS_MAX} runs.")
    return [dict(zip(axes, values, strict=True)) for values in product(*axes.values())]


def read_results(path: str | Path) -> dict[str, Mapping[str, Any]]:
    """Return the metrics in a result file, by run key. A missing file has no results.

    Raises BadTrace if the file is not a result file, to avoid overwriting unrelated data.
    """
    results: dict[str, Mapping[str, Any]] = {}
    try:
        text = Path(path).read_text(encoding="utf-8")
    except FileNotFoundError:
        return results
    except (OSError, UnicodeDecodeError) as error:
        raise BadTrace(str(path), f"cannot read the file: {error}") from None
    lines = text.splitlines()
    for number, line in enumerate(lines, 1):
        try:
            entry = parse_json(line)
            results[key(entry["run"])] = entry["figures"]
        except BadText, TypeError, KeyError:
            is_truncated = number == len(lines) and (bool(results) or _is_truncated_result(text))
            if not is_truncated:
                raise BadTrace(
                    str(path), "the line is not a sweep result; choose another output file", number
                ) from None
    return results


def _is_truncated_result(text: str) -> bool:
    """Return whether `text` is the start of a line from `write_result`, rather than an unrelated file."""
    if text.endswith("\n") or not text.startswith('{"run":{'):
        return False
    try:
        parse_json(text)
    except BadText:
        return True
    return False


def truncate_partial_line(path: str | Path) -> None:
    """Remove a last line that a crash left incomplete. Call this after `read_results` has validated the file."""
    file = Path(path)
    if not file.exists():
        return
    content = file.read_bytes()
    if content and not content.endswith(b"\n"):
        os.truncate(file, content.rfind(b"\n") + 1)


def key(run: Parameters) -> str:
    """Return a canonical string for a run's parameters."""
    return json.dumps(run, sort_keys=True, separators=(",", ":"))


def sweep(runs: Iterable[Parameters], work: Work, processes: int = 0) -> Iterator[tuple[Parameters, Mapping[str, Any]]]:
    """Run `work` for each parameter set in parallel, and yield (parameters, metrics) as runs finish.

    Closing the iterator terminates the worker processes.
    """
    todo = list(runs)
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    count = min(processes or cores or 1, len(todo)) or 1
    if count == 1 or multiprocessing.current_process().daemon:  # A worker cannot start workers of its own.
        yield from ((run, work(run)) for run in todo)
        return
    with _start_workers(work, count) as pool:
        results = pool.imap_unordered(_run, todo)
        for _ in todo:
            yield _next_result(results)


def _start_workers(work: Work, count: int) -> Pool:
    """Fork the workers, which then share the traces. Windows cannot fork, so it sends each worker a copy."""
    if "fork" in multiprocessing.get_all_start_methods():
        return multiprocessing.get_context("fork").Pool(count, _init_worker, (work,))
    pickled = cloudpickle.dumps(work)
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")  # Otherwise each worker would run the user's program again.
    try:
        return multiprocessing.get_context("spawn").Pool(min(count, SPAWNED_MAX), _init_worker, (pickled,))
    finally:
        sys.modules["__main__"] = main


def _next_result[Result](results: IMapIterator[Result]) -> Result:
    while True:
        with suppress(multiprocessing.TimeoutError):  # On Windows, Ctrl-C takes effect only between two waits.
            return results.next(timeout=1)


def parallel_map[Item, Result](
    work: Callable[[Item], Result], items: Sequence[Item], processes: int = 0
) -> list[Result]:
    """Apply `work` to the items in parallel, and return the results in order. Only the results are pickled."""
    runs = [{"index": index} for index in range(len(items))]
    done = sweep(runs, lambda run: {"result": work(items[run["index"]])}, processes)
    return [record["result"] for _, record in sorted(done, key=lambda pair: pair[0]["index"])]


def _init_worker(work: Work | bytes) -> None:
    """Ignore SIGINT, which the parent handles, and restore the default SIGTERM handler so that the pool can terminate
    its workers.
    """
    global _work
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _work = work
    gc.freeze()  # Collecting the parent's objects would take time and copy their pages.


def _run(run: Parameters) -> tuple[Parameters, Mapping[str, Any]]:
    global _work
    if isinstance(_work, bytes):  # If the initializer failed, the pool would start new workers forever.
        _work = pickle.loads(_work)  # noqa: S301 (from the parent)
    assert callable(_work)
    return run, _work(run)


def write_result(out: IO[str], run: Parameters, figures: Mapping[str, Any]) -> None:
    """Append one result and flush it to the operating system."""
    out.write(json.dumps({"run": run, "figures": figures}, separators=(",", ":")) + "\n")
    out.flush()
