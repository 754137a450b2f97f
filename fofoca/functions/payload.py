"""Build the command and the uploads of a job that calls functions, and decode its results. See `worker.py`."""

from __future__ import annotations

import io
import marshal
import pickle
import sys
from collections.abc import Callable, Sequence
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

Call = tuple[Sequence[Any], dict[str, Any]]


class Outcome(NamedTuple):
    """The values that a batch of calls returned, and the exception that stopped the batch, if any."""

    values: list[Any]
    error: BaseException | None = None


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


def calls_archive(
    function: Callable[..., Any], batches: Sequence[Sequence[Call]], reference: Callable[[Any], Any], kind: type
) -> Archive:
    """Pickle a function and its calls. Each instance of `kind` is replaced with `reference(instance)`."""

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def persistent_id(self, value: Any) -> Any:
            return reference(value) if isinstance(value, kind) else None

    sections = []
    for value in (function, *batches):
        buffer = io.BytesIO()
        Pickler(buffer, pickle.HIGHEST_PROTOCOL).dump(value)
        sections.append(buffer.getvalue())
    offsets = accumulate(map(len, sections), initial=worker.OFFSET_BYTES * (len(sections) + 1))
    table = b"".join(offset.to_bytes(worker.OFFSET_BYTES, "big") for offset in offsets)
    return pack_bytes({worker.CALLS: b"".join((table, *sections))})


def decode_result(data: bytes) -> Outcome:
    """Decode the result file of a task. Raises whatever unpickling a returned value raises."""
    values, exception, traceback = pickle.loads(data)  # noqa: S301 (the result of the user's own job)
    error: BaseException | None = None
    if traceback:
        try:
            error = pickle.loads(exception)  # noqa: S301
        except Exception:  # noqa: BLE001 (the exception's class may be missing here, or may not support pickling)
            error = RemoteError(f"The call raised an exception that cannot be pickled: {traceback.splitlines()[-1]}")
        assert error is not None
        error.__cause__ = RemoteTraceback(f'\n"""\n{traceback}"""')
    return Outcome(pickle.loads(values), error)  # noqa: S301
