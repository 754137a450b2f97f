"""`fofoca container`: system containers. Each is a service of one instance whose root file system is in a volume."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

import click

from fofoca.documents import ContainerAction, ContainerDocument
from fofoca.local_system import require_linux
from fofoca.routes import API
from fofoca_cli import job_body, output
from fofoca_cli.bulk import for_each
from fofoca_cli.commands import exec as exec_command
from fofoca_cli.names import NODE, SERVICE
from fofoca_cli.operating import evaluate, operate
from fofoca_cli.options import job
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import INTERRUPTED, CommandError
from fofoca_cli.support.risk_prompt import TERMINAL
from node.base.errors import ApiProblem, InvalidValue
from node.base.plain_text import printable
from node.operations import containers
from scheduler.model.risk import RiskCode
lazy from fofoca_cli.lxc_import.importer import LxcImport

name_argument = click.argument("name", type=SERVICE, metavar="NAME")
names_argument = click.argument("names", nargs=-1, required=True, type=SERVICE, metavar="NAME...")
shared_option = click.option(
    "--shared-volumes", is_flag=True, help="Continue even if another container or service writes to its volumes."
)


@click.group()
def container() -> None:
    """Manage system containers, which keep their files, name and address when they stop.

    \b
    fofoca container create box --image debian --memory 512M
    fofoca container start box
    fofoca container attach box
    """


class CreateCommand(job.NamedJobCommand):
    """A command that takes the container's name, followed by the options of `submit`."""

    only_in_full_help = (*job.JobCommand.only_in_full_help, "name", "array", "time", "nodes")


@container.command("create", cls=CreateCommand, short_help="Create a stopped container.")
@job.options
@click.option("--ingress", multiple=True, metavar="HOST[/PATH]:PORT", help="Send HTTPS requests for HOST to PORT.")
@click.option("--clean", is_flag=True, help="Delete the files and snapshots of an earlier container of this name.")
@click.option("--keep-files", is_flag=True, help="Use the files in the existing volume container.NAME.")
@click.option(
    "--lxc-config",
    type=click.Path(exists=True, path_type=Path),
    help="Import a stopped LXC or Proxmox container, given by its configuration file or its directory.",
)
@click.option(
    "--rootfs",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="With --lxc-config, copy this root file system instead of lxc.rootfs.path.",
)
@connect.connection_options
def create(
    command: tuple[str, ...],
    *,
    clean: bool,
    keep_files: bool,
    lxc_config: Path | None,
    rootfs: Path | None,
    **given: Any,
) -> None:
    """Create a container, and choose its node. The options are those of `submit`.

    Without a command, the container runs the image's /sbin/init.

    With --lxc-config, the container gets the files, limits, mounts and host name of an LXC container. Each line that
    cannot be applied is printed as a warning. Other options override the configuration.
    """
    context = click.get_current_context()
    name = context.meta[job.NAME]
    if not name:
        raise click.UsageError("The name is missing. Specify it first, as in `fofoca container create box`.", context)
    if clean and keep_files:
        raise click.UsageError("Specify either --clean or --keep-files.", context)
    if keep_files:
        TERMINAL.accepted.add(RiskCode.EXISTING_FILES)
    job_body.reject_empty_values(context, given)
    if lxc_config is None:
        if rootfs is not None:
            raise click.UsageError("--rootfs requires --lxc-config.", context)
        _create(name, command, given, clean=clean)
        return
    if keep_files or given["image"]:
        raise click.UsageError("--lxc-config supplies the container's files. Omit --image and --keep-files.", context)
    require_linux("--lxc-config")
    source = LxcImport(name, lxc_config, rootfs, command, given)
    with _refusals():
        source.review(strict=given["strict"], clean=clean)
    _create(name, source.command, source.options, clean=clean)
    source.upload()


def _create(name: str, command: tuple[str, ...], given: dict[str, Any], *, clean: bool) -> None:
    body: dict[str, Any] = job_body.body_of(command, given) | {"name": name}
    if given["ingress"]:
        body["deploy"] = {**body.get("deploy", {}), "ingress": list(given["ingress"])}
    with job_body.errors_with_option_names():
        try:
            operate(API.create_container(name, body, clean="yes" if clean else None))
        except ApiProblem as problem:
            if problem.document.get("field") != "name":
                raise
            raise InvalidValue("NAME", name, problem.document["expected"]) from None


@container.command("start", short_help="Start containers.")
@names_argument
@shared_option
@connect.connection_options
def start(names: tuple[str, ...], shared_volumes: bool) -> None:
    """Start containers, and wait until they are running."""
    if shared_volumes:
        TERMINAL.accepted.add(RiskCode.SHARED_VOLUME)
    _for_each_container(names, lambda name: _control(name, "start", {}))


@container.command("stop", short_help="Stop containers and keep their files.")
@names_argument
@connect.connection_options
def stop(names: tuple[str, ...]) -> None:
    """Stop containers, and wait until they have exited. A stopped container uses only disk space."""
    _for_each_container(names, lambda name: _control(name, "stop", {}))


