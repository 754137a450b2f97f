"""The command table and the root command of `fofoca`.

The one-line summaries are defined here, so that `fofoca --help` does not import any command module.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from functools import partial
from typing import NoReturn

import click

from node.cli import error_handling, suggestions, typed_options
from node.command_support import exit_codes

# Maps a command name to (module in node.cli.commands, help section, summary). The function in the module has the same
# name as the command.
COMMANDS: dict[str, tuple[str, str, str]] = {
    "submit": ("submit", "Jobs", "Submit a job and print its ID."),
    "run": ("run", "Jobs", "Run a job and stream its output."),
    "wait": ("wait", "Jobs", "Wait for jobs to finish."),
    "logs": ("logs", "Jobs", "Print the output of a job or service."),
    "job": ("jobs", "Jobs", "Show a job and its tasks."),
    "jobs": ("jobs", "Jobs", "List jobs."),
    "explain": ("jobs", "Jobs", "Explain why a job is pending or how it was placed."),
    "update": ("update", "Jobs", "Change the limits of a pending or running job."),
    "cancel": ("jobs", "Jobs", "Cancel jobs and stop their running tasks."),
    "events": ("events", "Jobs", "Show or follow cluster events."),
    "queue": ("queue", "Jobs", "List pending jobs in scheduling order."),
    "history": ("history", "Jobs", "Export finished tasks as CSV or SWF."),
    "usage": ("queue", "Jobs", "Show resource usage by user."),
    "advise": ("advise", "Jobs", "Recommend resource requests from past usage."),
    "hold": ("control", "Jobs", "Prevent jobs from starting."),
    "release": ("control", "Jobs", "Allow held jobs to start."),
    "requeue": ("control", "Jobs", "Stop running tasks and queue them again."),
    "rerun": ("files", "Jobs", "Run a finished job or workflow again."),
    "download": ("files", "Jobs", "Download a job's artifacts."),
    "files": ("files", "Jobs", "List and remove stored uploads and artifacts."),
    "exec": ("exec", "Jobs", "Run a command inside a running task."),
    "cp": ("cp", "Jobs", "Copy files to or from a running task."),
    "freeze": ("control", "Jobs", "Suspend running tasks, keeping their memory."),
    "thaw": ("control", "Jobs", "Resume frozen tasks."),
    "schedule": ("schedule", "Jobs", "Manage cron jobs."),
    "service": ("service", "Services", "Deploy, list, scale and roll back services."),
    "compose": ("compose", "Services", "Manage the services of a Compose file as one project."),
    "container": ("container", "Services", "Manage system containers, which keep their files."),
    "operation": ("operation", "Services", "List, follow and cancel deployments, snapshots and moves."),
    "ingress": ("ingress", "Services", "Serve services over HTTPS by host name."),
    "secret": ("secret", "Services", "Store secrets for jobs and services."),
    "site": ("site", "Sites", "Manage sites (apps that start on request)."),
    "app": ("app", "Sites", "List, show and validate site applications."),
    "volume": ("volume", "Jobs", "List, move, export, import and delete your volumes."),
    "nodes": ("nodes", "Cluster", "List nodes and their resource usage."),
    "members": ("nodes", "Cluster", "Show one node's view of gossip membership."),
    "image": ("image", "Cluster", "Import, list, export and remove images."),
    "registry": ("registry", "Cluster", "Allow image registries and log in to them."),
    "top": ("queue", "Operation", "Monitor nodes, the queue and jobs."),
    "settings": ("settings", "Operation", "Manage partitions, accounts, users and other settings."),
    "reserve": ("settings", "Operation", "Reserve nodes for a time window."),
    "cordon": ("control", "Operation", "Mark nodes as unschedulable."),
    "uncordon": ("control", "Operation", "Mark nodes as schedulable again."),
    "drain": ("control", "Operation", "Cordon nodes and move their work elsewhere."),
    "cluster": ("cluster", "Operation", "Create a cluster and add hosts to it."),
    "agent": ("agent", "Operation", "Run the agent on this host."),
    "node": ("check", "Operation", "Check this host, or back up and repair its ledger."),
    "keys": ("access", "Operation", "Create, list and rotate cluster keys."),
    "token": ("access", "Operation", "Create, list and revoke user tokens."),
    "user": ("users", "Operation", "Suspend and resume users."),
    "lab": ("lab", "Labs and simulation", "Run a multi-node test cluster on this machine."),
    "sim": ("sim", "Labs and simulation", "Simulate clusters in virtual time."),
    "slurm": ("slurm", "Jobs", "Install commands such as sbatch, or import a Slurm site."),
    "login": ("login", "Other", "Store the address and token of a cluster."),
    "logout": ("login", "Other", "Remove a stored login."),
    "whoami": ("login", "Other", "Show the selected cluster and your user."),
    "completion": ("shell", "Other", "Print a shell completion script."),
    "version": ("shell", "Other", "Print the version."),
}


class LazyGroup(click.Group):
    """A click group that looks up commands in `COMMANDS` and imports their modules on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, _, _ = COMMANDS[cmd_name]
        command: click.Command = getattr(importlib.import_module(f"node.cli.commands.{module}"), cmd_name)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and args[0] not in COMMANDS and not args[0].startswith("-"):
            raise click.NoSuchCommand(args[0], possibilities=COMMANDS, ctx=ctx)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        sections: dict[str, list[tuple[str, str]]] = {}
        for name, (_, section, text) in COMMANDS.items():
            sections.setdefault(section, []).append((name, text))
        for section, rows in sections.items():
            with formatter.section(section):
                formatter.write_dl(rows, col_max=12)


