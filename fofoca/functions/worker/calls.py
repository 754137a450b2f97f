"""Run calls and batches, and write a job's result file."""

import io
import itertools
import os
import pickle
import sys
import time
from types import AsyncGeneratorType, CoroutineType, GeneratorType
lazy import asyncio
lazy from collections.abc import Iterator
lazy from typing import Any

from . import modules, results
from .budget import Budget
from .copies import isolated
from .events import events
from .generators import generators
from .initializer import initializer
from .layout import BATCHES, CALL_LIMITS, CALLS, CONTEXT, DIRECTORY, OFFSET_BYTES, RESULT, ROOT, path_of
from .loading import loads, run_initializer, stored
from .module_state import module_state
from .results import describe, dump_value, module_versions
from .supervisor import CURRENT, LAST_START_AT, STARTED_AT, Supervisor
from .surroundings import surroundings
from .work_directory import work_directory

GROUP_S = 0.001
GROUP_CALLS_MAX = 100
"""A record costs more than a very short call. After this many such calls, as many share one, for at most GROUP_S."""
LIVE_RECORD_BYTES_MAX = 256 << 10
_DEFERRED = frozenset({CoroutineType, GeneratorType, AsyncGeneratorType})
_IMMUTABLE = frozenset({int, float, complex, bool, str, bytes, type(None)})
_reported_modules = 0
"""The number of imported modules at the last record that had their versions."""

Record = tuple[bytes, bool, int]
"""A pickled record, whether its calls have succeeded, and their number."""


def _load(sections: list[bytes], needs: list[Any]) -> list[Any]:
    """Prepare the process for a call or a batch, and return its unpickled sections."""
    os.chdir(ROOT)  # The previous call may have changed it.
    stored.in_use.clear()
    module_count = len(sys.modules)
    was_set_up = initializer.is_loaded
    first = sections[0]
    shared_generators, changes, new_variables = (), {}, []
    if first.startswith(CONTEXT):
        file = io.BytesIO(first)
        file.seek(len(CONTEXT))
        shared_generators, changes, new_variables = pickle.load(file)  # noqa: S301 (the user's own data)
        first = file.read()
    module_state.begin(changes)
    run_initializer()
    generators.begin(shared_generators)
    with modules.importing:
        loaded = [loads(section, needs) for section in (first, *sections[1:])]
    initializer.refresh()
    work_directory.record(may_have_changed=initializer.is_loaded != was_set_up or len(sys.modules) != module_count)
    surroundings.begin(new_variables)
    return loaded


def _complete(value: Any) -> object:
    """Return the value of a coroutine, or the items of a generator as a list."""
    if isinstance(value, GeneratorType):
        return list(value)

    async def collect() -> list[object]:
        return [item async for item in value]

    return asyncio.run(value if isinstance(value, CoroutineType) else collect())


def _refusal(*, is_last: bool) -> Exception | None:
    """Return the error for the calls since the previous check, if their results may differ from the local ones."""
    refusals = [module_state.refusal(), generators.refusal(), work_directory.refusal(is_last=is_last)]
    return next(filter(None, [*refusals, surroundings.refusal()]), None)


def _records(values: list[object], error: BaseException | None, seconds: float | None = None) -> Iterator[Record]:
    """Yield the record of consecutive calls that have returned, or of one that has failed."""
    global _reported_modules
    call_count = len(values) or 1
    try:
        pickled = dump_value(values, results.inline_bytes_max)
    except Exception as failure:  # noqa: BLE001 (the client re-raises it)
        pickled = dump_value([])
        error = failure
    if call_count > 1 and (error is not None or isinstance(pickled, str)):  # A file belongs to exactly one call.
        if isinstance(pickled, str):
            os.unlink(path_of(pickled))
        for value in values:
            yield from _records([value], None)
        return
    work_directory.explain(error)
    exception, traceback_text = (b"", "") if error is None else describe(error)
    versions = module_versions() if len(sys.modules) != _reported_modules else {}
    _reported_modules = len(sys.modules)
    record = (
        pickled,
        exception,
        traceback_text,
        seconds,
        versions,
        *events.take(),
        call_count,
        work_directory.take_logs(),
    )
    yield pickle.dumps(record, pickle.HIGHEST_PROTOCOL), error is None, call_count


