"""Parse a crontab with `#SCRON` lines, in the format of `scrontab`.

Both Slurm's crontabs and plain ones work. As in Slurm, `$NAME` in a command is replaced by the crontab's variable, and
an unescaped `%` is an ordinary character. As in cron, variables are exported, SHELL selects the shell, and a backslash
before `%` is removed.
"""

import re
import shlex
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from fofoca_cli.slurm.options.option_parser import OptionError, ParsedOptions
from fofoca_cli.slurm.options.sbatch_options import SBATCH

DIRECTIVE = "#SCRON"
_VARIABLE = re.compile(r"\s*([A-Za-z_]\w*)\s*=\s*(.*)", re.ASCII)
# A keyword such as @daily or five time fields, followed by the command.
_ENTRY = re.compile(r"\s*(@\S+|\S+(?:\s+\S+){4})\s+(\S.*)")


class CrontabEntry(NamedTuple):
    """One crontab job. `line` is its line number, and `source` is the text since the previous entry."""

    line: int
    every: str
    command: str
    options: ParsedOptions
    source: str
    variables: Mapping[str, str]
    """The variables that are set above the entry."""

    def script(self) -> str:
        """Return the batch script that runs the command."""
        command = self.command
        if shell := self.variables.get("SHELL"):
            command = f"exec {shlex.quote(shell)} -c {shlex.quote(command)}"
        lines = [
            "#!/bin/sh",
            "# This job was submitted through scrontab",
            f"# at: {self.every}",
            *(_export(name, value) for name, value in self.variables.items()),
            command,
        ]
        return "\n".join((*lines, ""))


def entries(text: str) -> Iterator[CrontabEntry]:
    """Yield the entries of a crontab. The last entry's `source` includes any trailing text. Raises OptionError."""
    variables: dict[str, str] = {}
    words = list[str]()
    options = ParsedOptions()
    source = ""
    lines = text.splitlines(keepends=True)
    last_entry_number = max((number for number, line in enumerate(lines, 1) if _is_entry(line)), default=0)
    for number, line in enumerate(lines, 1):
        source += line if number != last_entry_number else "".join(lines[number - 1 :])
        try:
            if line.startswith(DIRECTIVE):
                words += shlex.split(line.removeprefix(DIRECTIVE), comments=True)
                options = _options(words)
            elif (variable := _VARIABLE.fullmatch(line.rstrip())) is not None:
                name, value = variable.groups()
                variables[name] = _unquoted(value)
            elif _is_entry(line):
                every, command = _split_entry(line, variables)
                yield CrontabEntry(number, every, command, options, source, dict(variables))
                words = []
                options = ParsedOptions()
                source = ""
        except (OptionError, ValueError) as error:
            raise OptionError(f"line {number}: {error}: {line.strip()!r}") from None


def _unquoted(value: str) -> str:
    """Remove matching quotes around a variable's value. Raises OptionError if the closing quote is missing."""
    if not value.startswith(("'", '"')):
        return value
    if len(value) < 2 or value[-1] != value[0]:
        raise OptionError(f"the value starts with {value[0]} and must end with it")
    return value[1:-1]


def _export(name: str, value: str) -> str:
    """Return the shell command that exports a variable.

    Values are literal, as in cron. PATH is the exception: a literal `$HOME/bin:$PATH` would hide every program.
    """
    if name == "PATH":
        escaped = re.sub(r'["`\\]', r"\\\g<0>", value)  # Only $ stays special between the double quotes.
        return f'export PATH="{escaped}"'
    return f"export {name}={shlex.quote(value)}"


def _is_entry(line: str) -> bool:
    return bool(line.strip()) and not line.lstrip().startswith("#") and _VARIABLE.fullmatch(line.rstrip()) is None


def _options(words: list[str]) -> ParsedOptions:
    options = SBATCH.parse(words, anywhere=True)
    if options.words:
        raise OptionError(f"not an option: {options.words[0]}")
    return options


def _split_entry(line: str, variables: dict[str, str]) -> tuple[str, str]:
    """Split a line into its schedule and its command, and expand the crontab's variables in the command."""
    entry = _ENTRY.fullmatch(line.rstrip())
    if entry is None:
        raise OptionError("expected five time fields or a keyword such as @daily, followed by a command")
    schedule, command = entry.groups()
    command = command.replace("\\%", "%")
    # A variable that the crontab does not set is left to the shell.
    command = re.sub(r"\$(\w+)", lambda match: variables.get(match[1], match[0]), command)
    return schedule, command
