"""Endpoints to list and delete user volumes. Any node serves requests for all volumes."""

from typing import Any

import msgspec

from cluster.volume_backups import BackupState
from node.api.framework import node_documents
from node.api.framework.forward import at_node, collect_from_all
from node.api.framework.parameters import CACHE, OF_USER, OWNER, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.rolling_cache import AGE_HEADER
from node.api.framework.routes import MISSING, route
from node.base.errors import Conflict, HostUnreachable, NotFound
from node.volumes.backups import Backups
from scheduler.model.formatting import abbreviate_list, did_you_mean
from scheduler.model.risk import Risk, RiskCode
from scheduler.queries.dependencies import SERVICE_KINDS, DataKind
lazy from node.volumes.registry import UserVolume

PATH = "/v1/volumes"


class VolumeDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A user volume.

    `size_bytes` is null until the node has measured the volume, and while the node is unreachable. `used_by` lists the
    tasks that mount it. `was` is the former name of a volume that was renamed because that name was reassigned or
    deleted. `lost` is true if the node is no longer a host of the cluster.
    `missing` is true if the node is running but does not have the volume's directory. `unreachable` is
    true if the node's host did not report the volume. `stopping` lists the tasks of `used_by` that are shutting down.
    `job_names` has the name of the service or job of each task in `used_by`. `id` stays the same when the volume
    moves, and differs for a later volume of the same name. `backup` is the state of its backups, and `backup_unix_s` is
    the time of the latest one. `asleep` is true if the host is switched off on purpose.
    """

    name: str
    owner: str
    node: str
    size_bytes: int | None = None
    used_by: list[str] = []
    was: str = ""
    missing: bool = False
    unreachable: bool = False
    asleep: bool = False
    lost: bool = False
    stopping: list[str] = []
    job_names: dict[str, str] = {}
    id: str = ""
    backup: BackupState = BackupState.NONE
    backup_unix_s: float | None = None


@route("GET /v1/volumes", OWNER, CACHE, headers=MISSING)
async def list_volumes(context: RequestContext, *, backups: Backups) -> list[VolumeDocument]:
    """List user volumes. Users see their own, and operators see all."""
    volumes = context.services.volumes
    local_node = context.services.node
    owner = context.owner_filter()
    if owner is None:
        return []
    entries = volumes.registry.of(owner)
    local = {
        volume.key: _document(context, volume) for volume in entries if volume.node == local_node and volumes.has_disk
    }
    if context.forwarded:
        return list(local.values())
    collected = await collect_from_all(context, VolumeDocument, get=PATH, from_disk=True)
    reported = {f"{volume.owner}/{volume.name}": volume for volume in collected}
    # A stored response lacks the volumes that were created since.
    responded = set(context.services.hosts.others().reachable) - set(context.missing)
    cached_nodes = responded if AGE_HEADER in context.headers else set()
    recorded = {
        volume.key: msgspec.structs.replace(
            _basic_document(volume),
            unreachable=volume.node not in cached_nodes,
            asleep=context.services.hosts.status(volume.node).is_asleep,
            lost=context.services.hosts.status(volume.node).is_removed,
        )
        for volume in entries
    }
    documents = recorded | reported | local
    return [msgspec.structs.replace(documents[volume.key], **backup_fields(backups, volume.key)) for volume in entries]


def backup_fields(backups: Backups, key: str) -> dict[str, Any]:
    """Return the fields `backup` and `backup_unix_s` for a volume's document."""
    return {"backup": backups.state(key), "backup_unix_s": backups.latest_unix_s(key)}


