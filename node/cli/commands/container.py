"""`fofoca container`: system containers. Each is a service of one instance whose root file system is in a volume."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

from node.base.errors import ApiProblem, InvalidValue
from node.base.plain_text import printable
from node.cli import job_body, output, volume_transfer
from node.cli.bulk import for_each
from node.cli.commands import exec as exec_command
from node.cli.commands import volume
from node.cli.names import NODE, SERVICE
from node.cli.options import job
from node.command_support import connect
from node.command_support.exit_codes import TASK_FAILED, CommandError
from scheduler.model.formatting import did_you_mean
from scheduler.model.system_container import describe_volume, root_volume_name, snapshot_volume_name

INIT = "/sbin/init"
STOP_GRACE_S = 60
POLL_S = 1.0
SNAPSHOT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
NAME = "container_name"
UNAVAILABLE = "its node is unreachable or has lost its files"

name_argument = click.argument("name", type=SERVICE, metavar="NAME")
names_argument = click.argument("names", nargs=-1, required=True, type=SERVICE, metavar="NAME...")


@click.group()
def container() -> None:
    """Manage system containers, which keep their files, name and address when they stop.

    \b
    fofoca container create box --image debian --memory 512M
    fofoca container start box
    fofoca container attach box
    """


class CreateCommand(job.JobCommand):
    """A command that takes the container's name, followed by the options of `submit`."""

    only_in_full_help = (*job.JobCommand.only_in_full_help, "name", "array", "time", "nodes")

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[NAME] = args[0] if args and not args[0].startswith("-") else ""
        return super().parse_args(ctx, args[1:] if ctx.meta[NAME] else args)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["NAME", *super().collect_usage_pieces(ctx)]


@container.command("create", cls=CreateCommand, short_help="Create a stopped container.")
@job.options
@connect.connection_options
def create(command: tuple[str, ...], **given: Any) -> None:
    """Create a container, and choose its node. The options are those of `submit`.

    Without a command, the container runs the image's /sbin/init.
    """
    context, agents = click.get_current_context(), connect.agents()
    if not (name := context.meta[NAME]):
        raise click.UsageError("The name is missing. Specify it first, as in `fofoca container create box`.", context)
    if any(each["name"] == name for each in agents.list_services(owner=volume.caller()).json()):
        raise CommandError(f"Cannot create {name}: you already have a container or service of that name.")
    body = {"stop_grace_s": STOP_GRACE_S, **job_body.body_of(command or (INIT,), given), "name": name, "replicas": 0}
    job_body.reject_empty_values(context, given)
    root = root_volume_name(name)
    body.setdefault("files", {}).setdefault("volumes", []).append({"name": "own", "folder": root, "target": "/"})
    body.setdefault("networking", {}).setdefault("hostname", name)
    if command and os.path.basename(command[0]) not in ("init", "systemd") and not given["systemd"]:
        body.setdefault("life", {}).setdefault("init", True)  # As PID 1, most programs would ignore the stop signal.
    has_files = root in volume.volume_nodes()
    with job_body.errors_with_option_names():
        try:
            output.print_warnings(agents.deploy_service(name, body).json())
        except ApiProblem as problem:
            if problem.document.get("field") != "name":
                raise
            raise InvalidValue("NAME", name, problem.document["expected"]) from None
    if has_files:
        print(f"fofoca: {name} uses the files in the existing volume {root}.", file=sys.stderr)
    if not (node := volume.volume_nodes().get(root)):
        agents.remove_service(name)
        raise CommandError(
            f"Cannot create {name}: no node can run it. Check its resources and constraints, and that the nodes are "
            "upgraded and have a volume quota (`fofoca settings set volumes/all size_max=100G`)."
        )
    print(f"{name}: created on {node}")


@container.command("start", short_help="Start containers.")
@names_argument
@connect.connection_options
def start(names: tuple[str, ...]) -> None:
    """Start containers, and wait until they are running."""
    for_each(names, lambda name: _set_running(_find(name), True))


@container.command("stop", short_help="Stop containers and keep their files.")
@names_argument
@connect.connection_options
def stop(names: tuple[str, ...]) -> None:
    """Stop containers, and wait until they have exited. A stopped container uses only disk space."""
    for_each(names, lambda name: _set_running(_find(name), False))


