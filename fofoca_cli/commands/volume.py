"""`fofoca volume`: manage user volumes, which are created when a job first mounts them."""

import io
import os
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import click

from fofoca.documents import VolumeDocument
from fofoca.warning_kinds import as_advice, as_delay
from fofoca_cli import output, volume_transfer
from fofoca_cli.archive_input import read_archive
from fofoca_cli.commands import volume_backup
from fofoca_cli.commands.cp import TarWriter
from fofoca_cli.names import NODE
from fofoca_cli.operating import evaluate
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from fofoca_cli.support.risk_prompt import TERMINAL, print_warning
from node.operations import volumes
from scheduler.model.risk import RiskCode
from scheduler.model.system_container import container_of, describe_volume, root_volume_name

EMPTY_ARCHIVE = bytes(1024)  # A tar archive ends with two 512-byte blocks of zeros.


@click.group()
def volume() -> None:
    """Manage your volumes.

    `--volume data:/var/lib/data` creates a volume named data. Later jobs that use the same name get the same volume.
    """


volume.add_command(volume_backup.backup)
volume.add_command(volume_backup.restore)


def _note(listed: VolumeDocument) -> str:
    if listed.get("asleep"):
        return f"{listed['node']} is asleep; run `fofoca node wake {listed['node']}` to read the volume"
    backup_unix_s = listed.get("backup_unix_s")
    if backup_unix_s and volumes.is_unavailable(listed):
        age = output.age(backup_unix_s)
        return f"unavailable on {listed['node']}; `fofoca volume restore {listed['name']}` restores data {age} old"
    if listed.get("missing"):
        return f"missing on {listed['node']}; restore it, or run `fofoca volume rm --lost {listed['name']}`"
    if listed.get("lost"):
        return f"{listed['node']} is not in the cluster; run `fofoca volume rm --lost {listed['name']}` and import it"
    if listed.get("unreachable"):
        return f"{listed['node']} is unreachable; the volume is available again when {listed['node']} returns"
    return f"set aside, formerly {listed['was']}" if listed.get("was") else ""


def _print_volumes(listed: list[VolumeDocument]) -> None:
    stopped = defaultdict(list)
    for service in connect.agents().list_services().json() if listed else ():
        for name in () if service["replicas"] else service.get("volumes", ()):
            stopped[service["owner"], name].append(f"{service['name']} (stopped)")
    output.Table[VolumeDocument](
        VOLUME=lambda volume: volume["name"],
        OWNER=lambda volume: volume["owner"],
        NODE=lambda volume: volume["node"],
        SIZE=lambda volume: "" if volume["size_bytes"] is None else output.size(volume["size_bytes"]),
        USED_BY=lambda volume: " ".join([*volume["used_by"], *stopped[volume["owner"], volume["name"]]]),
        ID=lambda volume: volume.get("id", ""),
        NOTE=_note,
    )(listed)


@volume.command("ls", short_help="List your volumes.")
@click.option("--owner", metavar="NAME", help="List only this user's volumes.")
@connect.connection_options
@output.json_option(_print_volumes)
def list_volumes(owner: str | None) -> list[VolumeDocument]:
    """List your volumes and the node that stores each one. Operators see the volumes of all users."""
    agents = connect.agents()
    listed = agents.list_volumes(owner=owner).json()
    if owner and not listed:  # The API also returns an empty list to a caller who may not see the owner's volumes.
        caller = agents.get_identity().json()
        if owner != caller["user"] and caller["role"] not in ("operator", "admin"):
            raise CommandError(f"Only operators can list the volumes of {owner}. Omit --owner to list your own.")
    return listed


