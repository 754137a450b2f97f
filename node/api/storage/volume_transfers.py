"""Endpoints to export, import, move and copy user volumes. Any node forwards them to the volume's node."""

import re
from typing import Any, Literal

import msgspec
from starlette.responses import Response

from node.api.framework.forward import at_node
from node.api.framework.parameters import OF_USER, YES, Parameter
from node.api.framework.request import RequestContext, read_body
from node.api.framework.routes import BYTES, ResponseType, route
from node.api.storage.volumes import require_volume
from node.base.errors import Conflict, InvalidValue, NotFound
from node.volumes.backups import Backups
from node.volumes.transfer import CHUNK_BYTES, NO_TRANSFER, Transfer, TransferDocument
from node.volumes.transfers import VolumeTransfers
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.formatting import abbreviate_list, did_you_mean
from scheduler.model.risk import Risk, RiskCode
lazy from scheduler.model.task import Allocation

NEW_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,199}")
OFFSET = Parameter("offset", "integer", "the position in the archive, in bytes", 1 << 62)
STATUS = (ResponseType(TransferDocument),)


class TransferBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A transfer to start.

    `node` is the destination of a move, or of an import that creates the volume. By default, Fofoca chooses it. `to`
    is the volume that a copy creates on the same node. With `replace`, that volume may exist, and loses its files.
    `backup` is the ID of the backup that a restore uses. A restore with `to` creates that volume instead of replacing
    this one. With `partial`, it succeeds without the files that are damaged in the backup.
    """

    kind: Literal["export", "import", "move", "copy", "backup", "restore", "verify"]
    node: str = ""
    to: str = ""
    replace: bool = False
    backup: str = ""
    partial: bool = False


@route("POST /v1/volumes/{name}/transfers", OF_USER, responses=STATUS)
async def start(context: RequestContext, body: TransferBody, *, backups: Backups, transfers: VolumeTransfers) -> Any:
    """Start to export, import, move, copy, back up or restore a volume. A minute without requests cancels it."""
    services = context.services
    owner = context.owner_named()
    name = context.path("name")
    _check(context, body)
    await services.volumes.refresh_if_unknown(owner, (name,))
    if body.kind == "restore":
        node = await _restore_destination(context, backups, body, owner, name)
    elif body.kind == "import" and not services.volumes.registry.get(owner, name):
        check_volume_name("name", name)
        if context.forwarded:
            node = services.node
        else:
            node = await services.volumes.placement.destination(owner, name, body.node)
    else:
        node = require_volume(context, owner, name).node
        services.hosts.require_awake(node)
        if body.kind == "import" and services.hosts.status(node).is_taken_over:
            raise Conflict(
                f"Cannot import into the volume {name}: the host of {node} is unreachable. If it is permanently gone, "
                f"run `fofoca volume rm --lost {name}` and repeat the import."
            )
        if body.kind == "import" and body.node not in ("", node):
            raise Conflict(
                f"Cannot create the volume {name} on {body.node}: it already exists on {node}. Move it with `fofoca "
                "volume move`, or omit --node."
            )

    async def start_here() -> TransferDocument:
        return (await _start(context, transfers, backups, body, owner, name)).status

    return await at_node(context, start_here, node)


async def _restore_destination(
    context: RequestContext, backups: Backups, body: TransferBody, owner: str, name: str
) -> str:
    """Return the node for a restore. A volume whose host is reachable is restored there, where its tasks are known."""
    volumes = context.services.volumes
    backups.require(f"{owner}/{name}")
    if context.forwarded:
        return context.services.node
    if body.to and body.node:
        return await volumes.placement.destination(owner, body.to, body.node)
    node = volumes.registry.node_of(owner, name)
    if node not in volumes.placement.hosts():
        return await volumes.placement.destination(owner, name, body.node)
    if body.node not in ("", node):
        raise Conflict(f"Cannot restore {name} on {body.node}: it is on {node}. Omit --node, or move the volume first.")
    return node


def _check(context: RequestContext, body: TransferBody) -> None:
    if body.kind == "restore":
        is_backup_valid = re.fullmatch("[0-9a-f]{8,64}", body.backup) is not None
    else:
        is_backup_valid = not body.backup
    if not is_backup_valid:
        raise InvalidValue("backup", body.backup[:80], "A restore needs the ID of a backup, and no other kind has one.")
    if body.node and body.kind not in ("import", "move", "restore"):
        raise InvalidValue("node", body.node, "Only an import, a move or a restore has a destination node.")
    if body.node:
        nodes = [node.name for node in context.services.jobs.machine.nodes()]
        if body.node not in nodes:
            raise NotFound(f"There is no node {body.node!r}.{did_you_mean(body.node, nodes)}")
    if body.partial and body.kind != "restore":
        raise InvalidValue("partial", body.partial, "Only a restore can be partial.")
    restores_to_new_volume = body.kind == "restore" and bool(body.to) and not body.replace
    if body.kind == "copy" or restores_to_new_volume:
        check_volume_name("to", body.to)
    elif body.to or body.replace:
        raise InvalidValue("to", body.to, "Only a copy has the field `replace`, and only a copy or a restore has `to`.")


def check_volume_name(field: str, name: str) -> None:
    if NEW_NAME.fullmatch(name) is None:
        raise InvalidValue(field, name, "Use up to 200 letters, digits, periods, underscores or hyphens, such as data.")


async def _start(
    context: RequestContext,
    transfers: VolumeTransfers,
    backups: Backups,
    body: TransferBody,
    owner: str,
    name: str,
) -> Transfer:
    volumes = context.services.volumes
    local_node = context.services.node
    if body.kind == "restore":
        return backups.start_restore(owner, name, body.backup, body.to, is_partial=body.partial)
    volumes.require_present(owner, name)
    if body.kind == "import":
        return await _check_overwrite(context, transfers.import_(owner, name, _advice(context, RiskCode.INEXACT_COPY)))
    entry = require_volume(context, owner, name)
    if body.kind == "backup":
        return await backups.start_backup(entry)
    if body.kind == "verify":
        return backups.start_verification(entry)
    if body.kind == "export":
        if writers := [task for task in volumes.users(owner, name) if task.spec.writes_lasting_files]:
            danger = f"The volume {name} is in use by {_describe(writers)}, so the archive may be inconsistent."
            context.check_risks(Risk(RiskCode.IN_USE, danger, "Stop these tasks first."))
        return transfers.export(entry, _advice(context, RiskCode.IN_USE))
    if body.kind == "move":
        if body.node == local_node:
            raise Conflict(f"The volume {name} is already on {local_node}.")
        return transfers.move(entry, await volumes.placement.destination(owner, name, body.node))
    node = volumes.registry.node_of(owner, body.to)
    if node and (not body.replace or body.to == name):
        raise Conflict(f"Cannot copy the volume {name}: the volume {body.to} already exists. Choose another name.")
    if node not in ("", local_node):
        raise Conflict(
            f"Cannot copy the volume {name} on {local_node} to the volume {body.to} on {node}. Move one of them."
        )
    return transfers.copy(entry, body.to)


def _describe(tasks: list[Allocation]) -> str:
    return abbreviate_list([f"{task.spec.name} (task {task.id})" for task in tasks], 5)


def _advice(context: RequestContext, code: RiskCode) -> str:
    """Return how to accept a risk that only the transfer itself can detect, or "" if the caller has accepted it."""
    return "" if code in context.consent.accepted else f"To continue anyway, add --accept-risk {code}"


async def _check_overwrite(context: RequestContext, transfer: Transfer) -> Transfer:
    """Check the risk of an import into a volume that has files. Cancels the import if it must not continue.

    The import holds the volume's lock and has not received any data yet.
    """
    status = transfer.status
    if not status.has_files:
        return transfer
    users = context.services.volumes.users(status.owner, status.volume)
    in_use = f" and is in use by {_describe(users)}" if users else ""
    danger = f"The volume {status.volume} already has files{in_use}. The import replaces those of the same name."
    try:
        context.check_risks(Risk(RiskCode.OVERWRITTEN_VOLUME, danger, "Import into a new volume.", "--overwrite"))
    except OperationNotAllowed:
        transfer.scope.cancel()
        await transfer.wait()
        raise
    return transfer


def _transfer(context: RequestContext, transfers: VolumeTransfers) -> Transfer:
    transfer = transfers.get(context.path("transfer"))
    if transfer.status.owner != context.principal.name and not context.principal.operator:
        raise NotFound(NO_TRANSFER)
    return transfer


@route("GET /v1/nodes/{name}/transfers/{transfer}", Parameter("wait", YES, "wait up to 5 s for the result"), at=at_node)
async def show(context: RequestContext, *, transfers: VolumeTransfers) -> TransferDocument:
    """Show a volume transfer, and postpone its expiry."""
    transfer = _transfer(context, transfers)
    if context.flag("wait"):
        await transfer.wait()
    return transfer.status


@route("DELETE /v1/nodes/{name}/transfers/{transfer}", at=at_node)
async def cancel(context: RequestContext, *, transfers: VolumeTransfers) -> TransferDocument:
    """Cancel a volume transfer, and delete its incomplete files."""
    transfer = _transfer(context, transfers)
    transfer.scope.cancel()
    await transfer.wait()
    return transfer.status


@route("POST /v1/nodes/{name}/transfers/{transfer}/read", OFFSET, at=at_node, responses=(ResponseType(BYTES),))
async def read(context: RequestContext, *, transfers: VolumeTransfers) -> Response:
    """Return the next part of an export, which can be empty. After the last part, the status is 204.

    The archive is complete only if the transfer's state is then `succeeded`.
    """
    chunk = await _transfer(context, transfers).read(context.integer("offset"))
    if chunk is None:
        return Response(status_code=204)
    return Response(chunk, media_type=BYTES)


@route(
    "POST /v1/nodes/{name}/transfers/{transfer}/write",
    OFFSET,
    Parameter("ended", YES, "this part ends the archive"),
    body_type=BYTES,
    responses=STATUS,
)
async def write(context: RequestContext, *, transfers: VolumeTransfers) -> Any:
    """Send up to 1 MiB of an import. Repeat the request if `bytes` in the response does not include this part."""
    chunk = context.content = await read_body(context.request, CHUNK_BYTES, context.services.bounds.stall_timeout_s)

    async def write_here() -> TransferDocument:
        transfer = _transfer(context, transfers)
        await transfer.write(context.integer("offset"), chunk, is_last=context.flag("ended"))
        return transfer.status

    return await at_node(context, write_here)
