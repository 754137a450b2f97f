"""Build the command and the uploads of a job that calls functions, and decode its results. See `worker.py`."""

from __future__ import annotations

import binascii
import io
import marshal
import pickle
import re
import sys
from collections.abc import Sequence
from functools import cache
from importlib.util import MAGIC_NUMBER
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import cloudpickle

from fofoca.archives import Archive, pack_bytes
from fofoca.errors import RemoteError, RemoteTraceback
from fofoca.functions import worker

PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
WORKER = f"{worker.DIRECTORY}/worker.py"
_TITLE = "# Python function"
"""The start of the command, which identifies such a job even where the command is truncated."""
_LAUNCHER = f"""\
{_TITLE}
for name in "$1" "$2" "$3"; do
    python=$(command -v "$name") && [ -x "$python" ] && shift 3 && exec "$python" {WORKER} "$@"
done
echo "Cannot find $1. Pass an image that contains Python $4 to the Executor." >&2
exit 127"""
_PYC_HEADER = MAGIC_NUMBER + bytes(12)

SMALL_BYTES = 64 << 10


class Outcome(NamedTuple):
    """The values that a batch of calls returned, and the exception that stopped the batch, if any."""

    values: list[Any]
    error: BaseException | None = None
    seconds: float | None = None
    """The duration of the calls, if they started."""
    small_values: bytes = b""
    """The pickled values, if they are small enough to be sent along with a dependent call."""


def command(python: str, has_image: bool) -> list[str]:
    """Return the command of a task. Without an image, it prefers the client's interpreter and sees its modules."""
    versioned = f"python{PYTHON_VERSION}"
    interpreters = [python] * 3 if python else [versioned if has_image else sys.executable, versioned, "python3"]
    paths = [] if has_image else [str(Path(each).absolute()) for each in sys.path if Path(each).is_dir()]
    return ["sh", "-c", _LAUNCHER, "sh", *interpreters, PYTHON_VERSION, *paths]


def is_command(argv: Sequence[str]) -> bool:
    """Return whether a job's command is one that `command` built."""
    return any(word.startswith(_TITLE) for word in argv)


@cache
def runtime_archive() -> Archive:
    """Return the worker and cloudpickle. The latter is compiled, because each task would otherwise compile it."""
    contents = {WORKER: Path(worker.__file__).read_bytes()}
    for source in Path(cloudpickle.__file__).parent.glob("*.py"):
        code = compile(source.read_bytes(), f"cloudpickle/{source.name}", "exec", dont_inherit=True)
        contents[f"{worker.DIRECTORY}/lib/cloudpickle/{source.stem}.pyc"] = _PYC_HEADER + marshal.dumps(code)
    return pack_bytes(contents)


def dumps(value: Any, needs: dict[Any, int] | None = None, kind: type | tuple[()] = ()) -> bytes:
    """Pickle a value. Each instance of `kind` is added to `needs`, and replaced with its position there."""
    buffer = io.BytesIO()
    _Pickler(buffer, {} if needs is None else needs, kind).dump(value)
    return buffer.getvalue()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: io.BytesIO, needs: dict[Any, int], kind: type | tuple[()]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._needs, self._kind = needs, kind

    def persistent_id(self, value: Any) -> int | None:
        return self._needs.setdefault(value, len(self._needs)) if isinstance(value, self._kind) else None


def batches_archive(needs: list[int | bytes], function_and_batches: Sequence[bytes]) -> Archive:
    """Return the input of a `map` job."""
    sections = [pickle.dumps(needs), *function_and_batches]
    offsets = accumulate(map(len, sections), initial=worker.OFFSET_BYTES * (len(sections) + 1))
    table = b"".join(offset.to_bytes(worker.OFFSET_BYTES, "big") for offset in offsets)
    return pack_bytes({worker.BATCHES: b"".join((table, *sections))})


def calls_archive(calls: Sequence[tuple[bytes, list[int | bytes]]], secret: bytes) -> Archive:
    """Return the input of a job that runs calls of `submit`."""
    return pack_bytes({worker.CALLS: pickle.dumps((secret, list(calls)), pickle.HIGHEST_PROTOCOL)})


def decode_results(data: bytes) -> tuple[list[Outcome], bool]:
    """Return the outcomes in a task's result file, and whether the worker wrote the file to its end."""
    file, outcomes = io.BytesIO(data), list[Outcome]()
    try:
        while (record := pickle.load(file)) is not None:  # noqa: S301 (the result of the user's own job)
            outcomes.append(_decode_record(*record))
    except (EOFError, pickle.UnpicklingError):
        return outcomes, False
    return outcomes, True


def decode_report(stderr: bytes, secret: bytes) -> tuple[int, list[Outcome]] | None:
    """Find the report of a slow call. Return the number of started calls, and the outcomes of the first ones."""
    for match in re.finditer(rb"(?m)^%b(\w+) (\d+) (\w+) (.*)$" % re.escape(worker.REPORT), stderr):
        if match[1] == worker.sign(secret, match[2]):
            is_intact = match[3] == worker.sign(secret, match[4])  # The call's own output can interrupt a long line.
            return int(match[2]), decode_results(binascii.a2b_base64(match[4]))[0] if is_intact else []
    return None


def _decode_record(values: bytes, exception: bytes, traceback: str, seconds: float | None) -> Outcome:
    error: BaseException | None = None
    if traceback:
        try:
            error = pickle.loads(exception)  # noqa: S301
        except Exception:  # noqa: BLE001 (the exception's class may be missing here, or may not support pickling)
            error = RemoteError(f"The call raised an exception that cannot be pickled: {traceback.splitlines()[-1]}")
        assert error is not None
        error.__cause__ = RemoteTraceback(f'\n"""\n{traceback}"""')
    try:
        return Outcome(pickle.loads(values), error, seconds, values if len(values) <= SMALL_BYTES else b"")  # noqa: S301
    except Exception as failure:  # noqa: BLE001 (unpickling can raise anything, and only this record is affected)
        return Outcome([], failure, seconds)