@container.command("restart", short_help="Stop and start containers.")
@names_argument
@shared_option
@connect.connection_options
def restart(names: tuple[str, ...], shared_volumes: bool) -> None:
    """Restart containers, and wait until they are running. A stopped container is started."""
    if shared_volumes:
        TERMINAL.accepted.add(RiskCode.SHARED_VOLUME)
    _for_each_container(names, lambda name: _control(name, "restart", {}))


@container.command("attach", context_settings={"allow_interspersed_args": False}, short_help="Enter a container.")
@name_argument
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@connect.connection_options
def attach(name: str, command: tuple[str, ...]) -> None:
    """Run a command in a running container, by default a shell. Standard input is forwarded to it."""
    if not evaluate(containers.find(name, None)).started:
        raise CommandError(f"The container {name} is stopped. Run `fofoca container start {name}`.")
    shell = ("sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")
    tty = sys.stdin.isatty() and sys.stdout.isatty()
    click.get_current_context().invoke(
        exec_command.exec, task=name, command=command or shell, interactive=True, tty=tty
    )


@container.command("ls", short_help="List containers.")
@click.option("--owner", metavar="USER", help="List only this user's containers.")
@connect.connection_options
@output.json_option(
    output.Table[ContainerDocument](
        CONTAINER=lambda container: container["name"],
        OWNER=lambda container: container["owner"],
        STATE=lambda container: container["state"],
        NODE=lambda container: container["node"],
        ADDRESS=lambda container: container["address"],
        IMAGE=lambda container: container["image"],
        SIZE=lambda container: "" if container["size_bytes"] is None else output.size(container["size_bytes"]),
        SNAPSHOTS=lambda container: " ".join(container["snapshots"]),
    )
)
def list_containers(owner: str | None) -> list[ContainerDocument]:
    """List your containers and their snapshots. Operators see the containers of all users."""
    return connect.agents().list_containers(owner=owner).json()


@container.command("move", short_help="Move a container to another node.")
@name_argument
@click.argument("node", type=NODE)
@connect.connection_options
def move(name: str, node: str) -> None:
    """Move a container with its snapshots and volumes. A running container is stopped, and then started again."""
    _control(name, "move", {"node": node})


@container.command("snapshot", short_help="Save a copy of a container's files.")
@name_argument
@click.argument("snapshot_name", required=False, metavar="[SNAPSHOT]")
@connect.connection_options
def snapshot(name: str, snapshot_name: str | None) -> None:
    """Save a copy of a container's root file system, by default as snap0, snap1 and so on.

    A running container is stopped, and then started again.
    """
    _control(name, "snapshot", {"snapshot": snapshot_name})


@container.command("restore", short_help="Return a container to a snapshot.")
@name_argument
@click.argument("snapshot_name", metavar="SNAPSHOT")
@connect.connection_options
def restore(name: str, snapshot_name: str) -> None:
    """Replace a container's root file system with a snapshot. All later changes to it are lost.

    A running container is stopped, and then started again.
    """
    _control(name, "restore", {"snapshot": snapshot_name})


@container.command("copy", short_help="Clone a container.")
@name_argument
@click.argument("new_name", metavar="NEW_NAME")
@click.option(
    "--snapshot", "snapshot_name", metavar="SNAPSHOT", help="Copy this snapshot instead of the current files."
)
@connect.connection_options
def copy(name: str, new_name: str, snapshot_name: str | None) -> None:
    """Create a stopped clone of a container, with its own host name, address and machine ID.

    The clone publishes no ports. Unless you copy a snapshot, a running container is stopped, and then started again.
    """
    _control(name, "copy", {"to": new_name, "snapshot": snapshot_name})


@container.command("rm", short_help="Delete containers and their files.")
@names_argument
@click.option("--force", "-f", is_flag=True, help="Stop a running container, even if others mount its files.")
@click.option("--snapshot", "snapshot_name", metavar="SNAPSHOT", help="Delete only this snapshot.")
@click.option("--lost", is_flag=True, help="Give up files whose node is permanently gone or has lost them.")
@connect.connection_options
def remove(names: tuple[str, ...], force: bool, snapshot_name: str | None, lost: bool) -> None:
    """Delete containers with their root file systems and snapshots. Volumes from `--volume` are not deleted."""
    flags = {"force": "yes" if force else None, "lost": "yes" if lost else None}

    def delete(name: str) -> None:
        with _refusals():
            operate(API.remove_container(name, snapshot=snapshot_name, **flags))

    _for_each_container(names, delete)


def _for_each_container(names: tuple[str, ...], action: Callable[[str], None]) -> None:
    """Apply an action to all containers, even if some fail. A single container's error keeps its exit code."""

    def attempt(name: str) -> bool:
        try:
            action(name)
        except CommandError as error:
            if len(names) == 1 or error.code == INTERRUPTED:
                raise
            for line in (f"fofoca: {name}: {error}", *error.details):
                print(printable(line), file=sys.stderr)
            return False
        return True

    for_each(names, attempt)


def _control(name: str, action: ContainerAction, body: dict[str, Any]) -> None:
    with _refusals():
        operate(API.control_container(name, action, body))


@contextmanager
def _refusals() -> Iterator[None]:
    """Exit with the code for bad input if a container is in the wrong state, where `for_each` would use another."""
    try:
        yield
    except ApiProblem as problem:
        if problem.status != HTTPStatus.CONFLICT:
            raise
        raise CommandError(str(problem)) from None
