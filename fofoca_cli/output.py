"""Print tables, amounts and JSON. This module imports only the standard library."""

import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import wraps
from itertools import zip_longest
from pathlib import Path
from typing import Any, Literal, ReadOnly, TextIO, TypedDict
lazy import textwrap

lazy import click

from fofoca.documents import AmountsDocument
from fofoca.warning_kinds import as_delay, relayed
from fofoca_cli.base.terminal.streams import verbatim
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import TERMINAL, print_warning
from node.base.notation.host_lists import compress_hosts
from node.base.plain_text import printable
lazy from fofoca.transport.agents import HISTORY_HEADER, TRUNCATED_HEADER, ApiResponse

_COLOURS = {
    "succeeded": "32", "alive": "32", "running": "36", "pending": "33", "suspect": "33",
    "frozen": "34", "healthy": "32", "starting": "33", "unhealthy": "31",
    "failed": "31", "lost": "31", "down": "33", "cancelled": "35", "left": "90", "asleep": "90",
}  # fmt: skip


class WithWarnings(TypedDict, total=False):
    """Any response that can have warnings."""

    warnings: ReadOnly[Sequence[str]]


GAP = "  "
MIN_COLUMN_WIDTH = 12
_BAR = "▏▎▍▌▋▊▉█"


def print_json(value: Any) -> None:
    """Print exactly one JSON document."""
    print(json.dumps(value, indent=2))


def json_option(
    print_text: Callable[[Any], object], help_text: str = "Print JSON."
) -> Callable[[Callable[..., object]], Any]:
    """Return a decorator that adds --json to a command and prints the command's return value.

    Without --json, the value is passed to `print_text`.
    """

    def declare(command: Callable[..., object]) -> Any:
        @wraps(command)
        def run(*, as_json: bool, **options: Any) -> None:
            result = command(**options)
            if as_json:
                print_json(result)
            else:
                print_text(result)

        return click.option("--json", "as_json", is_flag=True, help=help_text)(run)

    return declare


class Table[Item]:
    """A function that prints items as a table.

    Each keyword names a column, and computes its cell from an item. The column `_` has no heading.
    """

    def __init__(self, **columns: Callable[[Item], object]) -> None:
        self._columns = columns

    def __call__(self, items: Iterable[Item]) -> None:
        head = [name.replace("_", " ").strip() for name in self._columns]
        print_table(head, [[cell(item) for cell in self._columns.values()] for item in items])


