"""What `srun` runs in a command's place: each task's own program (`--multi-prog`), and others before and after it.

Owns the form of the file that says which is whose, after srun(1). May not know: files, processes.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence

from node.base.notation.task_ranges import parse_ranges
from node.slurm.option_parser import OptionError
from scheduler.model.ranges import Ranges

LINES_MAX = 10_000
PROLOG_EPILOG_SCRIPT = """before=$1 after=$2; shift 2
while IFS= read -r line; do case $line in
"export "*=*) export "${line#export }";;
"unset "*) unset "${line#unset }";;
"print "*) echo "${line#print }";;
esac; done <<END
$("$before")
END
trap : INT TERM HUP USR1 USR2
"$@"; code=$?
"$after"
exit $code
"""
"""The shell outlives what its command is told, so that the last program runs."""
OTHERS = "*"
_PLACEHOLDER = re.compile(r"%([to])")


def command(text: str, extra_arguments: Sequence[str] = ()) -> list[str]:
    """Return a command that runs the program of the task that it is; `more`: arguments that all get. OptionError."""
    lines = [_line(words, extra_arguments) for words in _entries(text)]
    if not lines:
        raise OptionError("error: the configuration file names no program")
    lines.append("echo 'srun: error: No executable program specified for this task' >&2; exit 1")
    return ["/bin/sh", "-c", "\n".join(lines)]


def with_prolog_and_epilog(words: Sequence[str], before: str, after: str) -> list[str]:
    """Return a command that runs a program before (`--task-prolog`), which may set variables, and one after it."""
    if not (before or after):
        return list(words)
    return ["/bin/sh", "-c", PROLOG_EPILOG_SCRIPT, "srun", before or ":", after or ":", *words]


def _entries(text: str) -> Iterator[list[str]]:
    """Yield the words of each line; a backslash at its end joins it to the next one."""
    for number, line in enumerate(text.replace("\\\n", " ").splitlines()):
        if number >= LINES_MAX:
            raise OptionError(f"error: the configuration file has more than {LINES_MAX:,} lines")
        try:
            words = shlex.split(line, comments=True)
        except ValueError as error:
            raise OptionError(f"error: line {line!r} of the configuration file: {error}") from None
        if len(words) == 1:
            raise OptionError(f"error: line {line!r} of the configuration file names no program")
        if words:
            yield words


def _line(words: Sequence[str], extra_arguments: Sequence[str]) -> str:
    named, *program = words
    if named == OTHERS:
        return f"exec {_quote_program(program, extra_arguments, 0)}"
    return "\n".join(
        f'[ "$SLURM_PROCID" -lt {first} ] || [ "$SLURM_PROCID" -gt {last} ] || exec '
        f"{_quote_program(program, extra_arguments, offset)}"
        for first, last, offset in _with_offsets(parse_ranges(named))
    )


def _with_offsets(ranges: Ranges) -> Iterator[tuple[int, int, int]]:
    """Yield each range, and what its ranks have more than their place among all of them."""
    before = 0
    for first, last in ranges:
        yield first, last, first - before
        before += last - first + 1


def _quote_program(program: Sequence[str], extra_arguments: Sequence[str], offset: int) -> str:
    """Quote a program for the shell; %t is the task, %o its place among those of its line."""
    values = {"t": '"$SLURM_PROCID"', "o": f'"$((SLURM_PROCID - {offset}))"'}
    texts = []
    for word in program:
        parts = _PLACEHOLDER.split(word)
        known = [
            values[part] if position % 2 else shlex.quote(part) * bool(part) for position, part in enumerate(parts)
        ]
        texts.append("".join(known) or "''")
    return " ".join([*texts, *map(shlex.quote, extra_arguments)])
