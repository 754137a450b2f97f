"""Build the command and the uploads of a job that calls functions, and decode its results."""

import io
import linecache
import marshal
import pickle
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from importlib.util import MAGIC_NUMBER
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import cloudpickle

from fofoca.archives import Archive, pack_bytes
from fofoca.errors import RemoteError, RemoteTraceback, UnsafeCall
from fofoca.functions.machine.model import Content, Outcome, Source
from fofoca.functions.pickling import load, sent_maps, sent_sources
from fofoca.functions.task_events import TaskEvents
from fofoca.functions.versions import load_values
from fofoca.functions.worker import layout
from fofoca.functions.worker.risks import REFUSAL

PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
WORKER = f"{layout.DIRECTORY}/worker.py"
_TITLE = "# Python function"
"""The start of the command, which identifies such a job even where the command is truncated."""
_LAUNCHER = f"""\
for name in "$1" "$2" "$3"; do
    python=$(command -v "$name") && [ -x "$python" ] && shift 3 && exec "$python" -u {WORKER} "$@"
done
echo "Cannot find $1. Pass an image that contains Python $4 to the Executor." >&2
exit 127"""
_PYC_HEADER = MAGIC_NUMBER + bytes(12)

Locate = Callable[[str], tuple[Source, str]]
"""Returns the archive and the member for the path of a large value."""


class MapShape(NamedTuple):
    """The identity and the size of a `map`. Its command contains them, so that they survive a rerun."""

    token: str
    calls: int
    chunksize: int

    def __str__(self) -> str:
        return f"(map {self.token} of {self.calls} calls in batches of {self.chunksize})"

    @classmethod
    def of(cls, argv: Sequence[str]) -> MapShape | None:
        """Return the shape in a job's command, or None if an earlier release has submitted the job."""
        match = re.search(r"\(map (\w+) of (\d+) calls in batches of (\d+)\)", " ".join(argv))
        if match is None:
            return None
        return cls(token=match[1], calls=int(match[2]), chunksize=int(match[3]))

    def batch_sizes(self) -> list[int]:
        return [min(self.chunksize, self.calls - start) for start in range(0, self.calls, self.chunksize)]


def interpreters(python: str, has_image: bool) -> list[str]:
    """Return three names for a task's interpreter. Without an image, the client's own is preferred."""
    versioned = f"python{PYTHON_VERSION}"
    if python:
        return [python] * 3
    return [versioned if has_image else sys.executable, versioned, "python3"]


def command(python: str, has_image: bool, shape: MapShape | None = None) -> list[str]:
    """Return the command of a task. Without an image, the task sees the client's modules."""
    if has_image:
        paths = []
    else:
        paths = [str(Path(directory).absolute()) for directory in sys.path if Path(directory).is_dir()]
    script = f"{_TITLE} {shape or ''}\n{_LAUNCHER}"
    return ["sh", "-c", script, "sh", *interpreters(python, has_image), PYTHON_VERSION, *paths]


def is_command(argv: Sequence[str]) -> bool:
    """Return whether a job's command is one that `command` built."""
    return any(word.startswith(_TITLE) for word in argv)


@cache
def runtime_archive() -> Archive:
    """Return the worker and cloudpickle. They are compiled, because each task would otherwise compile them."""
    worker = Path(layout.__file__).parent
    contents = {WORKER: (worker / "start.py").read_bytes()}
    for name, directory in ((layout.PACKAGE_NAME, worker), ("cloudpickle", Path(cloudpickle.__file__).parent)):
        for compiled in directory.glob("*.pyc"):  # An executor in a task has only these files of cloudpickle.
            contents[f"{layout.LIBRARY}/{name}/{compiled.name}"] = compiled.read_bytes()
        for source in directory.glob("*.py"):
            code = compile(source.read_bytes(), f"{name}/{source.name}", "exec", dont_inherit=True)
            contents[f"{layout.LIBRARY}/{name}/{source.stem}.pyc"] = _PYC_HEADER + marshal.dumps(code)
    return pack_bytes(contents)


def batches_archive(sections: Sequence[bytes]) -> Archive:
    """Return the input of a `map` job. `layout.py` describes the sections."""
    offsets = accumulate(map(len, sections), initial=layout.OFFSET_BYTES * (len(sections) + 1))
    table = b"".join(offset.to_bytes(layout.OFFSET_BYTES, "big") for offset in offsets)
    return pack_bytes({layout.BATCHES: b"".join((table, *sections))})


