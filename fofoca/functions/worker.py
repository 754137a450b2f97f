"""The program that runs a batch of function calls in a task. Only this process and the client unpickle anything.

The executor uploads this file, so the task needs nothing but Python. It imports nothing from Fofoca, and its syntax
must be valid in old versions of Python, so that it can report a version mismatch.

The arguments are the client's Python version and additional module directories. These files are in `.fofoca/`:

- `lib/`: the client's version of cloudpickle.
- `batches`, for `map`: a table of offsets, the pickled dependencies, the pickled function, and one pickled list of
  (args, kwargs) for each task.
- `calls`, for `submit`: a pickled secret, and a pickled list with the pickled (function, args, kwargs) and the
  dependencies of each call. The secret authenticates the report of a slow call, because a call may print untrusted
  text.
- `needs/JOB/`: the artifacts of each job whose future is an argument.
- `result`: written by this program. It has one pickled record for a batch or for each call, followed by a pickled None.
  A record is (values, exception, traceback, seconds). The first two are pickled separately, so that the traceback is
  available even if the client cannot unpickle the exception.
"""

from __future__ import annotations

import io
import os
import pickle
import sys
import time

TYPE_CHECKING = False  # Importing `typing` takes longer than many calls.
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

DIRECTORY = ".fofoca"
BATCHES = DIRECTORY + "/batches"
CALLS = DIRECTORY + "/calls"
RESULT = DIRECTORY + "/result"
NEEDS = DIRECTORY + "/needs"
OFFSET_BYTES = 8
VERSION_MISMATCH = 78
"""The exit code if the task's Python version differs from the client's (EX_CONFIG)."""
BUDGET_S = 1.0
"""The time after which a job starts no further call of `submit`."""
REPORT = b"fofoca: A call is slow, so the client moves the remaining calls to other jobs. State: "
REPORT_BYTES_MAX = 256 << 10


class _Unpickler(pickle.Unpickler):
    """Replaces each future with its value. `needs` has the job ID or the pickled values of each future."""

    def __init__(self, data: bytes, needs: list[int | bytes]) -> None:
        super().__init__(io.BytesIO(data))
        self._needs = needs

    def persistent_load(self, position: int) -> object:
        values = self._needs[position]
        if isinstance(values, int):
            with open(f"{NEEDS}/{values}/{RESULT}", "rb") as file:
                values = pickle.load(file)[0]  # noqa: S301 (the user's own data)
        return pickle.loads(values)[0]  # noqa: S301


class _Budget:
    """Limits the time in which calls start, and reports the progress if a call is running when it expires."""

    def __init__(self, secret: bytes) -> None:
        import threading

        self._secret = secret
        self._started, self._is_spent = 0, False
        self._records: list[bytes] = []
        self._size = 0
        self._lock = threading.Lock()
        self._stderr = os.dup(2)  # A call may redirect it.
        self.timer = threading.Timer(BUDGET_S, self._expire)
        self.timer.daemon = True

    def start_call(self) -> bool:
        with self._lock:
            self._started += not self._is_spent
            return not self._is_spent

    def add(self, record: bytes) -> None:
        self._size += len(record)
        if self._size <= REPORT_BYTES_MAX:
            self._records.append(record)

    def _expire(self) -> None:
        with self._lock:
            self._is_spent = True
        line = format_report(self._secret, self._started, b"".join(self._records))
        while line:
            line = line[os.write(self._stderr, line) :]


def sign(secret: bytes, text: bytes) -> bytes:
    import hmac

    return hmac.new(secret, text, "sha256").hexdigest().encode()


def format_report(secret: bytes, started: int, records: bytes) -> bytes:
    """Return the line that reports a slow call. Its two parts are signed separately, because it may be cut."""
    import binascii

    parts = b"%d" % started, binascii.b2a_base64(records, newline=False)
    return b"\n%b%b\n" % (REPORT, b" ".join(b"%b %b" % (sign(secret, part), part) for part in parts))


def _read_section(number: int) -> bytes:
    with open(BATCHES, "rb") as file:
        file.seek(number * OFFSET_BYTES)
        start, end = (int.from_bytes(file.read(OFFSET_BYTES), "big") for _ in range(2))
        file.seek(start)
        return file.read(end - start)