@container.command("attach", context_settings={"allow_interspersed_args": False}, short_help="Enter a container.")
@name_argument
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@connect.connection_options
def attach(name: str, command: tuple[str, ...]) -> None:
    """Run a command in a running container, by default a shell. Standard input is forwarded to it."""
    if not _find(name)["started"]:
        raise CommandError(f"The container {name} is stopped. Run `fofoca container start {name}`.")
    shell = ("sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")
    tty = sys.stdin.isatty() and sys.stdout.isatty()
    click.get_current_context().invoke(
        exec_command.exec, task=name, command=command or shell, interactive=True, tty=tty
    )


@container.command("ls", short_help="List containers.")
@click.option("--owner", metavar="USER", help="List only this user's containers.")
@connect.connection_options
@output.json_option(output.table(
    CONTAINER="name", OWNER="owner", STATE="state", NODE="node", ADDRESS="address", IMAGE="image",
    SIZE=lambda each: "" if each["size_bytes"] is None else output.size(each["size_bytes"]),
    SNAPSHOTS=lambda each: " ".join(each["snapshots"]),
))  # fmt: skip
def list_containers(owner: str | None) -> Any:
    """List your containers and their snapshots. Operators see the containers of all users."""
    return _containers(owner)


@container.command("move", short_help="Move a container to another node.")
@name_argument
@click.argument("node", type=NODE)
@connect.connection_options
def move(name: str, node: str) -> None:
    """Move a container with its snapshots and volumes. A running container is stopped, and then started again."""
    listed = _find(name)
    volume.require_node(node)
    nodes = volume.volume_nodes()
    snapshots = [each for each in listed["snapshots"] if each not in listed["unavailable_snapshots"]]
    names = [*listed["volumes"], *(snapshot_volume_name(name, each) for each in snapshots)]
    if unavailable := ", ".join(listed["unavailable_snapshots"]):
        output.print_warnings({"warnings": [f"These snapshots are unavailable and will not move: {unavailable}."]})
    if not (elsewhere := [each for each in names if nodes.get(each, node) != node]):
        print(f"{name}: already on {node}")
        return
    if listed["started"] and not _accepts_tasks(node):
        raise CommandError(
            f"Cannot move the running container {name}: {node} does not accept tasks, so the container could not start "
            "there. Run `fofoca nodes` to see why. To move it anyway, stop it first."
        )
    with _stopped(listed):
        for each in elsewhere:
            volume.move_volume(each, node, None)


@container.command("snapshot", short_help="Save a copy of a container's files.")
@name_argument
@click.argument("snapshot_name", required=False, metavar="[SNAPSHOT]")
@connect.connection_options
def snapshot(name: str, snapshot_name: str | None) -> None:
    """Save a copy of a container's root file system, by default as snap0, snap1 and so on.

    A running container is stopped, and then started again.
    """
    listed = _find(name)
    taken = listed["snapshots"]
    if snapshot_name is None:
        numbers = [int(each[4:]) for each in taken if re.fullmatch(r"snap[0-9]+", each)]
        snapshot_name = f"snap{max(numbers, default=-1) + 1}"
    if SNAPSHOT_NAME.fullmatch(snapshot_name) is None:
        raise InvalidValue("SNAPSHOT", snapshot_name, "Use 1 to 63 letters, digits, underscores or hyphens.")
    if snapshot_name in taken:
        raise CommandError(f"The container {name} already has a snapshot {snapshot_name}. Choose another name.")
    with _stopped(listed):
        _copy(root_volume_name(name), snapshot_volume_name(name, snapshot_name), replace=False)
        print(f"{name}: saved as {snapshot_name}", flush=True)


