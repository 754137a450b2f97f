"""Parse job option values, with one reader for each value form in scheduler/model/options.py.

A reader receives the value from click and the option name, which it uses in errors (InvalidValue or CommandError). If
an option sets several fields, its reader returns a dictionary keyed by the last component of each field path.
"""

import os
import posixpath
import re
import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fofoca import content_syntax, limit_syntax, value_syntax
from fofoca.errors import InvalidArgument
from fofoca.local_system import linux_path
from fofoca_cli.support.exit_codes import CommandError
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
lazy from fofoca_cli.options.rows import read_rows

Reader = Callable[[Any, str], Any]


def repeated(read: Callable[[str], Any]) -> Reader:
    """Return a reader for a repeatable option that applies `read` to each value."""
    return lambda texts, _: [read(text) for text in texts]


def size(text: str, name: str) -> int:
    """Parse a size in bytes. Unlike other sizes, 0 is allowed."""
    return 0 if text == "0" else parse_size(text, name)


def _words(text: str, name: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise InvalidValue(name, text, f"Use shell syntax for the arguments ({error}).") from None


def _error_file(text: str, name: str) -> str:
    if re.fullmatch(r"[A-Za-z_]\w*=[^/%]*", text, re.ASCII):  # in docker, -e means --env
        raise InvalidValue(name, text, f"This option sets the stderr file. To set a variable, use --env {text}.")
    return text


def _rows(path: str, name: str) -> dict[str, Any]:
    return read_rows(path, name)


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
    "folder": lambda text, _: linux_path(os.path.abspath(text)) if text[:1] != "/" else posixpath.normpath(text),
    "error-file": _error_file,
    "open-mode": lambda text, _: text == "append",
    "words": _words,
    "lines": _rows,
    "rows": _rows,
    "http": value_syntax.parse_http_check,
    "statuses": value_syntax.parse_statuses,
    "scratch": lambda text, _: value_syntax.parse_scratch(text),
    "counts": parse_counts,
    "typed-counts": lambda texts, name: parse_counts(texts, name, typed=True),
    "disk": repeated(limit_syntax.parse_disk_limit),
    "huge-pages": repeated(limit_syntax.parse_huge_pages),
    "rlimit": repeated(limit_syntax.parse_rlimit),
    "publish": repeated(value_syntax.parse_port),
    "host": repeated(value_syntax.parse_host),
    "capability": repeated(value_syntax.parse_capability),
    "volume": repeated(value_syntax.parse_volume),
    "tmpfs": repeated(value_syntax.parse_tmpfs),
    "secret": repeated(content_syntax.parse_secret),
    "config": repeated(content_syntax.parse_config),
}


def read(form: str, value: Any, name: str) -> Any:
    """Parse an option value into its API representation."""
    try:
        parsed = READERS[form](value, name)
    except InvalidArgument as error:
        raise InvalidValue(error.field, error.value, error.expected) from None
    except content_syntax.InvalidContent as error:
        raise CommandError(str(error)) from None
    if isinstance(parsed, Sequence) and not isinstance(parsed, str):
        return list(parsed)
    return parsed