def calls_archive(calls: Sequence[tuple[bytes, list[Any]]]) -> Archive:
    """Return the input of a job that runs calls of `submit`."""
    return pack_bytes({layout.CALLS: pickle.dumps(list(calls), pickle.HIGHEST_PROTOCOL)})


def decode_results(
    data: bytes, locate: Locate | None = None, versions: dict[str, str] | None = None
) -> tuple[list[Outcome], bool]:
    """Return the outcomes in a task's result file, and whether the worker wrote the file to its end.

    `versions` has the package versions from the earlier records of the same process, and receives the new ones.
    """
    file = io.BytesIO(data)
    outcomes = list[Outcome]()
    versions = {} if versions is None else versions
    # A record has the values, exception, traceback, seconds and versions, followed by the fields of `TaskEvents`.
    try:
        while (record := pickle.load(file)) is not None:  # noqa: S301 (the result of the user's own job)
            versions.update(*record[4:5])  # The records of earlier releases have no versions.
            outcome = _decode_record(record, locate, dict(versions))
            events = TaskEvents(*record[5:])
            outcomes.append(outcome._replace(events=events, calls=events.call_count))
    except EOFError, pickle.UnpicklingError:
        return outcomes, False
    return outcomes, True


def _decode_record(record: Sequence[Any], locate: Locate | None, versions: Mapping[str, str]) -> Outcome:
    values, exception, traceback, seconds = record[:4]
    error = _decode_exception(exception, traceback) if traceback else None
    if isinstance(values, str):
        if locate is None:
            return Outcome([], RemoteError(f"The result is lost, because a later call deleted {values}."), seconds)
        source, member = locate(values)
        source.undelivered.add(member)
        return Outcome([], error, seconds, Content(b"", source, member, versions))
    try:
        return Outcome(load_values(io.BytesIO(values), versions), error, seconds, Content(values, versions=versions))
    except Exception as failure:  # noqa: BLE001 (unpickling can raise anything, and only this record is affected)
        return Outcome([], failure, seconds)


def _decode_exception(exception: bytes, traceback: str) -> BaseException:
    error: BaseException
    try:
        error = load(io.BytesIO(exception))
    except Exception:  # noqa: BLE001 (the exception's class may be missing here, or may not support pickling)
        error = RemoteError(f"The call raised an exception that cannot be pickled: {traceback.splitlines()[-1]}")
    if type(error) is RuntimeError and list(map(str, error.args[:1])) == [REFUSAL]:
        error = UnsafeCall(error.args[1])
    elif isinstance(error, ModuleNotFoundError) and error.name == "fofoca":
        error.add_note("To submit jobs from a function, pass api_access=True to the Executor.")
    elif isinstance(error, ModuleNotFoundError):
        error.add_note("The task lacks this module. Add its package to pip=, or its files to upload=, of the Executor.")
        path = str(getattr(sys.modules.get(error.name or ""), "__file__", ""))
        if path.startswith("/tmp/"):  # noqa: S108
            error.add_note(f"This process has imported {path}, but each container has its own /tmp.")
    elif isinstance(error, FileNotFoundError) and layout.MODULES in str(error.filename):
        error.add_note("Only the code of your modules is sent. To send their data files, pass the package in upload=.")
    elif type(error) is ValueError and sent_maps:
        error.add_note(
            f"Calls receive the memory map of {min(sent_maps)} as a read-only array, because their writes would be "
            "lost. If this one writes to it, return the values instead."
        )
    error.__cause__ = RemoteTraceback(f'\n"""\n{_with_source_lines(traceback)}"""')
    return error


def _with_source_lines(traceback: str) -> str:
    """Add the lines of the main script or notebook, whose files the task does not have."""

    def complete(frame: re.Match[str]) -> str:
        filename, line_number = frame.groups()
        if filename in sent_sources:
            line = linecache.getline(filename, int(line_number)).strip()
        else:
            line = ""
        return f"{frame[0]}    {line}\n" if line else frame[0]

    return re.sub(r'(?m)^  File "(.+)", line (\d+), in .+\n(?!    )', complete, traceback)
