"""Give each task of an array one row of a table, as arguments and as environment variables.

A node receives an ordinary command, or the rows of its task range, and never the table. A value replaces a placeholder
inside one argument, and is not parsed again. Placeholders in the code of `sh -c` or `python -c` are refused, because
the interpreter would execute the value.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.row_limits import COLUMNS_MAX, ROW_BYTES_MAX, ROWS_MAX, TABLE_BYTES_MAX, row_bytes, variable_name
from scheduler.model.spec.part import require
from scheduler.model.spec.rows import Rows
from scheduler.model.spec_size import STRING_BYTES_MAX

_BRACES = re.compile(r"\{\{([^{}]*)\}\}|(?<!\$)\{([^{}]*)\}")
"""Matches an escaped placeholder or a placeholder. `${NAME}` is left to the shell."""
_LIKE_A_COLUMN = re.compile(r"|[^\W\d][\w .-]*")
_COLUMN = re.compile(r"[^{}\x00-\x1f]{1,100}")
_INTERPRETER = re.compile(r"(?:.*/)?(?:(?:a|ba|da|k|z|c|tc|fi)?sh|python[0-9.]*)")
_CODE_OPTION = re.compile(r"-[A-Za-z]*c[A-Za-z]*")


def with_own_row(spec: JobSpec, index: int) -> JobSpec:
    """Return the spec of one task, which has the values of its row instead of the table."""
    if spec.rows is None:
        return spec
    row = spec.rows.of_task(spec.element_of(index))
    variables = dict(spec.env) | {variable_name(column): value for column, value in row.items()}
    script = spec.script
    if script is not None:
        script = replace(script, arguments=filled(script.arguments, row))
    return replace(
        spec,
        rows=None,
        row_sizes=None,
        argv=filled(spec.argv, row),
        arguments=filled(spec.arguments, row),
        script=script,
        env=tuple(variables.items()),
    )


def filled(words: Iterable[str], row: Mapping[str, str]) -> tuple[str, ...]:
    """Return the words with a row's values instead of their placeholders."""
    if len(row) == 1:
        row = {"": next(iter(row.values())), **row}

    def substitute(match: re.Match[str]) -> str:
        escaped, name = match.groups()
        if escaped is None:
            return row.get(name, match[0])
        return f"{{{escaped}}}" if escaped in row or _LIKE_A_COLUMN.fullmatch(escaped) else match[0]

    return tuple(_BRACES.sub(substitute, word) for word in words)


def columns_in(words: Iterable[str], columns: Sequence[str]) -> list[str]:
    """Return the columns that have a placeholder in the words."""
    names = {match[2] for word in words for match in _BRACES.finditer(word)}
    return [column for column in columns if column in names or ("" in names and len(columns) == 1)]


def resource_columns(spec: JobSpec) -> set[str]:
    """Return the columns that set a row's resources, and that neither the command nor the script mentions."""
    if spec.rows is None:
        return set()
    columns = spec.rows.columns
    words = (*spec.words, *(spec.script.arguments if spec.script else ()))
    text = "\n".join((*words, spec.script.text if spec.script else ""))
    only_resources = set(columns_in(spec.rows.resources.templates.values(), columns)) - {*columns_in(words, columns)}
    return {column for column in only_resources if not re.search(rf"{variable_name(column)}\b", text)}


def without_row_resource(spec: JobSpec, name: str) -> JobSpec:
    """Return a spec whose rows no longer set a resource, such as `memory`, because the whole job gets one amount."""
    if spec.rows is None:
        return spec
    return replace(spec, rows=replace(spec.rows, resources=replace(spec.rows.resources, **{name: ""})))


