"""Build the click options for commands that create or update a job.

The options come from the table in scheduler/model/options.py. `job_body.py` converts their values into a request.
"""

import os
import re
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any

import click

from fofoca_cli.names import IMAGE, PARTITION
from scheduler.model.option_row import SAME_OPTION, Option, Value
from scheduler.model.options import GROUPS, OPTIONS, SERVICE_OPTIONS

DASHES = "after --"
"""The key of the context's `meta` that is true if the positional arguments are a command, and never a script."""
FULL_HELP = "full help"
"""The key of the context's `meta` that --help-all sets."""
COMMON = "Options"
"""The help heading for the most commonly used options."""
ALIASES = {
    "name": ("--job-name",),
    "memory": ("-m", "--mem"),
    "volume": ("-v",),
    "chdir": ("-w", "--workdir"),
    "rlimit": ("--ulimit",),
}
"""Additional names for options, as users of docker and sbatch type them."""
TAGGED_IMAGE = re.compile(r"[a-z0-9][\w./@-]*(:\w[\w./@-]*){1,3}", re.ASCII)
"""Matches an image with a tag, a digest or a registry's port. Other images look like commands."""
NAME = "workload_name"
"""The key of the context's `meta` under which `NamedJobCommand` stores the name."""
SUBMISSION_OPTIONS = (
    click.option("--gpus", metavar="[TYPE:]N", help="Number of GPUs for each task, such as 2 or a100:2."),
    click.option("--args", is_flag=True, help="Pass the arguments after -- to the image's entrypoint."),
    click.option(
        "--export",
        metavar="NAMES",
        help="Variables to pass to a job without an image: ALL, NONE, or a list such as A,B=1.  [default: ALL]",
    ),
    click.option("--strict", is_flag=True, help="Treat warnings as errors: reject the job and exit with code 2."),
)
"""Options that have no row in the table, because they have no field of their own."""
pip_option = click.option(
    "--pip",
    multiple=True,
    metavar="PACKAGE|FILE",
    help="Install a Python package, a requirements file or a pyproject.toml's dependencies for the command. "
    "The cluster builds this environment once.",
)
sync_option = click.option(
    "--sync",
    is_flag=True,
    help="Run in a copy of the current directory, and bring back the results. The file .fofocaignore must "
    "include or omit each path that Git ignores.",
)


def options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the command argument and all job options to a click command."""
    words = click.argument("command", nargs=-1, type=click.UNPROCESSED)
    help_all = click.option(
        "--help-all", is_flag=True, expose_value=False, is_eager=True, callback=_print_all, help="Show all options."
    )
    rows = map(_click_option, command_line_rows(OPTIONS))
    return _apply_options(command, (words, *rows, *SUBMISSION_OPTIONS, help_all))


def _print_all(context: click.Context, _option: click.Parameter, requested: bool) -> None:
    if requested and not context.resilient_parsing:
        context.meta[FULL_HELP] = True
        print(context.get_help())
        context.exit()


def live_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that can be changed on an active job."""
    rows = command_line_rows(option for option in OPTIONS if option.live)
    return _apply_options(command, (_click_option(row, show_default=False) for row in rows))


