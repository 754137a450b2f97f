"""Options and diagnostics for the commands that read traces: assumptions, bad lines and skipped rows."""

import sys
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from fofoca_cli.support.exit_codes import CommandError
lazy from sim.text_files import Findings

ANY_SIZE = 1 << 30
"""The number of processors with which a reader skips no job as too large."""
BAD_LINES_SHOWN = 5
FIRST_IN_JSON = 10
CHUNK_BYTES = 1 << 20

Command = Callable[..., Any]


filter_option = click.option("--filter", "strong", type=click.Choice(["none", "strong"]), default="none",
    show_default=True,
    help="Job filter. strong drops SWF jobs with invalid fields and truncates run times to their limits.")  # fmt: skip
strict_option = click.option("--strict", is_flag=True, help="Stop at the first bad line instead of skipping it.")
mapping_option = click.option("--mapping", metavar="MAPPING.toml", help="Column mapping for a history in a CSV file.")
json_option = click.option("--json", "as_json", is_flag=True, help="Print the results as one JSON document.")
report_option = click.option("--report", metavar="OUT.html", help="Write a self-contained HTML report.")


def print_findings(*files: Findings, rows: str = "rows") -> None:
    """Print each file's assumptions, first bad lines and skipped rows to stderr.

    Raises BadTrace if too many rows of a file are invalid.
    """
    for findings in files:
        findings.check_share()
    for line in format_findings(*files, rows=rows):
        print(line, file=sys.stderr)


def format_findings(*files: Findings, rows: str = "rows") -> list[str]:
    """Format the diagnostics of the files as lines, for stderr and for HTML reports."""
    lines = []
    for findings in files:
        lines += [f"assumed: {findings.path}: {assumption}" for assumption in findings.assumed]
        lines += [f"bad line {findings.path}:{line}: {reason}" for line, reason in findings.first[:BAD_LINES_SHOWN]]
        if findings.count > BAD_LINES_SHOWN:
            lines.append(f"... {findings.count} bad lines in total")
        lines += [f"skipped: {count} {rows} ({reason})" for reason, count in findings.left_out.items()]
    return lines


def findings_document(*files: Findings) -> dict[str, Any]:
    """Return the combined diagnostics of all files as a JSON-compatible dictionary."""
    left_out: dict[str, int] = {}
    for findings in files:
        for reason, count in findings.left_out.items():
            left_out[reason] = left_out.get(reason, 0) + count
    first = [{"line": line, "why": reason} for findings in files for line, reason in findings.first[:FIRST_IN_JSON]]
    return {
        "bad_lines": sum(findings.count for findings in files),
        "first_bad_lines": first,
        "left_out": left_out,
        "assumed": [assumption for findings in files for assumption in findings.assumed],
    }


def fingerprint(*paths: str | None) -> str:
    """Return a checksum of the files' contents. Arguments that are None or not regular files are ignored."""
    checksum = 0
    for path in paths:
        if path is not None and Path(path).is_file():
            try:
                with Path(path).open("rb") as file:
                    while chunk := file.read(CHUNK_BYTES):
                        checksum = zlib.crc32(chunk, checksum)
            except OSError as error:
                raise CommandError(f"{path}: {(error.strerror or str(error)).lower()}") from None
    return f"{checksum:08x}"