def run_batch(
    needs: list[Any], sections: list[bytes], part: range, keep_going: bool, may_group: bool, supervisor: Supervisor
) -> Iterator[Record]:
    """Run a part of a batch of `map`, for as long as the supervisor permits."""
    shared = supervisor.shared
    try:
        (function, log_levels), calls = _load(sections, needs)
        events.forward_logs(log_levels)
    except BaseException as error:  # noqa: BLE001 (the client re-raises it)
        yield from ((record, False, len(part)) for record, _, _ in _records([], error))
        return
    supervisor.loaded()
    calls = calls[part.start : part.stop]
    is_immutable = _IMMUTABLE.issuperset(map(type, itertools.chain.from_iterable(calls)))
    values: list[object] = []
    short_calls = 0
    last, last_start_at, has_retries = part[-1], shared[LAST_START_AT], supervisor.has_attempts
    began = group_began = time.monotonic()
    for position, args in enumerate(calls if is_immutable else isolated(calls), part.start):
        shared[STARTED_AT] = began
        shared[CURRENT] = position
        if has_retries:
            supervisor.begin_attempt(position)
        failure = None
        try:
            value = function(*args)
            values.append(_complete(value) if type(value) in _DEFERRED else value)
        except BaseException as error:  # noqa: BLE001 (the client re-raises it)
            failure = error
        value = None
        now = time.monotonic()
        short_calls = short_calls + 1 if now - began < GROUP_S else 0
        began = now
        is_last = position == last or now > last_start_at
        is_grouped = short_calls > GROUP_CALLS_MAX > len(values) and now - group_began < GROUP_S
        if is_grouped and may_group and failure is None and not is_last:
            continue
        refusal = _refusal(is_last=is_last)
        if refusal is None:
            yield from _records(values, None) if values else ()
        else:  # Any call of the group can be the cause.
            for _ in values:
                yield from _records([], refusal)
        yield from _records([], failure) if failure is not None else ()
        values.clear()
        if is_last or ((failure is not None or refusal is not None) and not keep_going):
            return
        os.chdir(ROOT)
        began = group_began = time.monotonic()


def run_calls(calls: list[tuple[bytes, list[Any]]]) -> Iterator[Record]:
    budget = Budget() if len(calls) > 1 else None
    for call in calls:
        if budget and not budget.start_call():
            return
        for record in _run_call(*call, budget, is_first=call is calls[0], is_last=call is calls[-1]):
            yield record
            if budget:
                budget.add(record[0])


def _run_call(
    data: bytes, needs: list[Any], budget: Budget | None, *, is_first: bool, is_last: bool
) -> Iterator[Record]:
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
    refusal = _refusal(is_last=is_last and not results.is_warm)
    if refusal is not None and failure is None:
        values, failure = [], refusal
    try:
        yield from _records(values, failure, seconds)
    finally:
        failure = None  # Its traceback refers to this frame, and the cycle would retain the arguments.


def _read_section(number: int) -> bytes:
    with open(path_of(BATCHES), "rb") as file:
        file.seek(number * OFFSET_BYTES)
        start, end = (int.from_bytes(file.read(OFFSET_BYTES), "big") for _ in range(2))
        file.seek(start)
        return file.read(end - start)


def _supervise(needs: list[Any], sections: list[bytes], supervisor: Supervisor) -> int:
    for part in supervisor.parts():  # Only a child gets here.
        events.write_live_file()
        position = part.start
        may_group = not (supervisor.retries and work_directory.returns_files)
        for record, has_succeeded, call_count in run_batch(needs, sections, part, True, may_group, supervisor):
            supervisor.append(position, position + call_count, record, has_succeeded)
            if call_count == 1 and len(record) <= LIVE_RECORD_BYTES_MAX and (has_succeeded or not supervisor.retries):
                events.send_record(position, record)
            position += call_count
        return 0
    return supervisor.finish()


def run_task() -> int:
    """Run the calls of a job, write their results, and return the exit code."""
    limits = os.environ.pop(CALL_LIMITS, "").split()
    if os.path.exists(CALLS):
        with open(CALLS, "rb") as source:
            records = run_calls(pickle.load(source))  # noqa: S301
    else:
        first_index, tasks = pickle.loads(_read_section(0))  # noqa: S301
        offset = int(os.environ.get("FOFOCA_TASK_INDEX", 0)) - first_index
        size, needs = tasks[offset]
        sections = [_read_section(1), _read_section(2 + offset)]
        if limits:
            return _supervise(needs, sections, Supervisor(size, *map(float, limits)))
        records = run_batch(needs, sections, range(size), True, True, Supervisor())
    has_failed = False
    with open(RESULT, "w+b") as file:
        events.write_live_file()
        for record, has_succeeded, _ in records:
            file.write(record)
            file.flush()  # The next call may crash the process.
            has_failed |= not has_succeeded
        pickle.dump(None, file)  # Marks the file as complete.
        if not os.path.exists(path_of(RESULT)):  # A call has emptied the work directory.
            os.makedirs(path_of(DIRECTORY), exist_ok=True)
            file.seek(0)
            with open(path_of(RESULT), "wb") as copy:
                copy.write(file.read())
    return int(has_failed)