@route(
    "DELETE /v1/volumes/{name}",
    OF_USER,
    Parameter("lost", ("no", "yes"), "forget a volume that is missing, or whose node is permanently gone"),
    Parameter("force", ("no", "yes"), "delete a volume that waiting or stored workloads mount"),
    Parameter("dry_run", ("no", "yes"), "only check whether the volume can be deleted"),
    Parameter("without", "string", "ignore these services, which the caller removes too, separated by commas"),
)
async def remove(context: RequestContext) -> VolumeDocument:
    """Delete a user volume and all its data. Responds with 409 if it is in use."""
    volumes = context.services.volumes
    name = context.path("name")
    owner = context.owner_named()
    lost = context.flag("lost")
    dry_run = context.flag("dry_run")
    volume = require_volume(context, owner, name)
    node = volume.node
    context.services.hosts.require_awake(node)
    taken_over = context.services.hosts.status(node).is_taken_over
    if lost and (
        taken_over or (node != context.services.node and context.services.homes.status(node).state != "alive")
    ):
        if not dry_run:
            await volumes.forget(owner, name)
        return _basic_document(volume)
    if taken_over:
        raise HostUnreachable(
            node,
            f'its host has failed. Delete the volume "{name}" when the host is back, or add --lost if the host is '
            "permanently gone",
        )

    async def delete() -> VolumeDocument:
        document = _document(context, volume)
        if lost and volumes.is_present(owner, name):
            raise Conflict(f"Volume {name} is not lost: node {node} is running and has it. To delete it, omit --lost.")
        if document.missing and not lost:
            danger = (
                f"The volume {name} is missing on {node}. Deleting it gives up its data, and waiting tasks then start "
                "on an empty volume."
            )
            context.check_risks(Risk(RiskCode.MISSING_VOLUME, danger, "Mount or restore its disk.", "--lost"))
        stopping_tasks = {*document.stopping, *_instances(context, volume)} if dry_run else set()
        users = [user for user in document.used_by if user not in stopping_tasks]
        if users and not document.missing:
            raise Conflict(
                f"Cannot delete volume {name}: it is in use by {abbreviate_list(users, 5)}. Stop those tasks first."
            )
        if not (context.flag("force") or document.missing):
            await _check_dependents(context, volume)
        if not dry_run:
            await volumes.remove(owner, name)
        return document

    deleted: VolumeDocument = await at_node(context, delete, node)
    return deleted


def _instances(context: RequestContext, volume: UserVolume) -> list[str]:
    """Return the tasks that mount a volume and belong to the services that the caller removes too."""
    services = context.text("without").split(",")
    tasks = context.services.volumes.users(volume.owner, volume.name)
    return [
        str(allocation.id)
        for allocation in tasks
        if allocation.spec.service is not None and allocation.spec.service.name in services
    ]


async def _check_dependents(context: RequestContext, volume: UserVolume) -> None:
    dependents = node_documents.dependents(context.services)
    labels = (await dependents.of(DataKind.VOLUME, volume.key)).labels_of(volume.key)
    ignored = {f"{kind} {volume.owner}/{name}" for name in context.text("without").split(",") for kind in SERVICE_KINDS}
    if labels := [label for label in labels if label not in ignored]:
        danger = f"Without the volume {volume.name}, these workloads get an empty one: {abbreviate_list(labels, 5)}."
        context.check_risks(Risk(RiskCode.IN_USE, danger, "Remove them first.", "--force"))


def require_volume(context: RequestContext, owner: str, name: str) -> UserVolume:
    """Return a volume's registry entry. Raises NotFound if there is none."""
    registry = context.services.volumes.registry
    entry = registry.get(owner, name)
    if entry is None:
        suggestion = did_you_mean(name, (volume.name for volume in registry.of(owner)))
        raise NotFound(f'User {owner} has no volume "{name}".{suggestion}', code="unknown-volume")
    return entry


def _basic_document(volume: UserVolume) -> VolumeDocument:
    return VolumeDocument(name=volume.name, owner=volume.owner, node=volume.node, was=volume.former_name, id=volume.id)


def _document(context: RequestContext, volume: UserVolume) -> VolumeDocument:
    volumes = context.services.volumes
    machine = context.services.jobs.machine
    users = volumes.users(volume.owner, volume.name)
    missing = volumes.is_missing(volume)
    size_bytes = None if missing else volumes.sizes.get(volume.key)
    return msgspec.structs.replace(
        _basic_document(volume),
        size_bytes=size_bytes,
        used_by=[str(allocation.id) for allocation in users],
        missing=missing,
        stopping=[str(allocation.id) for allocation in users if machine.is_stopping(allocation.id)],
        job_names={str(allocation.id): allocation.spec.name for allocation in users},
    )
