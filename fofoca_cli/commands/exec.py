"""`fofoca exec`: run a command inside a running task."""

import shutil

import click

from fofoca.documents import ExecBody
from fofoca_cli.arguments import find_task
from fofoca_cli.names import TASK_OR_SERVICE
from fofoca_cli.options.environment import variables
from fofoca_cli.support import connect
from fofoca_cli.support.attach import attach
from fofoca_cli.support.exec_session import ExecSession
from node.base.errors import InvalidValue

CHANGE_DIRECTORY = 'cd -- "$1" || exit 126; shift; exec "$@"'
"""A script that runs a command in another directory."""


@click.command(short_help="Run a command inside a running task.", context_settings={"allow_interspersed_args": False})
@click.argument("task", type=TASK_OR_SERVICE, metavar="ID[.INDEX]|SERVICE")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--interactive", "-i", is_flag=True, help="Forward standard input to the command.")
@click.option("--tty", "-t", is_flag=True, help="Allocate a pseudo-TTY.")
@click.option(
    "--workdir", "--chdir", "-w", "workdir", metavar="DIR", help="Working directory. Requires `sh` in the image."
)
@click.option("--user", "-u", metavar="USER[:GROUP]", help="Run as this user of the image, given by name or ID.")
@click.option(
    "--env",
    "-e",
    multiple=True,
    metavar="NAME[=VALUE]",
    help="Set an environment variable. Requires `env` in the image.",
)
@connect.connection_options
def exec(
    task: str,
    command: tuple[str, ...],
    interactive: bool,
    tty: bool,
    workdir: str | None,
    user: str | None,
    env: tuple[str, ...],
) -> None:
    """Run a command inside a running task, and return its exit code.

    The command has the same limits and view of the system as the task. It runs as the task's user by default.

    \b
    fofoca exec 12001 -- ls /tmp
    fofoca exec -it 12001.3 -- sh
    fofoca exec -it web -- sh              in one instance of a service
    """
    if command[0] == "--":
        command = command[1:]
    if not command:
        raise click.UsageError("No command to run. Add the command after --.")
    if empty := next((name for name, value in (("workdir", workdir), ("user", user)) if value == ""), None):
        raise InvalidValue(empty, "", "The value must not be empty. Check for an unset shell variable.")
    if env:
        command = ("env", "--", *(f"{name}={value}" for name, value in variables((), env).items()), *command)
    if workdir:
        command = ("sh", "-c", CHANGE_DIRECTORY, "sh", workdir, *command)
    agents = connect.agents()
    job, index = find_task(agents, task)
    size = shutil.get_terminal_size()
    request: ExecBody = {"argv": list(command), "tty": tty, "rows": size.lines, "columns": size.columns, "task": index}
    if user:
        request["user"] = user
    session = ExecSession(agents, job, request)
    raise click.exceptions.Exit(attach(session, interactive=interactive, tty=tty, raises_interrupt=True))
