"""The limits and variable names of an array's table. Commands use this module, so it must not import msgspec."""

import re
from collections.abc import Sequence

ROWS_MAX = 100_000
COLUMNS_MAX = 200
ROW_BYTES_MAX = 32 << 10
TABLE_BYTES_MAX = 4 << 20
"""The table is part of the job's record, like a script, which has the same limit."""


def row_bytes(values: Sequence[str]) -> int:
    """Return the size of a row as a line of a file, without quotes."""
    return len(",".join(values).encode()) + 1


def variable_name(column: str) -> str:
    """Return the name of the environment variable that has a task's value of a column."""
    return "FOFOCA_ROW_" + re.sub(r"\W", "_", column)
