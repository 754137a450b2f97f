"""Limit the size of a job spec. A refusal names the part that is too large."""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec

STRING_BYTES_MAX = (128 << 10) - 1
"""Linux's limit on one argument or one NAME=VALUE."""
COMMAND_BYTES_MAX = (2 << 20) - (16 << 10)
"""Linux's usual limit on the arguments and the environment together, less the variables that a node adds."""
STRING_OVERHEAD_BYTES = 9
"""Linux also counts each string's terminator and pointer."""
FILES_BYTES_MAX = 2 << 20
OPTIONS_BYTES_MAX = 64 << 10
"""The limit on the parts without a limit of their own."""
OBJECT_BYTES_MAX = 672 << 10
"""The limit on a schedule, and on all versions of a service.

A change sends the old and the new object to etcd, whose default limit on a request is 1.5 MiB.
"""
SERVICE_BYTES_MAX = OBJECT_BYTES_MAX // 3
"""The limit on a site, and on one version of a service, which must leave space for updates."""

_COMMAND_FIELDS = ("env", "argv", "arguments", "script.arguments")
_FILE_FIELDS = ("files.secrets", "files.configs")
_NOUNS = {
    "env": "environment",
    "argv": "command",
    "arguments": "arguments",
    "script.arguments": "script's arguments",
    "script.text": "script",
    "files.secrets": "secrets",
    "files.configs": "config files",
    "files.inputs": "inputs",
    "files.subsets": "files of single tasks",
    "rows.values": "rows",
    "row_sizes.sizes": "rows",
    "queueing.after": "dependencies",
    "array.listed": "array indices",
    "origin.array.listed": "array indices",
    "origin.runs": "array indices",
}
"""The parts that have their own limits."""

_encode = msgspec.msgpack.Encoder().encode


class _Part(NamedTuple):
    size_bytes: int
    field: str

    @property
    def noun(self) -> str:
        return _NOUNS.get(self.field, f"field {self.field}")


def check_size(spec: JobSpec) -> int:
    """Return the encoded size of a spec. Raises InvalidSpec if a part is too large."""
    size_bytes = len(_encode(spec))
    if size_bytes > OPTIONS_BYTES_MAX:
        parts = list(_parts(spec))
        command_parts = [part for part in parts if part.field in _COMMAND_FIELDS]
        _check_command(spec, largest=max(command_parts))
        file_parts = [part for part in parts if part.field in _FILE_FIELDS]
        _check_sum(file_parts, FILES_BYTES_MAX, "The secrets and config files of a job")
        option_parts = [part for part in parts if part.field not in _NOUNS]
        _check_sum(option_parts, OPTIONS_BYTES_MAX, "The options of a job")
    return size_bytes


def check_total_size(spec: JobSpec, bytes_max: int, subject: str, other_bytes: int = 0) -> None:
    """Raise InvalidSpec if an object with a spec and `other_bytes` is too large. `subject` begins the explanation."""
    size_bytes = len(_encode(spec)) + other_bytes
    if size_bytes > bytes_max:
        raise _too_large(max(_parts(spec)), size_bytes, bytes_max, subject)


def _parts(value: msgspec.Struct, prefix: str = "") -> Iterator[_Part]:
    for name in value.__struct_fields__:
        inner = getattr(value, name)
        if isinstance(inner, msgspec.Struct):
            yield from _parts(inner, f"{prefix}{name}.")
        elif isinstance(inner, str | tuple):
            yield _Part(len(_encode(inner)) if inner else 0, prefix + name)


def _check_sum(parts: list[_Part], bytes_max: int, subject: str) -> None:
    size_bytes = sum(part.size_bytes for part in parts)
    if size_bytes > bytes_max:
        raise _too_large(max(parts), size_bytes, bytes_max, subject)


def _check_command(spec: JobSpec, largest: _Part) -> None:
    variables = [(len(f"{name}={value}".encode()), name) for name, value in spec.env]
    longest_bytes, longest_name = max(variables, default=(0, ""))
    advice = f"Linux allows {STRING_BYTES_MAX:,}. Pass the data in a file."
    if longest_bytes > STRING_BYTES_MAX:
        raise InvalidSpec("env", longest_name, f"This environment variable has {longest_bytes:,} bytes, and {advice}")
    sizes = [size_bytes for size_bytes, _ in variables]
    script_arguments = spec.script.arguments if spec.script is not None else ()
    for field, words in (("argv", spec.argv), ("arguments", spec.arguments), ("script.arguments", script_arguments)):
        for word in words:
            sizes.append(len(word.encode()))
            if sizes[-1] > STRING_BYTES_MAX:
                raise InvalidSpec(field, f"{word[:20]}...", f"This argument has {sizes[-1]:,} bytes, and {advice}")
    total_bytes = sum(sizes) + STRING_OVERHEAD_BYTES * len(sizes)
    if total_bytes > COMMAND_BYTES_MAX:
        raise _too_large(largest, total_bytes, COMMAND_BYTES_MAX, "The environment and the arguments together")


def _too_large(largest: _Part, size_bytes: int, bytes_max: int, subject: str) -> InvalidSpec:
    expected = f"{subject} can have at most {bytes_max:,} bytes. Shorten the largest part, the {largest.noun}."
    return InvalidSpec(largest.field, f"{size_bytes:,} bytes in total", expected)
