"""Endpoints to back up the cluster or a ledger, and to list its snapshots and the data that has only one copy."""

from pathlib import Path
from typing import Annotated, Literal

import msgspec
import trio
from starlette.responses import Response, StreamingResponse

from cluster.copies import counted_holders
from cluster.volume_backups import BackupState
from node.api.framework.request import RequestContext
from node.api.framework.routes import MISSING, ResponseType, route
from node.api.storage.images import list_cluster_images
from node.api.storage.volumes import backup_fields
from node.base.errors import Conflict, InvalidValue
from node.features.backup import archive, summary
from node.features.backup.collector import BackupCollector
from node.features.backup.creation import BackupCreator
from node.features.backup.snapshot_directory import SnapshotDirectory
from node.features.backup.snapshots import ClusterSnapshots
from node.features.backup.volumes import routes  # noqa: F401 (the import registers them)
from node.features.backup.volumes.runner import VolumeBackups
from node.images.exchange import ImageExchange

MEDIA_TYPE = "application/octet-stream"


class BackupRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The encryption parameters of a backup, in hexadecimal. `fofoca cluster backup` derives them from a passphrase.

    - `public_key`: the X25519 key for which the backup is encrypted.
    - `salt`: the salt of the key derivation, which is stored in the file.
    - `partial`: whether to omit the nodes whose job records cannot be read, instead of failing.
    """

    public_key: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
    salt: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]
    partial: bool = False


class SingleCopyDocument(msgspec.Struct, frozen=True):
    """A volume (named OWNER/NAME), an image, or some uploads or artifacts (named OWNER) that only `node` stores.

    The kind `history` stands for some archived jobs, and is named after their home node.
    `lost` means that `node` is no longer a host of the cluster. A volume with backups is listed only if it is lost or
    they are not up to date. `backup` is then their state, and `backup_unix_s` is the time of the latest one
    that would survive the loss of the host.
    """

    kind: Literal["volume", "image", "files", "history"]
    name: str
    node: str
    lost: bool = False
    backup: BackupState = BackupState.NONE
    backup_unix_s: float | None = None


class SnapshotDocument(msgspec.Struct, frozen=True):
    """An automatic backup of the cluster's state.

    - `file`: its path on this node if that is among `nodes`, and otherwise on the first of them.
    - `missing`: the data that could not be read, or "" if the snapshot is complete.
    - `empty`: whether the cluster had no workloads, volumes or secrets.
    - `earlier_cluster`: whether it is left from an earlier installation. Only an operator deletes such a snapshot.
    """

    file: str
    unix_s: float
    size_bytes: int
    nodes: list[str]
    missing: str
    empty: bool
    earlier_cluster: bool


class SnapshotsDocument(msgspec.Struct, frozen=True):
    """The snapshots. `failure` is the reason why the latest attempt gave no complete one, or ""."""

    snapshots: list[SnapshotDocument]
    failure: str
    has_other_copy: bool


@route("POST /v1/cluster/backup", responses=(ResponseType(MEDIA_TYPE),), admins="back up the cluster")
async def back_up(context: RequestContext, body: BackupRequest, *, creator: BackupCreator) -> Response:
    """Return an encrypted backup of the cluster's job records and archive, settings, services, schedules and keys."""
    backup = await trio.to_thread.run_sync(summary.with_summary, await creator.collect(partial=body.partial))
    recipient = archive.Recipient(bytes.fromhex(body.salt), bytes.fromhex(body.public_key))
    try:
        return StreamingResponse(creator.stream(backup, recipient), media_type=MEDIA_TYPE)
    except ValueError:
        raise InvalidValue("public_key", body.public_key, "Use an X25519 public key.") from None


@route("GET /v1/cluster/snapshots", admins="list the snapshots of the cluster's state")
async def list_snapshots(context: RequestContext, *, snapshots: ClusterSnapshots) -> SnapshotsDocument:
    """List the automatic backups of the cluster's state, newest first."""
    plan = snapshots.plan()
    documents = []
    for snapshot, nodes in sorted(plan.holders.items(), key=lambda item: -item[0].unix_s):
        holding = snapshots.table.get(context.services.node if context.services.node in nodes else nodes[0])
        assert holding is not None
        document = SnapshotDocument(
            file=str(SnapshotDirectory(Path(holding.directory)).path(snapshot)),
            unix_s=snapshot.unix_s,
            size_bytes=snapshot.size_bytes,
            nodes=nodes,
            missing=snapshot.missing,
            empty=snapshot.is_empty,
            earlier_cluster=not plan.is_own(snapshot),
        )
        documents.append(document)
    status = snapshots.status()
    return SnapshotsDocument(documents, status.failure, status.has_other_copy)


@route("GET /v1/cluster/single-copies", headers=MISSING)
async def single_copies(
    context: RequestContext, *, images: ImageExchange, backups: VolumeBackups
) -> list[SingleCopyDocument]:
    """List the volumes, images and files that the loss of one host would destroy.

    Users see only their own volumes and files. Copies on unreachable nodes are not counted. Images that can be pulled
    from a registry are omitted, and so are build caches and volumes that were set aside.
    """
    services = context.services
    principal = context.principal
    volumes = services.volumes.registry.of("" if principal.operator else principal.name)
    diskless = services.hosts.records.unfit_for_storage()
    copies = []
    for volume in volumes:
        is_lost = services.hosts.status(volume.node).is_removed
        copy = SingleCopyDocument("volume", volume.key, volume.node, is_lost, **backup_fields(backups, volume.key))
        if backups.catalogue.is_exposed(volume.key):
            copy = msgspec.structs.replace(copy, backup_unix_s=None)
        # A volume that was set aside has the writes since its last backup.
        is_disposable = copy.backup is BackupState.NONE and not (volume.needs_backups or volume.former_name)
        if is_lost or not (is_disposable or copy.backup is BackupState.OK):
            copies.append(copy)
    for image in await list_cluster_images(context, images):
        holders = counted_holders([copy.node for copy in image.copies if copy.percent == 100], diskless)
        if len(holders) == 1 and image.name and not images.can_pull(image.digest):
            copies.append(SingleCopyDocument("image", f"{image.name}:{image.tag}", holders[0]))
    if services.jobs.archive is not None and principal.operator:
        history_copies = await services.jobs.archive.segments.single_copies(diskless)
        copies += (SingleCopyDocument("history", home, node) for home, node in history_copies)
    files = await services.files.single_copies("" if principal.operator else principal.name, diskless)
    return copies + [SingleCopyDocument("files", owner, node) for owner, node in files]


@route("GET /v1/node/backup", responses=(ResponseType("application/vnd.sqlite3"),), admins="back up a node's ledger")
async def backup(context: RequestContext, *, collector: BackupCollector | None) -> Response:
    """Return a snapshot of this node's ledger."""
    services = context.services
    backups = collector.local_backups() if collector is not None else None
    if backups is None:
        raise Conflict(
            f"Cannot back up the ledger of {services.node}: it is stored in etcd. Use `fofoca cluster backup`."
        )
    return StreamingResponse(await backups.make(verify=True), media_type="application/vnd.sqlite3")
