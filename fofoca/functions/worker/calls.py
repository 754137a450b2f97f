"""Run calls and batches, and write a job's result file."""

from __future__ import annotations

import itertools
import os
import pickle
import sys
import time

from .budget import Budget
from .copies import isolated
from .events import events
from .initializer import initializer
from .layout import BATCHES, CALLS, CHUNK_BYTES, DIRECTORY, KEEP_GOING, OFFSET_BYTES, RESULT, ROOT, path_of
from .loading import loads, run_initializer, stored
from .module_state import module_state
from .results import describe, dump_value, module_versions
from .work_directory import work_directory

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any


def _run(load: Callable[[], tuple[Any, Any]], *, has_versions: bool = True) -> tuple[bytes, bool]:
    """Load a function and its calls, and run them until one raises an exception. Return the record and the success."""
    values: list[object] = []
    exception: bytes | str = b""
    traceback_text = ""
    began = None
    try:
        stored.in_use.clear()
        module_count = len(sys.modules)
        run_initializer()
        function, calls = load()
        initializer.refresh()
        work_directory.record(may_have_changed=initializer.is_loaded or len(sys.modules) != module_count)
        began = time.monotonic()
        for args, kwargs in calls:
            values.append(function(*args, **kwargs))
    except BaseException as error:  # noqa: BLE001 (the client re-raises it)
        exception, traceback_text = describe(error)
    seconds = None if began is None else time.monotonic() - began
    try:
        pickled = dump_value(values, CHUNK_BYTES)
    except Exception as error:  # noqa: BLE001 (the client re-raises it)
        pickled = dump_value([])
        exception, traceback_text = describe(error)
    module_state.compare()
    versions = module_versions() if has_versions else {}
    record = (pickled, exception, traceback_text, seconds, versions, *events.take())
    return pickle.dumps(record, pickle.HIGHEST_PROTOCOL), not traceback_text


def run_batch(needs: list[int | bytes], sections: list[bytes], keep_going: bool) -> Iterator[tuple[bytes, bool]]:
    """Run a batch of `map`. With `keep_going`, each call has its own record, unless the batch cannot be loaded."""
    loaded: list[Any] = []
    call_count = 0

    def load() -> tuple[Any, Any]:
        nonlocal call_count
        if not loaded:
            function, calls = (loads(section, needs) for section in sections)
            loaded[:] = (function, isolated(calls))
            call_count = len(calls)
        function, remaining_calls = loaded
        return function, itertools.islice(remaining_calls, 1 if keep_going else None)

    yield _run(load)
    if keep_going:
        for _ in range(call_count - 1):
            yield _run(load, has_versions=False)


def run_calls(secret: bytes, calls: list[tuple[bytes, list[int | bytes]]]) -> Iterator[tuple[bytes, bool]]:
    budget = Budget(secret) if len(calls) > 1 else None

    def load() -> tuple[Any, Any]:
        os.chdir(ROOT)  # The previous call may have changed it.
        try:
            function, args, kwargs = loads(*call)
        finally:
            if budget and call is calls[0]:  # The imports of the first call do not count.
                budget.timer.start()
        return function, [(args, kwargs)]

    for call in calls:
        if budget and not budget.start_call():
            return
        record, has_succeeded = _run(load, has_versions=call is calls[0])
        yield record, has_succeeded
        if budget:
            budget.add(record)


def _read_section(number: int) -> bytes:
    with open(path_of(BATCHES), "rb") as file:
        file.seek(number * OFFSET_BYTES)
        start, end = (int.from_bytes(file.read(OFFSET_BYTES), "big") for _ in range(2))
        file.seek(start)
        return file.read(end - start)


def run_task() -> int:
    """Run the calls of a job, write their results, and return the exit code."""
    if os.path.exists(CALLS):
        with open(CALLS, "rb") as source:
            records = run_calls(*pickle.load(source))  # noqa: S301
    else:
        needs = pickle.loads(_read_section(0))  # noqa: S301
        index = int(os.environ.get("FOFOCA_TASK_INDEX", 0))
        function = _read_section(1)
        batch = _read_section(2 + index)
        records = run_batch(needs, [function, batch], keep_going=os.path.exists(KEEP_GOING))
    exit_code = 0
    with open(RESULT, "w+b") as file:
        for record, has_succeeded in records:
            file.write(record)
            file.flush()  # The next call may crash the process.
            if not has_succeeded:
                exit_code = 1
        pickle.dump(None, file)  # Marks the file as complete.
        if not os.path.exists(path_of(RESULT)):  # A call has emptied the work directory.
            os.makedirs(path_of(DIRECTORY), exist_ok=True)
            file.seek(0)
            with open(path_of(RESULT), "wb") as copy:
                copy.write(file.read())
    return exit_code
