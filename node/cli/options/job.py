"""Build the click options for commands that create or update a job.

The options come from the table in scheduler/model/options.py. `job_body.py` converts their values into a request.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any

import click

from node.cli.names import IMAGE
from scheduler.model.options import GROUPS, OPTIONS, SAME_OPTION, Option, Value

DASHES = "after --"
COMMON = "Options"
"""The help heading for the most commonly used options."""
SUBMISSION_OPTIONS = (
    click.option("--args", is_flag=True, help="Pass the arguments after -- to the image's entrypoint."),
    click.option(
        "--export",
        metavar="NAMES",
        help="Environment variables to pass to a script: ALL, NONE, or a list such as A,B=1.  [default: ALL]",
    ),
    click.option("--strict", is_flag=True, help="Treat warnings as errors: reject the job and exit with code 2."),
)
"""Options that control the submission and are not fields of the job."""


def options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the command argument and all job options to a click command."""
    words = click.argument("command", nargs=-1, type=click.UNPROCESSED)
    return _apply_options(command, (words, *map(_click_option, command_line_rows(OPTIONS)), *SUBMISSION_OPTIONS))


def live_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that can be changed on an active job."""
    return _apply_options(command, map(_click_option, command_line_rows(each for each in OPTIONS if each.live)))


def _apply_options(command: Callable[..., Any], options: Iterable[Callable[..., Any]]) -> Callable[..., Any]:
    for option in reversed(tuple(options)):
        command = option(command)
    return command


def parameter(name: str) -> str:
    """Return the Python parameter name for an option name."""
    return name.replace("-", "_")


def command_line_rows(rows: Iterable[Option]) -> Iterator[Option]:
    """Yield the table rows that have their own command-line option."""
    return (row for row in rows if row.name and row.value != SAME_OPTION)


def _click_option(row: Option) -> Callable[..., Any]:
    value = row.value
    default = f"  [default: {row.default}]" if row.default else ""
    return click.option(
        f"--{row.name}",
        *((f"-{row.short}",) if row.short else ()),
        metavar=value.shown or None,
        type=_type(value),
        is_flag=value.form in ("flag", "cancel"),
        default=() if value.many else None,
        multiple=value.many,
        help=row.help + default,
    )


def _type(value: Value) -> Any:
    if value.choices:
        return click.Choice(value.choices)
    if value.form == "image":
        return IMAGE
    if value.form == "number" and (value.low, value.high) != (None, None):
        return click.IntRange(value.low, value.high)
    return {"number": int, "flag": None, "cancel": None}.get(value.form, str)


_FOREIGN_OPTION_NAMES = {word: row.name for row in OPTIONS for word in (row.docker, row.slurm) if word}
"""Maps option names of `docker run` and `sbatch` to Fofoca's option names."""


class JobCommand(click.Command):
    """A click command with job options.

    It records whether the positional arguments followed `--`. If they did, they are always a command, even if the first
    one names a script.
    """

    allow_interspersed_args = False

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the common options first, followed by the other options grouped by topic."""
        records = {
            each.name: record
            for each in self.get_params(ctx)
            if isinstance(each, click.Option) and (record := each.get_help_record(ctx))
        }
        known = {name for names in groups().values() for name in names}
        ungrouped = [name for name in records if name not in known]
        for title, names in {**groups(), COMMON: [*groups()[COMMON], *ungrouped]}.items():
            rows = [records[name] for name in names if name in records]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows, col_max=26)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        original_args = list(args)
        try:
            rest = super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if equivalent := _FOREIGN_OPTION_NAMES.get(error.option_name.removeprefix("--")):
                text = f"Unknown option {error.option_name}. Use --{equivalent}."
                raise click.NoSuchOption(error.option_name, text, ctx=ctx) from None
            raise
        before = len(original_args) - len(ctx.params["command"]) - 1
        ctx.meta[DASHES] = before >= 0 and original_args[before] == "--"
        return rest


@cache
def groups() -> dict[str, list[str]]:
    """Return the parameter names for each heading of the help."""
    common = [parameter(row.name) for row in command_line_rows(OPTIONS) if row.common]
    rest = {
        title: [parameter(row.name) for row in command_line_rows(rows) if not row.common]
        for title, rows in GROUPS.items()
    }
    rest["General"] += ["args", "strict"]
    rest["Scripts"].append("export")
    return {COMMON: common, **rest}
