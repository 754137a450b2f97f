"""The table of all commands, and how a command line is run.

What `fofoca --help` says of each is here and not in the commands' modules, so that it imports none of them.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from typing import NoReturn

import click

from node.cli import error_handling, exit_codes, suggestions

# name: (module below node.cli.commands, section of the help, short help); the module's function has the same name
COMMANDS: dict[str, tuple[str, str, str]] = {
    "submit": ("submit", "Jobs", "Submit a job; print its id."),
    "run": ("run", "Jobs", "Run a job and stay with it."),
    "wait": ("wait", "Jobs", "Wait until jobs have ended."),
    "logs": ("logs", "Jobs", "Print what a job's tasks wrote, or a service's instances."),
    "job": ("jobs", "Jobs", "Show one job and its tasks."),
    "jobs": ("jobs", "Jobs", "List the cluster's jobs."),
    "explain": ("jobs", "Jobs", "Say why a job waits, or why it runs where it runs."),
    "update": ("update", "Jobs", "Change the limits of a live job."),
    "cancel": ("jobs", "Jobs", "Cancel jobs, running tasks included."),
    "events": ("events", "Jobs", "Say what happened, and go on with what happens."),
    "queue": ("queue", "Jobs", "Show the line of waiting jobs."),
    "history": ("history", "Jobs", "Write what has ended, as CSV or SWF."),
    "usage": ("queue", "Jobs", "Show each user's use."),
    "advise": ("advise", "Jobs", "Say what jobs ask for and need."),
    "hold": ("control", "Jobs", "Keep jobs from starting."),
    "release": ("control", "Jobs", "Let held jobs start."),
    "requeue": ("control", "Jobs", "Stop running tasks, and queue them again."),
    "exec": ("exec", "Jobs", "Run a command inside a running task."),
    "cp": ("cp", "Jobs", "Copy files into a running task, or out of it."),
    "freeze": ("control", "Jobs", "Stop running tasks where they are, memory kept."),
    "thaw": ("control", "Jobs", "Let frozen tasks go on."),
    "schedule": ("schedule", "Jobs", "Show and change what runs by the clock."),
    "service": ("service", "Services", "Run services: deploy, list, scale, roll back."),
    "site": ("site", "Sites", "List, show, wake, end and remove sites."),
    "app": ("app", "Sites", "List, show and check applications of sites."),
    "volume": ("volume", "Jobs", "List, delete, export and import your volumes."),
    "nodes": ("nodes", "Cluster", "Show the nodes and how full they are."),
    "members": ("nodes", "Cluster", "Show the members as one node's gossip sees them."),
    "image": ("image", "Cluster", "Import, list, export and remove images."),
    "registry": ("registry", "Cluster", "Allow registries to pull images from, and log in to them."),
    "top": ("queue", "Operation", "Watch nodes, queue and jobs."),
    "settings": ("settings", "Operation", "Partitions, accounts, users, licences, reservations, tiers."),
    "reserve": ("settings", "Operation", "Keep nodes for some users and a time."),
    "cordon": ("control", "Operation", "Have nodes take nothing new."),
    "uncordon": ("control", "Operation", "Have nodes take tasks again."),
    "drain": ("control", "Operation", "Empty nodes."),
    "cluster": ("cluster", "Operation", "Make a cluster, and have hosts join it."),
    "agent": ("agent", "Operation", "Run this host's agent."),
    "node": ("check", "Operation", "Check this host; back up and repair its ledger."),
    "keys": ("access", "Operation", "Make, list and change the cluster's keys."),
    "token": ("access", "Operation", "Make tokens for users."),
    "user": ("users", "Operation", "Suspend and resume users."),
    "lab": ("lab", "Trying things out", "Run a cluster of many nodes on this machine."),
    "sim": ("sim", "Trying things out", "Simulate clusters in virtual time."),
    "slurm": ("slurm", "Jobs", "Have Slurm's commands: sbatch, squeue, srun ..."),
    "completion": ("shell", "Other", "Print a shell's completion script."),
    "version": ("shell", "Other", "Print the version."),
}


class LazyGroup(click.Group):
    """Finds commands in COMMANDS and imports a command's module when it is used."""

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


def _print_version(context: click.Context, _option: click.Parameter, asked: bool) -> None:
    if asked and not context.resilient_parsing:
        from node.base.version import version

        print(f"fofoca {version()}")
        context.exit()


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option(
    "--version", is_flag=True, expose_value=False, is_eager=True, callback=_print_version, help="Print the version."
)
def program() -> None:
    """A cluster scheduler without a master: submit to any node, run in LXC containers on the node that fits best.

    The cluster is found by --node-api URL, FOFOCA_API (and FOFOCA_TOKEN), a running lab, or
    ~/.config/fofoca/config.toml, in this order; FOFOCA_CA_FILE names whom to trust by https://.
    """


def run(arguments: Sequence[str] | None = None) -> NoReturn:
    if "_FOFOCA_COMPLETE" in os.environ:
        from node.cli import completion

        completion.register()
        program.main(prog_name="fofoca")
    error_handling.run(list(sys.argv[1:] if arguments is None else arguments), _told)


def _told(words: list[str]) -> int:
    """Run a command, and report the errors that click raises."""
    if os.environ.get("FOFOCA_DEBUG"):
        return _invoke(words)
    try:
        return _invoke(words)
    except click.Abort:
        return error_handling.say("interrupted", exit_codes.INTERRUPTED)
    except click.exceptions.NoArgsIsHelpError as error:
        print(error.format_message())
        return exit_codes.DONE
    except click.UsageError as error:
        return _usage(error)
    except click.ClickException as error:
        return error_handling.say(error.format_message(), exit_codes.BAD_INPUT)


def _invoke(words: list[str]) -> int:
    if not words:
        words = ["--help"]
    try:
        with program.make_context("fofoca", words) as context:
            program.invoke(context)
    except click.exceptions.Exit as end:
        return end.exit_code
    return exit_codes.DONE


def _usage(error: click.UsageError) -> int:
    path = error.ctx.command_path if error.ctx else "fofoca"
    if isinstance(error, click.NoSuchOption | click.NoSuchCommand):
        word = error.option_name if isinstance(error, click.NoSuchOption) else error.command_name
        if meant := suggestions.ours(path, word):
            return error_handling.say(f"{error.message.rstrip('.')}; here it is {meant}", exit_codes.BAD_INPUT)
    if isinstance(error, click.NoSuchOption | click.NoSuchCommand) and error.possibilities:
        close = f"did you mean {error.possibilities[0]!r}? See"
        return error_handling.say(f"{error.message.rstrip('.')}; {close} `{path} --help`", exit_codes.BAD_INPUT)
    return error_handling.say(f"{error.format_message().rstrip('.')}; see `{path} --help`", exit_codes.BAD_INPUT)