@container.command("restore", short_help="Return a container to a snapshot.")
@name_argument
@click.argument("snapshot_name", metavar="SNAPSHOT")
@connect.connection_options
def restore(name: str, snapshot_name: str) -> None:
    """Replace a container's root file system with a snapshot. All later changes to it are lost.

    A running container is stopped, and then started again.
    """
    listed = _find(name)
    source = _snapshot_volume(listed, snapshot_name)
    if snapshot_name in listed["unavailable_snapshots"]:
        raise CommandError(f"Cannot restore the snapshot {snapshot_name}: {UNAVAILABLE}. Run `fofoca volume ls`.")
    nodes = volume.volume_nodes()
    if listed["node"] not in ("", node := nodes.get(source, listed["node"])):
        raise CommandError(
            f"Cannot restore the snapshot {snapshot_name}: it is on {node}, and the container is on {listed['node']}. "
            f"Run `fofoca container move {name} {listed['node']}` first."
        )
    with _stopped(listed):
        _copy(source, root_volume_name(name), replace=True)
        print(f"{name}: restored from {snapshot_name}", flush=True)


@container.command("rm", short_help="Delete containers and their files.")
@names_argument
@click.option("--force", "-f", is_flag=True, help="Stop a running container, even if others mount its files.")
@click.option("--snapshot", "snapshot_name", metavar="SNAPSHOT", help="Delete only this snapshot.")
@click.option("--lost", is_flag=True, help="Give up files whose node is permanently gone or has lost them.")
@connect.connection_options
def remove(names: tuple[str, ...], force: bool, snapshot_name: str | None, lost: bool) -> None:
    """Delete containers with their root file systems and snapshots. Volumes from `--volume` are not deleted."""
    agents = connect.agents()

    def delete_volume(name: str, unavailable: set[str]) -> None:
        try:
            volume.delete_volume(name, None, lost=lost and name in unavailable, force=snapshot_name is None)
        except (ApiProblem, CommandError) as error:
            if lost or name not in unavailable:
                raise
            raise CommandError(
                f"Cannot delete the {describe_volume(name)}: {UNAVAILABLE}. If that is permanent, add --lost.",
                error.code if isinstance(error, CommandError) else TASK_FAILED,
            ) from None

    def delete(name: str) -> None:
        listed = _find(name)
        unavailable = {snapshot_volume_name(name, each) for each in listed["unavailable_snapshots"]}
        unavailable |= {root_volume_name(name)} if listed["unavailable"] else set()
        if snapshot_name is not None:
            delete_volume(_snapshot_volume(listed, snapshot_name), unavailable)
            return
        if listed["started"] and not force:
            raise CommandError(f"Cannot delete the container {name}: it is running. Stop it, or add --force.")
        volumes = [root_volume_name(name)] if listed["node"] else []
        volumes += [snapshot_volume_name(name, each) for each in listed["snapshots"]]
        for each in () if force else (each for each in volumes if each not in unavailable):
            volume.confirm_deletion(each, [name])
        _scale(name, 0)
        volume.wait_for_stopping_tasks(root_volume_name(name), None)
        for each in volumes:
            delete_volume(each, unavailable)
        agents.remove_service(name)

    for_each(names, delete)


def _containers(owner: str | None) -> list[dict[str, Any]]:
    agents = connect.agents()
    volumes = {(each["owner"], each["name"]): each for each in agents.list_volumes(owner=owner).json()}
    containers = []
    for each in agents.list_services(owner=owner).json():
        if (name := root_volume_name(each["name"])) not in each.get("volumes", ()):
            continue
        root, prefix = volumes.get((each["owner"], name), {}), snapshot_volume_name(each["name"], "")
        snapshots = [
            key.removeprefix(prefix) for user, key in volumes if user == each["owner"] and key.startswith(prefix)
        ]
        unavailable = [name for name in snapshots if _is_unavailable(volumes[each["owner"], prefix + name])]
        state = _state(each)
        if state == "starting" and _is_unavailable(root):
            state = "down"
        containers.append(
            {key: each[key] for key in ("name", "owner", "address", "image", "volumes")}
            | {"state": state, "started": bool(each["replicas"]), "snapshots": snapshots}
            | {"unavailable": _is_unavailable(root), "unavailable_snapshots": unavailable}
            | {"node": root.get("node", ""), "size_bytes": root.get("size_bytes")}
        )
    return containers


def _is_unavailable(listed_volume: dict[str, Any]) -> bool:
    return bool(listed_volume.get("unreachable") or listed_volume.get("missing"))


