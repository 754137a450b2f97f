"""The program that runs a batch of function calls in a task. Only this process and the client unpickle anything.

The executor uploads this file, so the task needs nothing but Python. It imports nothing from Fofoca, and its syntax
must be valid in old versions of Python, so that it can report a version mismatch.

The arguments are the client's Python version and additional module directories. These files are in `.fofoca/`:

- `lib/`: the client's version of cloudpickle.
- `calls`: a table of offsets, the pickled function, and one pickled list of (args, kwargs) for each task.
- `needs/JOB/`: the artifacts of each job whose future is an argument.
- `result`: written by this program. It is a pickled (values, exception, traceback). The first two are pickled
  separately, so that the traceback is available even if the client cannot unpickle the exception.
"""

from __future__ import annotations

import io
import os
import pickle
import sys

DIRECTORY = ".fofoca"
CALLS = DIRECTORY + "/calls"
RESULT = DIRECTORY + "/result"
NEEDS = DIRECTORY + "/needs"
OFFSET_BYTES = 8
VERSION_MISMATCH = 78
"""The exit code if the task's Python version differs from the client's (EX_CONFIG)."""


class _Unpickler(pickle.Unpickler):
    """Replaces each future with its value. A future is a job ID, or a list with its value if that was known."""

    def persistent_load(self, future: int | list[object]) -> object:
        if isinstance(future, list):
            return future[0]
        with open(f"{NEEDS}/{future}/{RESULT}", "rb") as file:
            return pickle.loads(pickle.load(file)[0])[0]  # noqa: S301 (the user's own data)


def _read_section(number: int) -> io.BytesIO:
    with open(CALLS, "rb") as file:
        file.seek(number * OFFSET_BYTES)
        start, end = (int.from_bytes(file.read(OFFSET_BYTES), "big") for _ in range(2))
        file.seek(start)
        return io.BytesIO(file.read(end - start))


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


def main() -> int:
    """Run this task's calls until one raises an exception, write the result, and return the exit code."""
    version = ".".join(map(str, sys.version_info[:2]))
    if version != sys.argv[1]:
        sys.stderr.write(f"The client uses Python {sys.argv[1]}, but {sys.executable} is Python {version}.\n")
        return VERSION_MISMATCH
    result_path = os.path.abspath(RESULT)  # The function may change the working directory.
    sys.path[:1] = [os.path.abspath(DIRECTORY + "/lib"), os.getcwd()]
    sys.path += [path for path in sys.argv[2:] if path not in sys.path]
    values: list[object] = []
    exception, text = b"", ""
    try:
        function = _Unpickler(_read_section(0)).load()
        for args, kwargs in _Unpickler(_read_section(1 + int(os.environ.get("FOFOCA_TASK_INDEX", 0)))).load():
            values.append(function(*args, **kwargs))
    except BaseException as error:  # noqa: BLE001 (the client re-raises it)
        exception, text = _describe(error)
    try:
        pickled = _dumps(values)
    except Exception as error:  # noqa: BLE001 (the client re-raises it)
        pickled, (exception, text) = _dumps([]), _describe(error)
    with open(result_path, "wb") as file:
        pickle.dump((pickled, exception, text), file, pickle.HIGHEST_PROTOCOL)
    return 1 if text else 0


if __name__ == "__main__":
    sys.exit(main())