def service_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that only a service has."""
    return _apply_options(command, map(_click_option, command_line_rows(SERVICE_OPTIONS)))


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


def _click_option(row: Option, show_default: bool = True) -> Callable[..., Any]:
    value = row.value
    default = f"  [default: {row.default}]" if row.default and show_default else ""
    flags = [f"--{row.name}"]
    if row.short:
        flags.append(f"-{row.short}")
    flags += ALIASES.get(row.name, ())
    return click.option(
        *flags,
        parameter(row.name),
        metavar=value.shown or None,
        type=PARTITION if row.name == "partition" else _type(value),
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
    if value.form in ("flag", "cancel"):
        return None
    if value.form != "number":
        return str
    if value.low is None and value.high is None:
        return int
    return click.IntRange(value.low, value.high)


class JobCommand(click.Command):
    """A click command with job options.

    It records whether the positional arguments followed `--`. If they did, they are always a command, even if the first
    one names a script. Otherwise the first one can also be an image with a tag, as in `docker run`.
    """

    allow_interspersed_args = False
    accepts_image_argument = True
    only_in_full_help: tuple[str, ...] = (
        "env_file", "each_line", "timezone", "overlap", "missed", "from_service", "pip", "node_api", "ca_file",
    )  # fmt: skip
    """The common and command-specific options that the short help omits."""
    also_in_short_help: tuple[str, ...] = ("each_row", "upload", "artifact", "retries", "chdir")
    first_in_short_help: tuple[str, ...] = ()

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the common options. For --help-all, also write the other options, grouped by topic."""
        records = {}
        for option in self.get_params(ctx):
            if isinstance(option, click.Option) and (record := option.get_help_record(ctx)):
                records[option.name] = record
        grouped = {name for names in groups().values() for name in names}
        ungrouped = [name for name in records if name not in grouped]
        sections = {**groups(), COMMON: [*groups()[COMMON], *ungrouped]}
        if not ctx.meta.get(FULL_HELP):
            ungrouped.sort(key=lambda name: name == "help_all")
            names = [*self.first_in_short_help, *groups()[COMMON], *self.also_in_short_help, *ungrouped]
            sections = {COMMON: [name for name in dict.fromkeys(names) if name not in self.only_in_full_help]}
        for title, names in sections.items():
            rows = [records[name] for name in names if name in records]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows, col_max=26)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        original_args = list(args)
        rest = super().parse_args(ctx, args)
        before_command = len(original_args) - len(ctx.params["command"]) - 1
        ctx.meta[DASHES] = before_command >= 0 and original_args[before_command] == "--"
        if self.accepts_image_argument and not ctx.meta[DASHES]:
            _take_image_argument(ctx)
        return rest


class SubmitCommand(JobCommand):
    """A command for batch jobs, which rarely need ports or volumes."""

    only_in_full_help = (*JobCommand.only_in_full_help, "publish", "volume", "no_resume", "start_from", "every")
    first_in_short_help = ("cpu", "memory", "gpus", "time", "wait", "name", "image", "sync", "array", "each_row")
    also_in_short_help = (*JobCommand.also_in_short_help, "dependency", "checkpoint_every")


def _take_image_argument(context: click.Context) -> None:
    given = context.params
    if given["image"] or given["args"] or not given["command"]:
        return
    first, *command = given["command"]
    if TAGGED_IMAGE.fullmatch(first) and not os.path.exists(first):
        given["image"] = first
        given["command"] = tuple(command[1:] if command[:1] == ["--"] else command)
        context.meta[DASHES] = True


class NamedJobCommand(JobCommand):
    """A command whose first argument is a name. It also accepts Docker's form, `--name NAME IMAGE [COMMAND]`."""

    accepts_image_argument = False

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        name = ""
        if args and not args[0].startswith("-"):
            name = args[0]
        ctx.meta[NAME] = name
        rest = super().parse_args(ctx, args[1:] if name else args)
        given = ctx.params
        if not ctx.meta[NAME] and given["name"]:
            ctx.meta[NAME] = given["name"]
            if given["command"] and not given["image"] and not ctx.meta[DASHES]:
                given["image"] = given["command"][0]
                given["command"] = given["command"][1:]
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["NAME", *super().collect_usage_pieces(ctx)]


@cache
def groups() -> dict[str, list[str]]:
    """Return the parameter names for each heading of the help."""
    common = [parameter(row.name) for row in command_line_rows(OPTIONS) if row.common]
    common.insert(common.index("memory") + 1, "gpus")
    sections = {COMMON: common}
    for title, rows in GROUPS.items():
        sections[title] = [parameter(row.name) for row in command_line_rows(rows) if not row.common]
    sections["General"] += ["args", "strict"]
    sections["Scripts"].append("export")
    return sections