def _accepts_tasks(node: str) -> bool:
    return any(
        each["name"] == node and each["state"] == "alive" and each.get("accepting", True) and not each.get("draining")
        for each in connect.agents().list_nodes().json()
    )


def _state(status: dict[str, Any]) -> str:
    if status["replicas"]:
        return "running" if status["ready"] else "starting" if status["version"] else "failed"
    return "stopping" if status["leaving"] or status["instances"] else "stopped"


def _find(name: str) -> dict[str, Any]:
    containers = {each["name"]: each for each in _containers(volume.caller())}
    if name not in containers:
        raise CommandError(
            f"You have no container {name!r}.{did_you_mean(name, containers)} Run `fofoca container ls`."
        )
    return containers[name]


def _snapshot_volume(listed: dict[str, Any], snapshot_name: str) -> str:
    if snapshot_name not in listed["snapshots"]:
        known = ", ".join(listed["snapshots"]) or "none"
        raise CommandError(f"The container {listed['name']} has no snapshot {snapshot_name!r}. Its snapshots: {known}.")
    return snapshot_volume_name(listed["name"], snapshot_name)


def _scale(name: str, replicas: int) -> None:
    """Start or stop a container and wait for it. Raises CommandError, and stops it again, if it exits at its start."""
    agents, last_activity = connect.agents(), ""
    earlier_jobs = {each["job"] for each in agents.get_service(name).json()["instances"]}
    # Containers may share the volumes from `--volume`. No request can share a root volume.
    status = agents.scale_service(name, replicas, shared=1).json()
    if replicas and not status["version"]:  # Its first start failed, so it has no version to run.
        status = agents.restart_service(name).json()
    while _state(status) != ("running" if replicas else "stopped"):
        new_jobs = [each["job"] for each in status["instances"] if each["job"] not in earlier_jobs]
        if replicas and (reason := _exit_reason(new_jobs) if status["version"] else status["failed_reason"]):
            agents.scale_service(name, 0)
            raise CommandError(f"The container {name} exited after its start: {printable(reason)}.", TASK_FAILED)
        activity = next((each["reason"] for each in status["instances"]), "") if replicas else ""
        if activity not in ("", last_activity):
            last_activity = activity
            print(f"fofoca: {name}: {printable(activity)}", file=sys.stderr, flush=True)
        status = agents.get_service(name, wait_s=POLL_S, revision=status["revision"]).json()


def _exit_reason(jobs: list[int]) -> str:
    """Return how an attempt of one of the jobs exited, or "" if none has."""
    for job_id in jobs:
        for attempt in connect.agents().get_job(job_id).json()["tasks"][0]["previous"]:
            if (attempt["result"] or {}).get("exit_code") is not None:
                return f"{attempt['reason']} (see `fofoca logs {job_id}`)"
    return ""


def _set_running(listed: dict[str, Any], running: bool) -> None:
    _scale(listed["name"], int(running))
    print(f"{listed['name']}: {'running' if running else 'stopped'}", flush=True)


@contextmanager
def _stopped(listed: dict[str, Any]) -> Iterator[None]:
    """Stop a container during the block. If it was running, start it again even if the block fails."""
    name = listed["name"]
    if listed["started"]:
        try:
            connect.agents().update_service(name, {}, plan=1)
        except ApiProblem as problem:
            raise CommandError(f"Cannot stop {name}, because it could not be started again: {problem}") from None
    with volume_transfer.interrupt_on_termination():
        try:
            _scale(name, 0)
            deadline_s = time.monotonic() + STOP_GRACE_S
            while volume.wait_for_stopping_tasks(root_volume_name(name), None) and time.monotonic() < deadline_s:
                time.sleep(volume.RELEASE_POLL_S)
            yield
        except BaseException:
            if listed["started"]:
                connect.agents().scale_service(name, 1)
            raise
    if listed["started"]:
        _set_running(listed, True)


def _copy(source: str, target: str, *, replace: bool) -> None:
    with volume_transfer.started(source, None, {"kind": "copy", "to": target, "replace": replace}) as transfer:
        transfer.wait()
