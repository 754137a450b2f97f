"""The root command of `fofoca`, and its usage errors. `grammar.py` has the commands."""

import os
import sys
from collections.abc import Sequence
from functools import partial
from typing import NoReturn

import click

from fofoca_cli import error_handling, suggestions, typed_options
from fofoca_cli.command_tree import Root
from fofoca_cli.support import exit_codes
lazy from fofoca_cli import completion
lazy from node.base.version import version


def _print_version(context: click.Context, _option: click.Parameter, requested: bool) -> None:
    if requested and not context.resilient_parsing:
        print(f"fofoca {version()}")
        context.exit()


@click.group(
    cls=Root,
    subcommand_metavar="NOUN VERB [ARGS]...",
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option(
    "--version", is_flag=True, expose_value=False, is_eager=True, callback=_print_version, help="Print the version."
)
def program() -> None:
    """A masterless cluster scheduler. Objects have the verbs ls, show, create, rm and logs, and some of their own:
    `fofoca job ls`, `fofoca node drain n1`. Run `fofoca NOUN --help` to see them.
    """


def run(arguments: Sequence[str] | None = None) -> NoReturn:
    if "_FOFOCA_COMPLETE" in os.environ:
        completion.register()
        program.main(prog_name="fofoca")
    args = list(sys.argv[1:] if arguments is None else arguments)
    error_handling.run(args, _run_reporting_click_errors, partial(typed_options.reword, program, args))


def _run_reporting_click_errors(args: list[str]) -> int:
    """Run a command, report click's exceptions, and return the exit code."""
    if os.environ.get("FOFOCA_DEBUG"):
        return _invoke(args)
    try:
        return _invoke(args)
    except click.Abort:
        return error_handling.report_error("interrupted", exit_codes.INTERRUPTED)
    except click.exceptions.NoArgsIsHelpError as error:
        print(error.format_message())
        return exit_codes.DONE
    except click.UsageError as error:
        return error_handling.report_error(_describe_usage_error(error, args), exit_codes.BAD_INPUT)
    except click.ClickException as error:
        return error_handling.report_error(error.format_message(), exit_codes.BAD_INPUT)


def _invoke(args: list[str]) -> int:
    if not args:
        args = ["--help"]
    try:
        with program.make_context("fofoca", args) as context:
            program.invoke(context)
    except click.exceptions.Exit as end:
        if end.exit_code == exit_codes.INTERRUPTED and not isinstance(end.__context__, KeyboardInterrupt):
            sys.exit(end.exit_code)  # It is a task's own exit code, so this process must not die by a signal.
        return end.exit_code
    return exit_codes.DONE


def _describe_usage_error(error: click.UsageError, args: Sequence[str]) -> str:
    path = error.ctx.command_path if error.ctx else "fofoca"
    command = typed_options.find_command(program, args)
    options = {name for parameter in command.params for name in parameter.opts}
    see_help = f"See `{path} --help`."
    if advice := suggestions.ADVICE.get(" ".join(args[:2])):
        return advice
    if isinstance(error, click.NoSuchOption):
        problem = f"Unknown option {error.option_name}"
        equivalent = suggestions.for_option(error.option_name, options)
        if "--help-all" in options:
            see_help = f"See `{path} --help-all`."
        similar = suggestions.closest(error.option_name, options)
    elif isinstance(error, click.NoSuchCommand):
        problem = f"Unknown command {error.command_name!r}"
        equivalent = suggestions.for_command(args)
        closest = suggestions.closest(error.command_name, error.possibilities or ())
        similar = f"`{path} {closest}`" if closest else ""
    elif type(error) is click.BadParameter and isinstance(error.param, click.Option):
        name = typed_options.typed_name(error.param, args) or error.param.opts[0]
        return f"{name}: {error.message.rstrip('.')}. {see_help}"
    else:
        return f"{error.format_message().rstrip('.')}. {see_help}"
    if equivalent:
        return f"{problem}. Use {equivalent}."
    if similar:
        return f"{problem}. Did you mean {similar}? {see_help}"
    return f"{problem}. {see_help}"
