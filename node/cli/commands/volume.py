"""`fofoca volume`: manage user volumes, which are created when a job first mounts them."""

from __future__ import annotations

import io
import os
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import quote

import click

from node.base.errors import ApiProblem, ClientError
from node.cli import output
from node.cli.archive_input import put_archive
from node.cli.commands.cp import cp, put
from node.cli.volume_helper import MOUNT_POINT, interrupt_on_termination, mounted
from node.command_support import connect
from node.command_support.exec_session import ExecSession
from node.command_support.exit_codes import CommandError
from scheduler.model.formatting import abbreviate_list, did_you_mean

RELEASE_TIMEOUT_S, RELEASE_POLL_S = 30.0, 0.2


@click.group()
def volume() -> None:
    """Manage your volumes.

    `--volume data:/var/lib/data` creates a volume named data. Later jobs that use the same name get the same volume.
    """


def _note(listed: dict[str, Any]) -> str:
    if listed.get("missing"):
        return f"missing on {listed['node']}; restore it, or run `fofoca volume rm --lost {listed['name']}`"
    if listed.get("unreachable"):
        return f"{listed['node']} is unreachable; the volume is available again when {listed['node']} returns"
    return f"set aside, formerly {listed['was']}" if listed.get("was") else ""


@volume.command("ls", short_help="List your volumes.")
@click.option("--owner", metavar="NAME", help="List only this user's volumes.")
@connect.connection_options
@output.json_option(output.table(
    VOLUME="name", OWNER="owner", NODE="node",
    SIZE=lambda each: "" if each["size_bytes"] is None else output.size(each["size_bytes"]),
    USED_BY=lambda each: " ".join(each["used_by"]),
    NOTE=_note,
))  # fmt: skip
def list_volumes(owner: str | None) -> Any:
    """List your volumes and the node that stores each one. Operators see the volumes of all users."""
    agents = connect.agents()
    listed = agents.get("/v1/volumes", owner=owner).json()
    if owner and not listed:  # The API also returns an empty list to a caller who may not see the owner's volumes.
        caller = agents.get("/v1/version").json()
        if owner != caller["user"] and caller["role"] not in ("operator", "admin"):
            raise CommandError(f"Only operators can list the volumes of {owner}. Omit --owner to list your own.")
    return listed


