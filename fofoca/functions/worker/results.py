"""Pickle the values and exceptions of calls."""

import io
import os
import pickle
import sys
lazy import mmap
lazy import tarfile
lazy import traceback
lazy from collections.abc import Callable
lazy from typing import IO, Any

lazy import cloudpickle

from .layout import CHUNK_BYTES, OBJECTS, RESULT, VALUE_PREFIX, path_of

MAPPED_BYTES_MIN = 8 << 20
"""Smaller buffers are copied, because each map needs a file descriptor."""
_TAR_BLOCK_BYTES = 512

is_warm = False
inline_bytes_max: float = CHUNK_BYTES
"""The size above which a call's value goes to a file instead of its record."""


def held_member(path: str) -> str:
    """Return the pickle's path in the archive of a warm result. It is unique, so that a job can upload many."""
    return f"{path}-value"


class _Output:
    """The target of a pickler. Large content goes to a file, so that it needs no copy in memory.

    With `may_hold`, the file is a tar archive among the objects, which other workers and the file store accept. Large
    buffers such as arrays follow the pickle as separate members, so that a reader can map them instead of copying them.
    """

    def __init__(self, bytes_max: float, may_hold: bool) -> None:
        self.file: IO[bytes] = io.BytesIO()
        self.name = ""
        self._bytes_max = bytes_max
        self._may_hold = may_hold
        self._buffers: list[memoryview] = []

    def write(self, data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        if not self.name and self.file.tell() + len(view) > self._bytes_max:
            self._open_file()
        self.file.write(view)

    def _open_file(self) -> None:
        buffered_content = self.content()
        os.makedirs(path_of(OBJECTS), exist_ok=True)
        if self._may_hold:
            self.name = f"{OBJECTS}/{VALUE_PREFIX}{os.urandom(16).hex()}"
            buffered_content = bytes(_TAR_BLOCK_BYTES) + buffered_content
        else:
            self.name = f"{RESULT}.{int.from_bytes(os.urandom(7))}"  # Other processes and attempts also write these.
        self.file = open(path_of(self.name), "wb")  # noqa: SIM115 (`_dump_with` closes it)
        self.file.write(buffered_content)

    def is_in_band(self, buffer: pickle.PickleBuffer) -> bool:
        if len(buffer.raw()) <= max(self._bytes_max, MAPPED_BYTES_MIN):
            return True
        if not self.name:
            self._open_file()
        self._buffers.append(buffer.raw())
        return False

    def finish_archive(self) -> None:
        def header(name: str, size_bytes: int) -> bytes:
            member = tarfile.TarInfo(name)
            member.size = size_bytes
            return member.tobuf(tarfile.GNU_FORMAT)

        pickle_bytes = self.file.tell() - _TAR_BLOCK_BYTES
        for number, buffer in enumerate(self._buffers):
            padding = bytes(-self.file.tell() % _TAR_BLOCK_BYTES)
            self.file.writelines((padding, header(f"{held_member(self.name)}.{number}", len(buffer)), buffer))
        self.file.write(bytes(-self.file.tell() % _TAR_BLOCK_BYTES + 2 * _TAR_BLOCK_BYTES))
        self.file.seek(0)
        self.file.write(header(held_member(self.name), pickle_bytes))

    def content(self) -> bytes:
        self.file.seek(0)
        return self.file.read()


def _dump_with(dump: Callable[..., None], value: object, bytes_max: float) -> bytes | str:
    may_hold = is_warm and bytes_max < float("inf")
    output = _Output(bytes_max, may_hold)
    try:
        dump(value, output, pickle.HIGHEST_PROTOCOL, buffer_callback=output.is_in_band if may_hold else None)
        if output.name.startswith(OBJECTS):
            output.finish_archive()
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
        except pickle.PicklingError, AttributeError, TypeError:
            pass  # cloudpickle supports more, but importing it takes longer than many calls
    return _dump_with(cloudpickle.dump, value, bytes_max)


def seek_member(archive: IO[bytes], name: str) -> list[memoryview]:
    """Move to a pickle in a tar archive, and return copy-on-write maps of its buffers. Raises KeyError without it."""
    with tarfile.TarFile(fileobj=archive) as members:
        buffers = [member for member in members if member.name.startswith(f"{name}.")]
        archive.seek(members.getmember(name).offset_data)
    if not buffers:
        return []
    content = memoryview(mmap.mmap(archive.fileno(), 0, access=mmap.ACCESS_COPY))
    return [content[member.offset_data : member.offset_data + member.size] for member in buffers]


def describe(error: BaseException) -> tuple[bytes | str, str]:
    frames = error.__traceback__.tb_next if error.__traceback__ else None  # Omits the worker's own frame.
    text = "".join(traceback.format_exception(type(error), error, frames))
    print(text, end="", file=sys.__stderr__)  # Only the log needs it, because the client raises the exception.
    try:
        return dump_value(error), text
    except Exception:  # noqa: BLE001 (the client then raises RemoteError with the traceback)
        return b"", text


def module_versions() -> dict[str, str]:
    """Return the versions of the imported packages, which the client compares with its own."""
    names = (name for name in list(sys.modules) if "." not in name and name not in sys.stdlib_module_names)
    versions = {name: getattr(sys.modules.get(name), "__dict__", {}).get("__version__") for name in names}
    return {name: str(version) for name, version in versions.items() if isinstance(version, str)}
