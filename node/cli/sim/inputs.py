"""What the commands that read traces share: which lines count, and telling what was assumed, wrong or left out."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from node.cli.exit_codes import CommandError

if TYPE_CHECKING:
    from sim.replay.tasks import Visit
    from sim.text_files import Findings

SHOWN = 5
FIRST_IN_JSON = 10
PIECE_BYTES = 1 << 20

Command = Callable[..., Any]


def filter_option(command: Command) -> Command:
    """Which jobs of a batch trace count."""
    choice = click.Choice(["none", "strong"])
    return click.option(
        "--filter",
        "strong",
        type=choice,
        default="none",
        show_default=True,
        help="Job filter. strong drops SWF jobs with invalid fields and truncates run times to their limits.",
    )(command)


def strict_option(command: Command) -> Command:
    """Whether bad lines are fatal."""
    return click.option("--strict", is_flag=True, help="Stop at the first bad line instead of skipping it.")(command)


def tell(*files: Findings, rows: str = "rows") -> None:
    """Say of each file what was assumed, which lines were bad (the first of them) and what was left out, and why.

    Raises BadTrace where too much makes no sense.
    """
    for said in files:
        said.check_share()
    for line in notes(*files, rows=rows):
        print(line, file=sys.stderr)


def notes(*files: Findings, rows: str = "rows") -> list[str]:
    """Return the same as lines, which also stand on a report's page."""
    lines = []
    for said in files:
        lines += [f"assumed: {said.path}: {assumption}" for assumption in said.assumed]
        lines += [f"bad line {said.path}:{line}: {why}" for line, why in said.first[:SHOWN]]
        if said.count > SHOWN:
            lines.append(f"... {said.count} bad lines in total")
        lines += [f"skipped: {count} {rows} ({why})" for why, count in said.left_out.items()]
    return lines


def tell_span(said: Findings, visits: Sequence[Visit]) -> None:
    """Note over which time means are taken, where tasks come and go."""
    from node.cli.output import duration

    span = duration(visits[-1].arrive_s - visits[0].arrive_s)
    said.assume(f"averages cover {span}, from the first arrival to the last")


def document(*files: Findings) -> dict[str, Any]:
    """Return the same for JSON, all files together."""
    left_out: dict[str, int] = {}
    for said in files:
        for why, count in said.left_out.items():
            left_out[why] = left_out.get(why, 0) + count
    first = [{"line": line, "why": why} for said in files for line, why in said.first[:FIRST_IN_JSON]]
    return {
        "bad_lines": sum(said.count for said in files),
        "first_bad_lines": first,
        "left_out": left_out,
        "assumed": [assumption for said in files for assumption in said.assumed],
    }


def fingerprint(*paths: str | None) -> str:
    """Return a short text that changes with the contents of these files; None and what is no file count for nothing."""
    sum_ = 0
    for path in paths:
        if path is not None and Path(path).is_file():
            try:
                with Path(path).open("rb") as file:
                    while piece := file.read(PIECE_BYTES):
                        sum_ = zlib.crc32(piece, sum_)
            except OSError as error:
                raise CommandError(f"{path}: {(error.strerror or str(error)).lower()}") from None
    return f"{sum_:08x}"