@volume.command("rm", short_help="Delete volumes and their data.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option("--owner", metavar="NAME", help="Owner of the volumes (operators only).")
@click.option("--lost", is_flag=True, help="Forget volumes that are missing, or whose node is permanently gone.")
@connect.connection_options
def remove(names: tuple[str, ...], owner: str | None, lost: bool) -> None:
    """Delete volumes and all their data. Volumes are never deleted in any other way."""
    for name in names:
        connect.agents().delete(
            f"/v1/volumes/{quote(name, safe='')}", owner=owner or None, lost="yes" if lost else None
        )


IMAGE = click.option(
    "--image",
    default="busybox",
    show_default=True,
    help="Image for the helper task that mounts the volume. It must contain `sh` and `sleep`.",
)


@volume.command("export", short_help="Export a volume as a tar archive.")
@click.argument("name")
@IMAGE
@connect.connection_options
def export(name: str, image: str) -> None:
    """Write a volume's contents to standard output as a tar archive: `fofoca volume export data > data.tar`."""
    if not _locate(name):
        raise CommandError(f"You have no volume named {name!r}. Run `fofoca volume ls` to list your volumes.")
    with interrupt_on_termination(), mounted(name, image) as job:
        if users := _running_users(name, job):
            print(
                f"fofoca: warning: The volume {name} is in use by {users}. "
                "If its files change during the export, the archive may be inconsistent.",
                file=sys.stderr,
            )
        _copy(f"{job}:{MOUNT_POINT}/.", "-")


@volume.command("import", short_help="Import a tar archive into a volume.")
@click.argument("name")
@IMAGE
@click.option(
    "--overwrite", is_flag=True, help="Import into a volume that has files, and replace those of the same name."
)
@click.option("--node", metavar="NODE", default="", help="Create the volume on this node.")
@connect.connection_options
def import_(name: str, image: str, overwrite: bool, node: str) -> None:
    """Extract a tar archive from standard input into a volume. The volume is created if it does not exist.

    The archive may be compressed with gzip, bzip2, xz or zstd. To move a volume, export it, delete it, and import it
    again.

    If the volume already has files, pass `--overwrite`. Without it, the import is refused in a terminal, or while a
    task uses the volume. Otherwise the import prints a warning and overwrites the files.
    """
    if node:
        _require_node(node)
    current_node = _locate(name)
    if node and current_node not in ("", node):
        raise CommandError(
            f"Cannot create the volume {name} on {node}: it already exists on {current_node}. Delete it first, or omit "
            "--node."
        )
    is_new = not current_node
    with _filling(name, image, node, is_new=is_new) as job:
        users = "" if is_new else _running_users(name, job)
        if not is_new and not overwrite and not _is_empty(job):
            if users:
                raise CommandError(
                    f"Cannot import into the volume {name}: it has files and is in use by {users}. Stop those tasks "
                    "first, or add --overwrite to replace the files while they run."
                )
            if sys.stderr.isatty():
                raise CommandError(
                    f"Cannot import into the volume {name}: it already has files. Add --overwrite to replace files of "
                    "the same name, or import into a new volume."
                )
            # Scripts written for a release without --overwrite must keep working.
            print(
                f"fofoca: warning: The volume {name} already has files, and those of the same name will be replaced. "
                "Add --overwrite to suppress this warning.",
                file=sys.stderr,
            )
        with closing(ExecSession(connect.agents(), job, {"copy": "put", "path": MOUNT_POINT, "task": 0})) as session:
            put_archive(session, name)


def _require_node(node: str) -> None:
    names = [each["name"] for each in connect.agents().get("/v1/nodes").json()]
    if node not in names:
        raise CommandError(
            f"--node: There is no node {node!r}.{did_you_mean(node, names)} Run `fofoca nodes` to list the nodes."
        )


def _running_users(name: str, helper: int) -> str:
    """Wait until no task that uses a volume is shutting down. Then describe the tasks other than `helper`, if any.

    Commands such as `cancel` and `service rm` return before their tasks have written their last data.
    """
    reported: list[str] = []
    while stopping := (listed := _volumes().get(name, {})).get("stopping"):  # older nodes omit this field
        if not reported:
            reported = stopping
            print(f"fofoca: Waiting for {_describe_tasks(listed, stopping)} to exit.", file=sys.stderr, flush=True)
        time.sleep(RELEASE_POLL_S)
    return _describe_tasks(listed, [each for each in listed.get("used_by", ()) if not each.startswith(f"{helper}.")])


def _describe_tasks(listed: dict[str, Any], tasks: list[str]) -> str:
    names = listed.get("job_names", {})
    described = [f"{names[each]} (task {each})" if names.get(each) else f"task {each}" for each in tasks]
    return abbreviate_list(described, 5) if described else ""


def volume_nodes(owner: str | None = None) -> dict[str, str]:
    """Return the node of each volume that a user has. The default user is the caller."""
    return {name: each["node"] for name, each in _volumes(owner).items()}


def _volumes(owner: str | None = None) -> dict[str, dict[str, Any]]:
    agents = connect.agents()
    owner = owner or agents.get("/v1/version").json()["user"]  # an operator's list would include all users
    return {each["name"]: each for each in agents.get("/v1/volumes", owner=owner).json()}


def _locate(name: str) -> str:
    """Return the node of the caller's volume, or "" if it does not exist. Raises CommandError if it is missing."""
    listed = _volumes().get(name, {})
    if listed.get("missing"):
        raise CommandError(
            f"The volume {name} is missing on {listed['node']}. Mount or restore its disk, or give up its data with "
            f"`fofoca volume rm --lost {name}`."
        )
    return str(listed.get("node", ""))


def _copy(source: str, target: str) -> None:
    assert cp.callback is not None
    cp.callback(source, target)


def _is_empty(job: int) -> bool:
    """Return whether the volume that a job has opened is empty. This reads only the start of its archive."""
    archive = b""
    with closing(ExecSession(connect.agents(), job, {"copy": "get", "path": f"{MOUNT_POINT}/.", "task": 0})) as session:
        session.end_input()
        for out, _, code in session.output():
            archive += out
            if code or len(archive) > tarfile.RECORDSIZE:  # the archive of an empty directory is one record
                return False
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return len(tar.getmembers()) == 1


def copy_into_volume(name: str, source: Path, image: str, node: str, *, is_new: bool) -> None:
    """Copy a local file, or the contents of a local directory, into a volume on `node`. An empty `node` allows any."""
    _locate(name)
    print(f"fofoca: Copying {source} into the volume {name}.", file=sys.stderr)
    agents = connect.agents()
    if any(each["name"] == "busybox" for each in agents.get("/v1/images").json()):
        image = "busybox"  # some application images do not have `sh` and `sleep`
    archive_name = "." if source.is_dir() else source.name
    with _filling(name, image, node, is_new=is_new) as job:
        put(
            ExecSession(agents, job, {"copy": "put", "path": MOUNT_POINT, "task": 0}),
            os.path.realpath(source),
            archive_name,
        )


@contextmanager
def _filling(name: str, image: str, node: str, *, is_new: bool) -> Iterator[int]:
    """Mount a volume for writing, and yield the helper job's ID.

    A new volume is deleted if filling it fails, so that a partial copy is not mistaken for a complete one later.
    """
    try:
        with interrupt_on_termination(), mounted(name, image, node, writing=True) as job:
            yield job
    except BaseException:
        if is_new:
            _remove_partial(name)
        raise


def _remove_partial(name: str) -> None:
    deadline = time.monotonic() + RELEASE_TIMEOUT_S
    while True:
        try:
            connect.agents().delete(f"/v1/volumes/{quote(name, safe='')}")
        except ClientError as error:
            status = error.status if isinstance(error, ApiProblem) else None
            if status == HTTPStatus.NOT_FOUND:
                return
            if status != HTTPStatus.CONFLICT or time.monotonic() > deadline:
                advice = f"Delete it with `fofoca volume rm {name}` before you try again."
                print(
                    f"fofoca: The volume {name} is incomplete and was not deleted: {error}. {advice}", file=sys.stderr
                )
                return
            time.sleep(RELEASE_POLL_S)  # the job that opened the volume is still stopping
        else:
            return
