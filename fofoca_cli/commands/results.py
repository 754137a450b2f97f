"""`fofoca job results`: print the table of a job's tasks with their parameters and results."""

import csv
import io
import json
import math
import re
from collections.abc import Sequence

import click

from fofoca.result_table import ResultPages, Row, Value
from fofoca_cli import output
from fofoca_cli.arguments import READ_WHOLE_ID
from fofoca_cli.base.terminal.streams import print_file
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.wholes import this_run_option
from node.base.plain_text import printable
from scheduler.model.formatting import abbreviate_list
lazy from sim.values import csv_text

_NUMBER = re.compile(r"[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]+)?")
COLUMNS_LISTED_MAX = 30


@click.command(short_help="Print the tasks' parameters and results as a table.")
@click.argument("job_id", type=READ_WHOLE_ID, metavar="ID")
@click.option("--sort", "column", metavar="COLUMN", help="Sort by this column. Tasks without a value come last.")
@click.option("--descending", is_flag=True, help="With --sort, begin with the highest value.")
@this_run_option
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with NaN and infinities as strings.")
@connect.connection_options
def results(job_id: int, column: str | None, descending: bool, reruns: int | None, as_csv: bool, as_json: bool) -> None:
    """Print a row for each task of a job or workflow, with its parameters, state, run time, peak memory and results.

    A task reports its results as a flat JSON object, in its last line of output or in the file $FOFOCA_RESULT.
    """
    if as_csv and as_json:
        raise click.UsageError("Use either --csv or --json.")
    if descending and column is None:
        raise click.UsageError("--descending needs --sort COLUMN.")
    agents = connect.agents()
    pages = ResultPages()
    while not pages.is_complete:
        pages.add(agents.get_job_results(job_id, first=pages.first, this_run=int(not reruns)).json())
    rows = pages.table()
    if column is not None and rows:
        rows = _sorted(rows, column, descending=descending)
    if as_json:
        output.print_json([{name: _finite(value) for name, value in row.items()} for row in rows])
    elif rows:
        (_print_csv if as_csv else _print_table)(rows)


def _sorted(rows: Sequence[Row], column: str, *, descending: bool) -> list[Row]:
    """Return the rows with numbers, then those with text, and then those without a value or with NaN."""
    if column not in rows[0]:
        columns = printable(abbreviate_list(list(rows[0]), COLUMNS_LISTED_MAX))
        raise CommandError(f"--sort: no task has a value for {column!r}. The columns are {columns}.")
    numbers: list[tuple[float, Row]] = []
    texts: list[tuple[str, Row]] = []
    blanks = []
    for row in rows:
        value = row[column]
        if isinstance(value, str) and _NUMBER.fullmatch(value):  # Parameters are always text.
            numbers.append((float(value), row))
        elif isinstance(value, str) and value:
            texts.append((value, row))
        elif isinstance(value, int) or (isinstance(value, float) and not math.isnan(value)):
            numbers.append((value, row))
        else:
            blanks.append(row)
    numbers.sort(key=lambda pair: pair[0], reverse=descending)
    texts.sort(key=lambda pair: pair[0], reverse=descending)
    return [row for _, row in numbers] + [row for _, row in texts] + blanks


def _finite(value: Value) -> Value:
    """Return NaN and the infinities as text, because JSON has no such numbers."""
    return json.dumps(value) if isinstance(value, float) and not math.isfinite(value) else value


def _cell(value: Value) -> str:
    if isinstance(value, bool):
        return json.dumps(value)
    return "" if value is None else str(_finite(value))


def _csv_cell(value: Value) -> str:
    return csv_text(value) if isinstance(value, str) and not _NUMBER.fullmatch(value) else _cell(value)


def _print_csv(rows: Sequence[Row]) -> None:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(map(_csv_cell, rows[0]))
    writer.writerows(map(_csv_cell, row.values()) for row in rows)
    print_file(text.getvalue())


def _print_table(rows: Sequence[Row]) -> None:
    """Print the columns under their exact names, which `--sort` accepts."""
    output.print_table(list(map(printable, rows[0])), (list(map(_cell, row.values())) for row in rows))
