"""Build the shell wrappers for `srun --multi-prog`, `--task-prolog` and `--task-epilog`.

The format of the `--multi-prog` configuration file follows srun(1). This module performs no I/O.
"""

import re
import shlex
from collections.abc import Iterator, Sequence

from fofoca_cli.slurm.options.option_parser import OptionError
from node.base.notation.task_ranges import parse_ranges
from scheduler.model.ranges import Ranges

LINES_MAX = 10_000
PROLOG_EPILOG_SCRIPT = """before=$1 after=$2; shift 2
lines=$("$before") || { echo "srun: error: --task-prolog failed status=$?" >&2; exit 1; }
while IFS= read -r line; do case $line in
"export "*=*) export "${line#export }";;
"unset "*) unset "${line#unset }";;
"print "*) echo "${line#print }";;
esac; done <<END
$lines
END
trap : INT TERM HUP USR1 USR2
"$@"; code=$?
if [ "$after" = : ]; then exit $code; fi
timeout -s KILL 5 "$after" & wait $! 2>/dev/null
[ $? != 137 ] || echo "srun: error: TaskEpilog failed status=9: an epilog is killed after 5 seconds" >&2
exit $code
"""
"""The shell traps the signals sent to its command, so that the epilog still runs."""
WRAPPER_VARIABLE = "FOFOCA_TASK_WRAPPER"
"""With this variable, srun.c sends a task's signals to the child of that shell."""
OTHERS = "*"
_PLACEHOLDER = re.compile(r"%([to])")


def command(text: str, extra_arguments: Sequence[str] = ()) -> list[str]:
    """Return a command that runs the configured program for the current task.

    `extra_arguments` are appended to every program. Raises OptionError if the configuration is invalid.
    """
    lines = [_line(words, extra_arguments) for words in _entries(text)]
    if not lines:
        raise OptionError("error: the configuration file names no program")
    lines.append("echo 'srun: error: No executable program specified for this task' >&2; exit 1")
    return ["/bin/sh", "-c", "\n".join(lines)]


def with_prolog_and_epilog(words: Sequence[str], before: str, after: str) -> list[str]:
    """Wrap a command with a task prolog, which may set variables, and a task epilog."""
    if not (before or after):
        return list(words)
    return ["/bin/sh", "-c", PROLOG_EPILOG_SCRIPT, "srun", before or ":", after or ":", *words]


def _entries(text: str) -> Iterator[list[str]]:
    """Yield the words of each line. A trailing backslash continues the line."""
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
    ranks, *program = words
    if ranks == OTHERS:
        return f"exec {_quote_program(program, extra_arguments, offset=0)}"
    lines = []
    for first, last, offset in _with_offsets(parse_ranges(ranks)):
        command = _quote_program(program, extra_arguments, offset)
        lines.append(f'[ "$SLURM_PROCID" -lt {first} ] || [ "$SLURM_PROCID" -gt {last} ] || exec {command}')
    return "\n".join(lines)


def _with_offsets(ranges: Ranges) -> Iterator[tuple[int, int, int]]:
    """Yield each range with its offset, which is the difference between a rank and its position among all listed
    ranks.
    """
    earlier_count = 0
    for first, last in ranges:
        yield first, last, first - earlier_count
        earlier_count += last - first + 1


def _quote_program(program: Sequence[str], extra_arguments: Sequence[str], offset: int) -> str:
    """Quote a program for the shell. %t is the task's rank, and %o its position among the ranks of its line."""
    values = {"t": '"$SLURM_PROCID"', "o": f'"$((SLURM_PROCID - {offset}))"'}
    texts = []
    for word in program:
        quoted = ""
        for position, part in enumerate(_PLACEHOLDER.split(word)):
            if position % 2:  # Literal text and placeholders alternate.
                quoted += values[part]
            elif part:
                quoted += shlex.quote(part)
        texts.append(quoted or "''")
    return " ".join([*texts, *map(shlex.quote, extra_arguments)])
