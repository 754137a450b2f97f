"""Join the results of a job's tasks into one flat table for `Job.results` and `fofoca job results`."""

import json
from collections.abc import Iterable, Sequence
from typing import cast

from fofoca.documents import ResultRowDocument, ResultsDocument
from fofoca.errors import ClientError

type Value = str | int | float | bool | None
type Row = dict[str, Value]

RESULT_COLUMNS_MAX = 1_000
"""Tasks that each use their own names would otherwise make the table grow quadratically."""


class ResultPages:
    """Collects the pages of one table. Request the page at `first` until `is_complete` is true."""

    def __init__(self) -> None:
        self.is_complete = False
        self._rows: list[ResultRowDocument] = []
        self._newest_run = 0

    @property
    def first(self) -> int:
        return len(self._rows)

    def add(self, page: ResultsDocument) -> None:
        if self._rows and page["newest_run"] != self._newest_run:  # A rerun can add and remove rows.
            self._rows = []
            return
        self._newest_run = page["newest_run"]
        self._rows += page["rows"]
        self.is_complete = len(self._rows) >= page["total"]

    def table(self) -> list[Row]:
        """Return one dictionary for each task, all with the same keys. An unknown value is None."""
        return _flat_table(self._rows)


def _flat_table(rows: Sequence[ResultRowDocument]) -> list[Row]:
    results: list[Row] = [json.loads(text) if (text := row.get("result")) else {} for row in rows]
    parameters = [row.get("parameters") or {} for row in rows]
    leading = ("step", "index") if any("step" in row for row in rows) else ("index",)
    middle = ("state", "run_s", "memory_peak_bytes")
    trailing = ("result_error",) if any("result_error" in row for row in rows) else ()
    taken = {*leading, *middle, "result_error"}
    parameter_columns = _column_names(parameters, "parameter.", taken)
    result_columns = _column_names(results, "result.", taken)
    if len(result_columns) > RESULT_COLUMNS_MAX:
        raise ClientError(
            f"The results have {len(result_columns):,} different names, but a table can have {RESULT_COLUMNS_MAX:,}. "
            "Report the same names from every task."
        )
    own_columns = (*leading, *middle, *trailing)
    blank: Row = dict.fromkeys((*leading, *parameter_columns.values(), *middle, *result_columns.values(), *trailing))
    return [
        blank
        | {column: value for column, value in cast("Row", row).items() if column in own_columns}
        | {parameter_columns[name]: value for name, value in own_parameters.items()}
        | {result_columns[name]: value for name, value in result.items()}
        for row, own_parameters, result in zip(rows, parameters, results, strict=True)
    ]


def _column_names(rows: Iterable[Iterable[str]], prefix: str, taken: set[str]) -> dict[str, str]:
    """Give each name a column that is not in `taken`, and add it there. Only a name that is taken gets the prefix."""
    columns = {name: name for row in rows for name in row}
    colliding = [name for name in columns if name in taken]
    taken.update(columns)
    for name in colliding:
        while columns[name] in taken:
            columns[name] = prefix + columns[name]
        taken.add(columns[name])
    return columns