def _dumps(value: object) -> bytes:
    if "cloudpickle" not in sys.modules:
        try:
            return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        except (pickle.PicklingError, AttributeError, TypeError):
            pass  # cloudpickle supports more, but importing it takes longer than many calls
    import cloudpickle

    return bytes(cloudpickle.dumps(value))


def _describe(error: BaseException) -> tuple[bytes, str]:
    import traceback

    frames = error.__traceback__ and error.__traceback__.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames))
    sys.stderr.write(text)
    try:
        return _dumps(error), text
    except Exception:  # noqa: BLE001 (the client then raises RemoteError with the traceback)
        return b"", text


def _run(load: Callable[[], tuple[Any, Any]]) -> tuple[bytes, bool]:
    """Load a function and its calls, and run them until one raises an exception. Return the record and the success."""
    values: list[object] = []
    exception, text, began = b"", "", None
    try:
        function, calls = load()
        began = time.monotonic()
        for args, kwargs in calls:
            values.append(function(*args, **kwargs))
    except BaseException as error:  # noqa: BLE001 (the client re-raises it)
        exception, text = _describe(error)
    seconds = None if began is None else time.monotonic() - began
    try:
        pickled = _dumps(values)
    except Exception as error:  # noqa: BLE001 (the client re-raises it)
        pickled, (exception, text) = _dumps([]), _describe(error)
    return pickle.dumps((pickled, exception, text, seconds), pickle.HIGHEST_PROTOCOL), not text


def _load_batch() -> tuple[Any, Any]:
    needs, index = pickle.loads(_read_section(0)), int(os.environ.get("FOFOCA_TASK_INDEX", 0))  # noqa: S301
    return _Unpickler(_read_section(1), needs).load(), _isolated(_Unpickler(_read_section(2 + index), needs).load())


def _isolated(calls: list[Any]) -> Iterator[Any]:
    """Yield a copy of each call's arguments, so that a call that modifies them does not affect the later calls.

    The client pickles a batch as a whole, so that an object that is passed to many calls is sent only once.
    """
    for call in calls[:-1]:
        try:
            duplicate = pickle.loads(pickle.dumps(call, pickle.HIGHEST_PROTOCOL))  # noqa: S301
        except Exception:  # noqa: BLE001 (deepcopy is slower, but supports the classes that were sent with their code)
            duplicate = _deep_copy(call)
        yield duplicate
    yield from calls[-1:]


def _deep_copy(value: object) -> object:
    import copy

    try:
        return copy.deepcopy(value)
    except Exception:  # noqa: BLE001 (only cloudpickle supports some objects, such as modules)
        import cloudpickle

        return pickle.loads(cloudpickle.dumps(value))  # noqa: S301


def _run_calls() -> Iterator[tuple[bytes, bool]]:
    with open(CALLS, "rb") as file:
        secret, calls = pickle.load(file)  # noqa: S301
    directory, budget = os.getcwd(), _Budget(secret) if len(calls) > 1 else None

    def load() -> tuple[Any, Any]:
        os.chdir(directory)  # The previous call may have changed it.
        try:
            function, args, kwargs = _Unpickler(*call).load()
        finally:
            if budget and call is calls[0]:  # The imports of the first call do not count.
                budget.timer.start()
        return function, [(args, kwargs)]

    for call in calls:  # noqa: B007 (`load` reads it)
        if budget and not budget.start_call():
            return
        record, has_succeeded = _run(load)
        yield record, has_succeeded
        if budget:
            budget.add(record)


def main() -> int:
    """Run this task's calls, write their results, and return the exit code."""
    version = ".".join(map(str, sys.version_info[:2]))
    if version != sys.argv[1]:
        sys.stderr.write(f"The client uses Python {sys.argv[1]}, but {sys.executable} is Python {version}.\n")
        return VERSION_MISMATCH
    sys.path[:1] = [os.path.abspath(DIRECTORY + "/lib"), os.getcwd()]
    sys.path += [path for path in sys.argv[2:] if path not in sys.path]
    exit_code = 0
    with open(RESULT, "wb") as file:
        for record, has_succeeded in _run_calls() if os.path.exists(CALLS) else [_run(_load_batch)]:
            file.write(record)
            file.flush()  # The next call may crash the process.
            exit_code |= not has_succeeded
        pickle.dump(None, file)
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
