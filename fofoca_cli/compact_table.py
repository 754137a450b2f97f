"""Print tables with one line per row that fit a terminal, by truncating or omitting the least important columns."""

import sys
from collections.abc import Iterable, Sequence
from typing import Any
from unicodedata import east_asian_width

lazy import click

from fofoca_cli import output
from node.base.plain_text import printable

UNLIMITED = 1 << 30
"""The table width for --wide."""
DEFAULT_WIDTH = 80
OMIT = 0
ELLIPSIS = "…"

Reductions = Sequence[tuple[str, int]]
"""The steps that narrow a table, least harmful first. Each is a heading and the column's smallest width, or OMIT.

All columns with that heading are affected.
"""


def wide_option(command: Any) -> Any:
    """Add --wide to a command."""
    return click.option("--wide", is_flag=True, help="Do not shorten tables to fit the terminal.")(command)


def table_width(wide: bool) -> int | None:
    """Return the width that a table may use, or None for a pipe, which gets the columns that scripts expect."""
    if wide:
        return UNLIMITED
    return output.terminal_columns() or (DEFAULT_WIDTH if sys.stdout.isatty() else None)


def print_compact(head: Sequence[str], rows: Iterable[Sequence[Any]], width: int, reductions: Reductions) -> None:
    """Print a table in at most `width` character cells per line."""
    body = [["" if cell is None else printable(str(cell)) for cell in row] for row in rows]
    natural_widths = [max(map(_cells, column)) for column in zip(head, *body, strict=True)]
    widths = _fit(head, natural_widths, width, reductions)
    right_aligned = [bool(body) and all(output.is_number(row[column]) for row in body) for column in range(len(head))]
    for row_index, row in enumerate([head, *body]):
        cells = []
        remaining = width
        for text, column_width, to_right in zip(row, widths, right_aligned, strict=True):
            available = min(column_width, remaining)
            if available > 0:
                shown = truncate(text, available)
                padding = " " * (available - _cells(shown))
                if row_index > 0:  # Headings are not coloured.
                    shown = output.coloured(shown)
                cells.append(padding + shown if to_right else shown + padding)
                remaining -= available + len(output.GAP)
        print(output.GAP.join(cells).rstrip())


def truncate(text: str, width: int) -> str:
    """Shorten text to `width` character cells, and mark the cut with an ellipsis."""
    if _cells(text) <= width:
        return text
    text = text[:width]
    while text and _cells(text) >= width:
        text = text[:-1]
    return text + ELLIPSIS


def _fit(head: Sequence[str], natural: Sequence[int], width: int, reductions: Reductions) -> list[int]:
    """Apply reductions until the table fits. Then return any spare width to the truncated columns."""
    widths = list(natural)

    def spare() -> int:
        return width + len(output.GAP) - sum(column_width + len(output.GAP) for column_width in widths if column_width)

    reduced: list[int] = []
    for heading, smallest in reductions:
        if spare() >= 0:
            break
        for column, name in enumerate(head):
            if name == heading:
                widths[column] = min(widths[column], smallest)
                reduced.append(column)
    for column in reversed(reduced):
        if widths[column]:
            widths[column] = min(natural[column], widths[column] + max(0, spare()))
    return widths


def _cells(text: str) -> int:
    """Return the number of character cells that a terminal needs for the text."""
    if text.isascii():
        return len(text)
    return sum(2 if east_asian_width(char) in ("W", "F") else 1 for char in text)  # wide or full-width
