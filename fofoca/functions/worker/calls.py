"""Run calls and batches, and write a job's result file."""

from __future__ import annotations

import itertools
import os
import pickle
import sys
import time
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from . import modules, results
from .budget import Budget
from .copies import isolated
from .events import events
from .initializer import initializer
from .layout import BATCHES, CALL_LIMITS, CALLS, CHUNK_BYTES, DIRECTORY, OFFSET_BYTES, RESULT, ROOT, path_of
from .loading import loads, run_initializer, stored
from .module_state import module_state
from .results import describe, dump_value, module_versions
from .supervisor import CURRENT, FILE_BYTES, HAS_FAILED, IS_FINISHED, IS_LOADED, RECORDED, STARTED_AT, Supervisor
from .work_directory import work_directory

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

GROUP_S = 0.001
GROUP_CALLS_MAX = 100
"""A record costs more than a very short call. After this many such calls, as many share one, for at most GROUP_S."""
LIVE_RECORD_BYTES_MAX = 256 << 10
_DEFERRED = frozenset({CoroutineType, GeneratorType, AsyncGeneratorType})
_IMMUTABLE = frozenset({int, float, complex, bool, str, bytes, type(None)})


def _load(sections: list[bytes], needs: list[Any]) -> list[Any]:
    """Prepare the process for a call or a batch, and return its unpickled sections."""
    os.chdir(ROOT)  # The previous call may have changed it.
    stored.in_use.clear()
    module_count = len(sys.modules)
    run_initializer()
    loaded = [loads(section, needs) for section in sections]
    modules.complete_registries()
    initializer.refresh()
    work_directory.record(may_have_changed=initializer.is_loaded or len(sys.modules) != module_count)
    return loaded


def _complete(value: Any) -> object:
    """Return the value of a coroutine, or the items of a generator as a list."""
    if isinstance(value, GeneratorType):
        return list(value)
    import asyncio

    async def collect() -> list[object]:
        return [item async for item in value]

    return asyncio.run(value if isinstance(value, CoroutineType) else collect())


def _records(
    values: list[object], error: BaseException | None, seconds: float | None = None, *, has_versions: bool = True
) -> Iterator[tuple[bytes, bool]]:
    """Yield the record of consecutive calls that have returned, or of one that has failed, and the success."""
    call_count = len(values) or 1
    try:
        pickled = dump_value(values, CHUNK_BYTES)
    except Exception as failure:  # noqa: BLE001 (the client re-raises it)
        pickled = dump_value([])
        error = failure
    if call_count > 1 and (error is not None or isinstance(pickled, str)):  # A file belongs to exactly one call.
        if isinstance(pickled, str):
            os.unlink(path_of(pickled))
        for value in values:
            yield from _records([value], None, has_versions=False)
        return
    work_directory.explain(error)
    exception, traceback_text = (b"", "") if error is None else describe(error)
    module_state.compare()
    versions = module_versions() if has_versions else {}
    record = (pickled, exception, traceback_text, seconds, versions, *events.take(), call_count)
    yield pickle.dumps(record, pickle.HIGHEST_PROTOCOL), error is None


def run_batch(
    needs: list[Any], sections: list[bytes], keep_going: bool, supervisor: Supervisor | None = None
) -> Iterator[tuple[bytes, bool]]:
    """Run the remaining calls of a batch of `map`. Return early if the supervisor must retry one."""
    supervisor = supervisor or Supervisor()
    shared = supervisor.shared
    first = int(shared[RECORDED])
    try:
        (function, log_levels), calls, *part = _load(sections, needs)
        events.forward_logs(log_levels)
    except BaseException as error:  # noqa: BLE001 (the client re-raises it)
        if not supervisor.may_retry(first):
            yield from _records([], error)
            shared[IS_FINISHED] = True
        return
    shared[IS_LOADED] = True
    first, end = part[0] if part else (first, len(calls))  # See `warm_batch.py`.
    shared[RECORDED] = first
    last = end - 1
    calls = calls[first:end]
    is_immutable = _IMMUTABLE.issuperset(map(type, itertools.chain.from_iterable(calls)))
    values: list[object] = []
    short_calls = 0
    began = group_began = time.monotonic()
    for position, args in enumerate(calls if is_immutable else isolated(calls), first):
        shared[STARTED_AT] = began
        shared[CURRENT] = position
        failure = supervisor.begin_attempt(position)
        try:
            if failure is None:
                value = function(*args)
                values.append(_complete(value) if type(value) in _DEFERRED else value)
        except BaseException as error:  # noqa: BLE001 (the client re-raises it)
            failure = error
        value = None
        now = time.monotonic()
        short_calls = short_calls + 1 if now - began < GROUP_S else 0
        began = now
        may_group = short_calls > GROUP_CALLS_MAX > len(values) and now - group_began < GROUP_S
        if may_group and failure is None and position < last:
            continue
        work_directory.warn_about_new_files(is_last=position == last)
        yield from _flush(values, None, shared, first)
        if failure is not None and supervisor.may_retry(position):
            describe(failure)  # Writes the traceback to the log.
            return
        yield from _flush([], failure, shared, first)
        if failure is not None and not keep_going:
            break
        os.chdir(ROOT)
        began = group_began = time.monotonic()
    shared[IS_FINISHED] = True