def print_table(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Print aligned columns, with numbers right-aligned.

    On a terminal, states are coloured and long cells wrap if the row does not fit. In a pipe, each row is exactly one
    line.
    """
    texts = [["" if cell is None else printable(str(cell)) for cell in row] for row in rows]
    widths = [max(len(row[column]) for row in [list(head), *texts]) for column in range(len(head))]
    right_aligned = [bool(texts) and all(is_number(row[column]) for row in texts) for column in range(len(head))]
    columns = terminal_columns()
    if columns is not None:
        widths = _fit_widths(widths, columns)
    for row_index, row in enumerate([list(head), *texts]):
        for pieces in zip_longest(*map(_wrap, row, widths), fillvalue=""):
            cells = []
            for piece, width, to_right in zip(pieces, widths, right_aligned, strict=True):
                cell = piece.rjust(width) if to_right else piece.ljust(width)
                cells.append(cell if row_index == 0 else coloured(cell))
            print(GAP.join(cells).rstrip())


def terminal_columns(stream: TextIO | None = None) -> int | None:
    """Return the width of the terminal on `stream` (default: stdout), or None if it is not a terminal or has no
    width.
    """
    try:
        return os.get_terminal_size((stream or sys.stdout).fileno()).columns or None
    except OSError, ValueError:
        return None


def _fit_widths(widths: list[int], columns: int) -> list[int]:
    """Shrink the widest columns until a row fits, but not below `MIN_COLUMN_WIDTH`."""
    widths = list(widths)
    while sum(widths) + len(GAP) * (len(widths) - 1) > columns and max(widths) > MIN_COLUMN_WIDTH:
        widths[widths.index(max(widths))] -= 1
    return widths


def _wrap(text: str, width: int) -> list[str]:
    if len(text) <= width:
        return [text]
    return textwrap.wrap(text, width) or [""]


def coloured(cell: str) -> str:
    """Colour a state name if stdout is a terminal and NO_COLOR is not set."""
    colour = _COLOURS.get(cell.strip())
    if colour is None or not sys.stdout.isatty() or os.environ.get("NO_COLOR"):
        return cell
    return verbatim(f"\x1b[{colour}m{cell}\x1b[0m")


def cores(milli: int) -> str:
    """Format millicores as `250m`, `1.5` or `16`."""
    return f"{milli}m" if 0 < milli < 1000 else f"{milli / 1000:.12g}"


def size(count: int) -> str:
    """Format a number of bytes as `64M` or `1.5G`, in powers of 1024."""
    for unit, factor in (("T", 1 << 40), ("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10)):
        if count >= factor:
            return f"{count / factor:.4g}{unit}"
    return str(count)


def age(since_unix_s: float) -> str:
    """Format the time since `since_unix_s` as `12s`, `3m`, `5h` or `2d`."""
    return duration(time.time() - since_unix_s)


def duration(seconds: float) -> str:
    """Format a duration as `12s`, `3m`, `5h` or `2d`."""
    whole = max(0, int(seconds))
    for unit, factor in (("d", 86_400), ("h", 3600), ("m", 60)):
        if whole >= 2 * factor:
            return f"{whole // factor}{unit}"
    return f"{whole}s"


def bar(fraction: float, width: int = 10) -> str:
    """Render a fraction as a bar. The fraction is clamped to the range 0 to 1."""
    eighths = round(max(0.0, min(1.0, fraction)) * width * 8)
    full, rest = divmod(eighths, 8)
    return ("█" * full + (_BAR[rest - 1] if rest else "")).ljust(width, "·")


def fraction(part: AmountsDocument, whole: AmountsDocument, name: Literal["cpu_milli", "memory_bytes"]) -> float:
    """Return `part[name] / whole[name]`, or 0 if the denominator is zero or missing."""
    return part.get(name, 0) / whole[name] if whole.get(name) else 0.0


def is_number(text: str) -> bool:
    """Return whether a table cell is empty or numeric, and can therefore be aligned to the right."""
    return not text or text.replace(".", "", 1).removesuffix("%").isdigit()


def write_atomically(path: Path, chunks: Iterable[bytes], mode: int = 0o666) -> None:
    """Write a file atomically, with the permissions `mode` minus the umask. Raises CommandError on failure."""
    with atomic_writer(path, mode) as write:
        for chunk in chunks:
            write(chunk)


@contextmanager
def atomic_writer(
    path: Path, mode: int, verify: Callable[[Path], None] | None = None
) -> Iterator[Callable[[bytes], int]]:
    """Yield a write function. The data replaces `path` only if the block and `verify` succeed.

    Raises CommandError on failure.
    """
    part = path.with_name(f".{path.name}.part")
    try:
        part.unlink(missing_ok=True)
        with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            yield file.write
        if verify is not None:
            verify(part)
        os.replace(part, path)
    except OSError as error:
        raise CommandError(f"Cannot write {path}: {error.strerror}.") from None
    finally:
        part.unlink(missing_ok=True)


def print_history_notes(headers: Mapping[str, str], advice: str = "") -> None:
    """Print which jobs a response lacks. `advice` tells how to get those that were only too many."""
    if advice and TRUNCATED_HEADER in headers:
        print(f"fofoca: Older archived jobs are omitted. {advice}", file=sys.stderr)
    elif HISTORY_HEADER in headers:
        print(f"fofoca: {headers[HISTORY_HEADER]}", file=sys.stderr)


def note_absent[Item](response: ApiResponse[Item]) -> Item:
    """Print the unreachable and the sleeping hosts whose data a response lacks, and return its document."""
    if response.missing:
        print_warning(as_delay(f"No response from {response.missing}. Data that is stored only there is not included."))
    note_sleeping(response)
    return response.json()


def note_sleeping(response: ApiResponse[Any]) -> None:
    if response.sleeping:
        hosts = compress_hosts(response.sleeping.split(","))
        print_warning(as_delay(f"Data that is stored only on sleeping hosts is not included: {hosts}."))


def print_warnings(response: WithWarnings) -> None:
    """Print the warnings in a job or service response."""
    for text in response.get("warnings", ()):
        if text not in TERMINAL.printed:
            print_warning(relayed(text))