def check_rows(spec: JobSpec) -> None:
    """Raise InvalidSpec unless every task of the job has a row, and every placeholder has a column."""
    if spec.rows is None:
        return
    is_batch = spec.kind is JobKind.BATCH and spec.service is None
    require(is_batch, "kind", "service", "Only a batch job can have a task for each line or row.")
    longest_bytes = _check_table(spec.rows)
    count = len(spec.rows.values)
    array = spec.array
    indices = "" if array is None else f"{array.first}-{array.last}"
    is_in_table = array is not None and array.first >= 1 and array.last <= count
    require(is_in_table, "array", indices, f"The rows are numbered from 1 to {count}. Select some of these numbers.")
    commands = {"argv": spec.argv, "arguments": spec.arguments}
    if spec.script is not None:
        commands["script.arguments"] = spec.script.arguments
    for name, template in spec.rows.resources.templates.items():
        field = f"rows.resources.{name}"
        count = sum(_check_placeholders(field, [template], spec.rows.columns))
        require(1 <= count <= COLUMNS_MAX, field, template, "Use a column's placeholder, such as {size}.")
    for field, words in commands.items():
        placeholders = sum(_check_placeholders(field, words, spec.rows.columns))
        expected = f"The values could add more than {STRING_BYTES_MAX:,} bytes to the command. Pass file names instead."
        require(placeholders * longest_bytes <= STRING_BYTES_MAX, field, f"{placeholders} placeholders", expected)


def _check_table(rows: Rows) -> int:
    """Validate a table, and return the size of its longest value."""
    columns = rows.columns
    require(1 <= len(columns) <= COLUMNS_MAX, "rows.columns", len(columns), f"Use 1 to {COLUMNS_MAX} columns.")
    variables = set()
    for column in columns:
        require(_COLUMN.fullmatch(column), "rows.columns", column, "Use a name of 1 to 100 characters without braces.")
        variable = variable_name(column)
        require(variable not in variables, "rows.columns", column, f"Another column also sets {variable}. Rename one.")
        variables.add(variable)
    require(1 <= len(rows.values) <= ROWS_MAX, "rows.values", len(rows.values), f"Use 1 to {ROWS_MAX:,} rows.")
    total_bytes = 0
    for number, row in enumerate(rows.values, 1):
        size_bytes = row_bytes(row)
        total_bytes += size_bytes
        if len(row) != len(columns) or size_bytes > ROW_BYTES_MAX or "\0" in "".join(row):
            expected = f"A row needs one value for each column, at most {ROW_BYTES_MAX:,} bytes, and no NUL bytes."
            raise InvalidSpec("rows.values", f"row {number}", expected)
    expected = f"The table can have at most {TABLE_BYTES_MAX:,} bytes."
    require(total_bytes <= TABLE_BYTES_MAX, "rows.values", f"{total_bytes:,} bytes", expected)
    return max(len(value.encode()) for row in rows.values for value in row)


def _check_placeholders(field: str, words: Sequence[str], columns: Sequence[str]) -> Iterator[int]:
    """Yield 1 for each valid placeholder."""
    code_positions = set(_code_positions(words))
    for position, word in enumerate(words):
        for match in _BRACES.finditer(word):
            name = match[2]
            if name is None:
                continue
            literal = f"For literal braces, write {{{match[0]}}}."
            is_column = name in columns or (not name and len(columns) == 1)
            if is_column and position in code_positions:
                variable = variable_name(name or columns[0])
                expected = (
                    "The code after -c would execute the value. "
                    f'Read the environment variable instead, as in "${variable}". {literal}'
                )
                raise InvalidSpec(field, match[0], expected)
            if is_column:
                yield 1
            elif position not in code_positions and _LIKE_A_COLUMN.fullmatch(name):
                known = ", ".join(f"{{{column}}}" for column in columns)
                raise InvalidSpec(field, match[0], f"There is no such column. The placeholders are {known}. {literal}")


def _code_positions(words: Sequence[str]) -> Iterator[int]:
    """Yield the positions of the arguments that a shell or Python executes, also behind a program such as `env`."""
    has_interpreter = awaits_code = False
    previous = ""
    for position, word in enumerate(words):
        is_option = word.startswith(("-", "+")) or re.fullmatch(r"[-+][a-z]*[oOWX]", previous)  # as in -o pipefail
        if has_interpreter and is_option:
            awaits_code = awaits_code or _CODE_OPTION.fullmatch(word) is not None
        else:
            if awaits_code:
                yield position
            has_interpreter = not awaits_code and _INTERPRETER.fullmatch(word) is not None
            awaits_code = False
        previous = word
