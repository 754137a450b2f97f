"""Pickle the values and exceptions of calls."""

from __future__ import annotations

import io
import itertools
import os
import pickle
import sys

from .layout import DIRECTORY, RESULT, path_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import IO, Any

_result_numbers = itertools.count()


class _Output:
    """The target of a pickler. Large content goes to a file, so that it needs no copy in memory."""

    def __init__(self, bytes_max: float) -> None:
        self.file: IO[bytes] = io.BytesIO()
        self.name = ""
        self._bytes_max = bytes_max

    def write(self, data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        if not self.name and self.file.tell() + len(view) > self._bytes_max:
            buffered_content = self.content()
            self.name = f"{RESULT}.{next(_result_numbers)}"
            os.makedirs(path_of(DIRECTORY), exist_ok=True)
            self.file = open(path_of(self.name), "wb")  # noqa: SIM115 (`_dump_with` closes it)
            self.file.write(buffered_content)
        self.file.write(view)

    def content(self) -> bytes:
        self.file.seek(0)
        return self.file.read()


def _dump_with(dump: Callable[..., None], value: object, bytes_max: float) -> bytes | str:
    output = _Output(bytes_max)
    try:
        dump(value, output, pickle.HIGHEST_PROTOCOL)
        return output.name or output.content()
    except BaseException:
        if output.name:
            os.unlink(path_of(output.name))
        raise
    finally:
        output.file.close()


def dump_value(value: object, bytes_max: float = float("inf")) -> bytes | str:
    """Return a pickle, or the name of its file if it exceeds `bytes_max`."""
    if "cloudpickle" not in sys.modules:
        try:
            return _dump_with(pickle.dump, value, bytes_max)
        except (pickle.PicklingError, AttributeError, TypeError):
            pass  # cloudpickle supports more, but importing it takes longer than many calls
    import cloudpickle

    return _dump_with(cloudpickle.dump, value, bytes_max)


def describe(error: BaseException) -> tuple[bytes | str, str]:
    import traceback

    frames = error.__traceback__.tb_next if error.__traceback__ else None  # Omits the worker's own frame.
    text = "".join(traceback.format_exception(type(error), error, frames))
    print(text, end="", file=sys.__stderr__)  # Only the log needs it, because the client raises the exception.
    try:
        return dump_value(error), text
    except Exception:  # noqa: BLE001 (the client then raises RemoteError with the traceback)
        return b"", text


def module_versions() -> dict[str, str]:
    """Return the versions of the imported packages, with which the client explains a result that it cannot load."""
    names = (name for name in list(sys.modules) if "." not in name and name not in sys.stdlib_module_names)
    versions = {name: getattr(sys.modules.get(name), "__dict__", {}).get("__version__") for name in names}
    return {name: str(version) for name, version in versions.items() if isinstance(version, str)}