def _flush(values: list[object], error: BaseException | None, shared: Any, first: int) -> Iterator[tuple[bytes, bool]]:
    """Yield the records of a batch's next calls. Then report the progress, and drop the values."""
    if not values and error is None:
        return
    position = int(shared[RECORDED])
    written_bytes = 0
    for record, has_succeeded in _records(values, error, has_versions=position == first):
        yield record, has_succeeded
        written_bytes += len(record)
        if len(values) <= 1 and len(record) <= LIVE_RECORD_BYTES_MAX:
            events.send_record(position, record)
    shared[FILE_BYTES] += written_bytes
    shared[RECORDED] = position + (len(values) or 1)
    values.clear()


def run_calls(secret: bytes, calls: list[tuple[bytes, list[Any]]]) -> Iterator[tuple[bytes, bool]]:
    budget = Budget(secret) if len(calls) > 1 else None
    for call in calls:
        if budget and not budget.start_call():
            return
        for record, has_succeeded in _run_call(*call, budget, is_first=call is calls[0]):
            yield record, has_succeeded
            if budget:
                budget.add(record)


def _run_call(data: bytes, needs: list[Any], budget: Budget | None, *, is_first: bool) -> Iterator[tuple[bytes, bool]]:
    values = []
    failure = began = None
    try:
        try:
            ((function, args, kwargs, *log_levels),) = _load([data], needs)
            events.forward_logs(*log_levels)
        finally:
            if budget and is_first:  # The imports of the first call do not count.
                budget.timer.start()
        began = time.monotonic()
        value = function(*args, **kwargs)
        values.append(_complete(value) if type(value) in _DEFERRED else value)
    except BaseException as error:  # noqa: BLE001 (the client re-raises it)
        failure = error
    seconds = None if began is None else time.monotonic() - began
    work_directory.warn_about_new_files(is_last=False)
    try:
        yield from _records(values, failure, seconds, has_versions=is_first)
    finally:
        failure = None  # Its traceback refers to this frame, and the cycle would retain the arguments.


def _read_section(number: int) -> bytes:
    with open(path_of(BATCHES), "rb") as file:
        file.seek(number * OFFSET_BYTES)
        start, end = (int.from_bytes(file.read(OFFSET_BYTES), "big") for _ in range(2))
        file.seek(start)
        return file.read(end - start)


def run_task() -> int:
    """Run the calls of a job, write their results, and return the exit code."""
    is_batch = not os.path.exists(CALLS)
    limits = os.environ.pop(CALL_LIMITS, "").split()
    supervisor = Supervisor(*map(float, limits))
    shared = supervisor.shared
    with open(RESULT, "w+b") as file:
        if is_batch:
            if limits and not supervisor.run():
                return int(shared[HAS_FAILED])
            file.seek(int(shared[FILE_BYTES]))  # An earlier child may have left a partial record.
            file.truncate()
            results._result_numbers = itertools.count(supervisor.children << 32)
            first_index, needs = pickle.loads(_read_section(0))  # noqa: S301
            offset = int(os.environ.get("FOFOCA_TASK_INDEX", 0)) - first_index
            records = run_batch(needs[offset], [_read_section(1), _read_section(2 + offset)], True, supervisor)
        else:
            with open(CALLS, "rb") as source:
                records = run_calls(*pickle.load(source))  # noqa: S301
        events.write_live_file()
        for record, has_succeeded in records:
            file.write(record)
            file.flush()  # The next call may crash the process.
            if not has_succeeded:
                shared[HAS_FAILED] = True
        if is_batch and not shared[IS_FINISHED]:
            return 1
        pickle.dump(None, file)  # Marks the file as complete.
        if not os.path.exists(path_of(RESULT)):  # A call has emptied the work directory.
            os.makedirs(path_of(DIRECTORY), exist_ok=True)
            file.seek(0)
            with open(path_of(RESULT), "wb") as copy:
                copy.write(file.read())
    return int(shared[HAS_FAILED])