def _print_version(context: click.Context, _option: click.Parameter, requested: bool) -> None:
    if requested and not context.resilient_parsing:
        from node.base.version import version

        print(f"fofoca {version()}")
        context.exit()


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option(
    "--version", is_flag=True, expose_value=False, is_eager=True, callback=_print_version, help="Print the version."
)
def program() -> None:
    """A masterless cluster scheduler. Submit a job to any node, and it runs in an LXC container on the node that fits
    best.

    To select the cluster, fofoca tries --node-api URL, FOFOCA_API (with FOFOCA_TOKEN), a running lab and
    ~/.config/fofoca/config.toml, in this order. Set FOFOCA_CA_FILE to the CA certificate for HTTPS.
    """


def run(arguments: Sequence[str] | None = None) -> NoReturn:
    if "_FOFOCA_COMPLETE" in os.environ:
        from node.cli import completion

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
        return end.exit_code
    return exit_codes.DONE


def _describe_usage_error(error: click.UsageError, args: Sequence[str]) -> str:
    path = error.ctx.command_path if error.ctx else "fofoca"
    command = typed_options.find_command(program, args)
    options = {name for each in command.params for name in each.opts}
    see_help = f"See `{path} --help`."
    if isinstance(error, click.NoSuchOption):
        problem, equivalent = f"Unknown option {error.option_name}", suggestions.for_option(error.option_name, options)
        see_help = f"See `{path} --help-all`." if "--help-all" in options else see_help
        similar = error.possibilities[0] if error.possibilities else ""
    elif isinstance(error, click.NoSuchCommand):
        problem, equivalent = f"Unknown command {error.command_name!r}", suggestions.for_command(args)
        similar = f"`{path} {error.possibilities[0]}`" if error.possibilities else ""
    elif type(error) is click.BadParameter and isinstance(error.param, click.Option):
        name = typed_options.typed_name(error.param, args) or error.param.opts[0]
        return f"{name}: {error.message.rstrip('.')}. {see_help}"
    else:
        return f"{error.format_message().rstrip('.')}. {see_help}"
    if equivalent:
        return f"{problem}. Use {equivalent}."
    return f"{problem}. Did you mean {similar}? {see_help}" if similar else f"{problem}. {see_help}"