@volume.command("rm", short_help="Delete volumes and their data.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option("--owner", metavar="NAME", help="Owner of the volumes (operators only).")
@click.option("--lost", is_flag=True, help="Forget volumes that are missing, or whose node is permanently gone.")
@click.option("--force", is_flag=True, help="Delete them even if a waiting job, a schedule or a service mounts them.")
@connect.connection_options
def remove(names: tuple[str, ...], owner: str | None, lost: bool, force: bool) -> None:
    """Delete volumes and all their data. Fofoca never deletes a volume automatically."""
    if not lost:
        _refuse_container_roots(names, owner)
    for name in names:
        with volume_transfer.explain_unreachable(f"delete the volume {name}"):
            evaluate(volumes.delete(name, owner or None, lost=lost, force=force))


def _refuse_container_roots(names: tuple[str, ...], owner: str | None) -> None:
    """Raise CommandError for the volume of an existing container, which would next start from its bare image."""
    if not any(map(container_of, names)):
        return
    for service in connect.agents().list_services(owner=owner or caller()).json():
        root = root_volume_name(service["name"])
        if root in names and root in service.get("volumes", ()):
            if owner:
                command = f"service rm {service['name']} --owner {owner}"
            else:
                command = f"container rm {service['name']}"
            raise CommandError(
                f"Cannot delete the volume {root}: it holds the files of the container {service['name']}. Delete the "
                f"container with `fofoca {command}`."
            )


OWNER = click.option("--owner", metavar="NAME", help="Owner of the volume (operators only).")


@volume.command("export", short_help="Export a volume as a tar archive.")
@click.argument("name")
@click.option(
    "-o",
    "--output",
    "file",
    metavar="FILE",
    type=click.Path(dir_okay=False, allow_dash=True, path_type=Path),
    help="Write to FILE instead of standard output. An existing file is replaced only if the export succeeds.",
)
@OWNER
@connect.connection_options
def export(name: str, file: Path | None, owner: str | None) -> None:
    """Write a volume's contents as a tar archive: `fofoca volume export data -o data.tar`."""
    if file is None or str(file) == "-":
        _export(name, owner, sys.stdout.buffer.write)
        sys.stdout.buffer.flush()
        return
    if os.path.exists(file) and not os.path.isfile(file):
        raise CommandError(f"Cannot write {file}: it is not a regular file. Omit --output and redirect the output.")
    with output.atomic_writer(Path(os.path.realpath(file)), 0o600) as write:
        _export(name, owner, write)


def _export(name: str, owner: str | None, write: Callable[[bytes], int]) -> None:
    evaluate(volumes.await_release(name, owner))
    with volume_transfer.started(name, owner, {"kind": "export"}) as transfer:
        transfer.receive(write)


@volume.command("create", short_help="Create an empty volume.")
@click.argument("name")
@click.option("--node", type=NODE, metavar="NODE", default="", help="Create the volume on this node.")
@OWNER
@connect.connection_options
def create(name: str, node: str, owner: str | None) -> None:
    """Create an empty volume, unless it exists. Otherwise a volume is created where its first task runs."""
    if name in evaluate(volumes.volumes_of(owner)):
        print(f"fofoca: The volume {name} already exists.", file=sys.stderr)
        return
    if node:
        evaluate(volumes.require_node(node))
    _import(name, node, owner, io.BytesIO(EMPTY_ARCHIVE).read, overwrite=False)


@volume.command("import", short_help="Import a tar archive into a volume.")
@click.argument("name")
@click.option(
    "--overwrite", is_flag=True, help="Import into a volume that has files, and replace those of the same name."
)
@click.option("--node", type=NODE, metavar="NODE", default="", help="Create the volume on this node.")
@OWNER
@connect.connection_options
def import_(name: str, overwrite: bool, node: str, owner: str | None) -> None:
    """Extract a tar archive from standard input into a volume. The volume is created if it does not exist.

    The archive may be compressed with gzip, bzip2, xz or zstd.

    If the volume already has files, the command asks on a terminal, and otherwise requires `--overwrite`.
    """
    if node:
        evaluate(volumes.require_node(node))
    TERMINAL.answers_fd = 2  # Standard input is the archive.
    _import(name, node, owner, read_archive(name), overwrite=overwrite)


def _import(name: str, node: str, owner: str | None, read: Callable[[int], bytes], *, overwrite: bool) -> None:
    if overwrite:
        TERMINAL.accepted.add(RiskCode.OVERWRITTEN_VOLUME)
    evaluate(volumes.await_release(name, owner))
    with volume_transfer.started(name, owner, {"kind": "import", "node": node}) as transfer:
        transfer.send(read)


@volume.command("move", short_help="Move volumes to another node.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.argument("node", type=NODE)
@OWNER
@connect.connection_options
def move(names: tuple[str, ...], node: str, owner: str | None) -> None:
    """Move volumes to another node. Stop the tasks that use them first.

    Services, schedules and waiting jobs follow their volumes. If the command is interrupted, the volume that it was
    moving stays on its old node.
    """
    evaluate(volumes.require_node(node))
    for name in dict.fromkeys(names):
        if volume_nodes(owner).get(name) == node:
            print(f"{describe_volume(name)}: already on {node}")
        else:
            move_volume(name, node, owner)
    nodes = volume_nodes(owner)
    for service in connect.agents().list_services(owner=owner or caller()).json():
        mounted = service.get("volumes", ())
        elsewhere = [volume for volume in mounted if nodes.get(volume, node) != node]
        if elsewhere and set(names) & set(mounted):
            print_warning(
                as_delay(f"{service['name']} cannot start until you also move {', '.join(elsewhere)} to {node}.")
            )
    for container in sorted(set(map(container_of, names)) - {""}):
        if len({location for volume, location in nodes.items() if container_of(volume) == container}) > 1:
            print_warning(
                as_advice(
                    f"The container {container} cannot be restored from its snapshots on other nodes. Run `fofoca "
                    f"container move {container} {node}` to move them all."
                )
            )


def move_volume(name: str, node: str, owner: str | None) -> None:
    """Move a volume, and print the result. If `node` is empty, the agent chooses it."""
    evaluate(volumes.await_release(name, owner))
    with volume_transfer.started(name, owner, {"kind": "move", "node": node}) as transfer:
        transfer.wait()
    print(f"{describe_volume(name)}: moved from {transfer.status['node']} to {transfer.status['target']}", flush=True)


def copy_into_volume(name: str, source: Path, node: str, *, is_new: bool) -> None:
    """Copy a local file, or the contents of a local directory, into a volume. A new one is created on `node`, if
    set."""
    print(f"fofoca: Copying {source} into the volume {name}.", file=sys.stderr)
    reader, writer = os.pipe()
    archive = TarWriter(os.path.realpath(source), "." if source.is_dir() else source.name, writer)

    def read(size: int) -> bytes:
        chunk = os.read(reader, size)
        if not chunk and archive.failed is not None:
            raise CommandError(f"Cannot copy all of {source}: {archive.failed}.", TASK_FAILED)
        return chunk

    target_node = node if is_new else ""
    _import(name, target_node, owner=None, read=read, overwrite=True)
    os.close(reader)


def caller() -> str:
    """Return the name of the user who runs the command."""
    return str(connect.agents().get_identity().json()["user"])


def volume_nodes(owner: str | None = None) -> dict[str, str]:
    """Return the node of each volume that a user has. The default user is the caller."""
    return {name: volume["node"] for name, volume in volumes_by_name(owner).items()}


def volumes_by_name(owner: str | None) -> dict[str, VolumeDocument]:
    """Return the volumes that a user has. The default user is the caller."""
    return evaluate(volumes.volumes_of(owner))
