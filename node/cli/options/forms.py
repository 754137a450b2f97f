"""Parse job option values, with one reader for each value form in scheduler/model/options.py.

A reader receives the value from click and the option name, which it uses in errors (InvalidValue or CommandError). If
an option sets several fields, its reader returns a dictionary keyed by the last component of each field path.
"""

from __future__ import annotations

import base64
import os
import re
import shlex
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from fofoca import value_syntax
from fofoca.errors import InvalidArgument
from node.base.config.limit_syntax import parse_bounds, parse_rates
from node.base.errors import InvalidValue
from node.base.notation.job_syntax import (
    parse_counts,
    parse_dependencies,
    parse_mail_types,
    parse_signal,
    parse_warning,
)
from node.base.notation.quantities import parse_cpu, parse_duration, parse_size
from node.base.notation.timestamps import parse_timestamp
from node.command_support.exit_codes import CommandError

Reader = Callable[[Any, str], Any]
SELF = "self"


def repeated(read: Callable[[str], Any]) -> Reader:
    """Return a reader for a repeatable option that applies `read` to each value."""
    return lambda texts, _: [read(text) for text in texts]


def size(text: str, name: str) -> int:
    """Parse a size in bytes. Unlike other sizes, 0 is allowed."""
    return 0 if text == "0" else parse_size(text, name)


def _disk(text: str) -> dict[str, Any]:
    name, colon, rates = text.rpartition(":")
    return ({"disk": name} if colon else {}) | parse_rates(rates, "disk-limit")


def _huge_pages(text: str) -> dict[str, Any]:
    page, equals, amount = text.partition("=")
    if not equals:
        raise CommandError(f"huge-pages: {text!r} is not valid. Use a page size and an amount, such as 2MB=64M.")
    return {"page": page, "bytes": size(amount, "huge-pages")}


def _rlimit(text: str) -> dict[str, Any]:
    name, equals, values = text.partition("=")
    if not equals:
        raise CommandError(f"rlimit: {text!r} is not valid. Use NAME=SOFT or NAME=SOFT:HARD, such as nofile=1024:4096.")
    soft, hard = parse_bounds(name, values, f"rlimit {name}")
    return {"name": name, "soft": soft, "hard": hard}


def _words(text: str, name: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise InvalidValue(name, text, f"Use shell syntax for the arguments ({error}).") from None


def _error_file(text: str, name: str) -> str:
    if re.fullmatch(r"[A-Za-z_]\w*=[^/%]*", text, re.ASCII):  # in docker, -e means --env
        raise InvalidValue(name, text, f"This option sets the stderr file. To set a variable, use --env {text}.")
    return text


def _secret(text: str) -> dict[str, Any]:
    """Parse a secret and read its content.

    The content cannot be given inline, because all users on the host can read command lines.
    """
    name, equals, source = text.partition("=")
    if not (name and equals and (source == "-" or source[:1] in "@$") and source):
        raise CommandError(f"secret: {name}=... is not valid. Use NAME=@FILE, NAME='$VARIABLE' or NAME=-.")
    return {"name": name, "content": base64.b64encode(_content(f"--secret {name}", source)).decode()}


def _config(text: str) -> dict[str, Any]:
    """Parse a config and read its content. A file that is executable locally is also executable in the task."""
    target, _, source = text.partition("=")
    kind, colon, content = source.partition(":")
    if not target.startswith("/") or not (source == "-" or source[:1] in ("@", "$") or (colon and kind == "text")):
        raise CommandError(f"config: {target}=... is not valid. Use TARGET=@FILE, such as /etc/app.toml=@app.toml.")
    data = content.encode() if kind == "text" else _content(f"--config {target}", source)
    executable = source.startswith("@") and os.access(source[1:], os.X_OK)
    return {
        "target": target,
        "content": base64.b64encode(data).decode(),
        **({"executable": True} if executable else {}),
    }


def _content(name: str, source: str) -> bytes:
    from scheduler.model.spec.files import SECRET_BYTES_MAX  # slow import that only jobs with files need

    def read_limited(file: BinaryIO, label: str) -> bytes:
        data = file.read(SECRET_BYTES_MAX + 1)
        if len(data) <= SECRET_BYTES_MAX:
            return data
        size_bytes = os.fstat(file.fileno()).st_size  # not meaningful for pipes and devices
        has = f"has {size_bytes:,} bytes" if size_bytes >= len(data) else "is too large"
        raise CommandError(f"{name}: {label} {has}, and the limit is {SECRET_BYTES_MAX:,} bytes. Use a volume instead.")

    if source == "-":
        return read_limited(sys.stdin.buffer, "The standard input")
    if source.startswith("$"):
        if source[1:] not in os.environ:
            raise CommandError(f"{name}: The environment variable {source[1:]} is not set.")
        return os.environb[os.fsencode(source[1:])]
    try:
        with Path(source[1:]).open("rb") as file:
            return read_limited(file, source[1:])
    except OSError as error:
        raise CommandError(f"{name}: Cannot read {source[1:]}: {error.strerror}.") from None


READERS: Mapping[str, Reader] = {
    "text": lambda value, _: value,
    "image": lambda value, _: value,
    "number": lambda value, _: value,
    "choice": lambda value, _: value,
    "flag": lambda value, _: value,
    "cancel": lambda value, _: "cancel" if value else None,
    "cores": parse_cpu,
    "size": size,
    "time": parse_duration,
    "mac": lambda text, _: text.lower(),
    "signal": parse_signal,
    "warning": lambda text, _: parse_warning(text),
    "moment": lambda text, name: parse_timestamp(text, name, time.time()),
    "dependencies": lambda text, _: parse_dependencies(text),
    "occasions": lambda text, _: parse_mail_types(text),
    "folder": lambda text, _: os.path.abspath(text),
    "error-file": _error_file,
    "open-mode": lambda text, _: text == "append",
    "words": _words,
    "http": value_syntax.parse_http_check,
    "statuses": value_syntax.parse_statuses,
    "scratch": lambda text, _: value_syntax.parse_scratch(text),
    "counts": parse_counts,
    "typed-counts": lambda texts, name: parse_counts(texts, name, typed=True),
    "apart": lambda texts, _: [text for text in texts if text != SELF],
    "disk": repeated(_disk),
    "huge-pages": repeated(_huge_pages),
    "rlimit": repeated(_rlimit),
    "publish": repeated(value_syntax.parse_port),
    "host": repeated(value_syntax.parse_host),
    "capability": repeated(value_syntax.parse_capability),
    "volume": repeated(value_syntax.parse_volume),
    "tmpfs": repeated(value_syntax.parse_tmpfs),
    "secret": repeated(_secret),
    "config": repeated(_config),
}


def read(form: str, value: Any, name: str) -> Any:
    """Parse an option value into its API representation."""
    try:
        parsed = READERS[form](value, name)
    except InvalidArgument as error:
        raise InvalidValue(error.field, error.value, error.expected) from None
    return list(parsed) if isinstance(parsed, Sequence) and not isinstance(parsed, str) else parsed
