"""Endpoints to schedule, list and restore the backups of user volumes. A backup on request is a volume transfer."""

import re
from collections import Counter
from collections.abc import Iterator
from typing import Annotated

import msgspec
lazy from prometheus_client.metrics_core import Metric

from cluster import volume_backups as rules
from cluster.volume_backups import Backup, BackupState
from node.api.cluster.metrics import collector, gauge, labelled_gauge
from node.api.framework.parameters import OF_USER, OWNER
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.framework.services import Services
from node.api.operations.tracking import OperationDocument, start
from node.api.storage.volume_transfers import check_volume_name
from node.api.storage.volumes import require_volume
from node.base.errors import Conflict, InvalidValue
from node.features.backup.volumes.runner import VolumeBackups
from node.operations.restores import VOLUMES_MAX, RestoreBody, plan_restore
from scheduler.model.formatting import abbreviate_list
lazy from node.features.backup.volumes.catalogue import BackupCatalogue

_S3_URL = re.compile(r"https?://[A-Za-z0-9.:\[\]-]{1,255}(/[A-Za-z0-9_][A-Za-z0-9._-]{0,62}){1,8}")
_S3_KEY = re.compile(r"[!-~]{1,256}")


class BackupPolicyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to a volume's backup policy. An omitted field keeps its value.

    `every_s` is the interval, or 0 for backups on request only. `keep` is a retention rule such as `24h,7d,4w`.
    `before` is a shell command that runs in a task of the volume. `auto_restore_s` is how long the volume's host must
    have failed before the volume is restored elsewhere, or 0 for never.
    """

    every_s: float | None = None
    keep: str | None = None
    before: Annotated[str, msgspec.Meta(max_length=4096)] | None = None
    auto_restore_s: float | None = None


class BackupPolicyDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The backup policy and state of a volume.

    `repository` is a node or an S3 address. `error` explains `failing`, and `note` explains any state. `is_moving`
    means that the repository is leaving a cordoned node. `error_code` is `move-failed` if that has failed.
    `nodes` lists all nodes with an up-to-date copy. `verified_unix_s` is when all data was last read and found intact.
    `is_automatic` means that the volume has no schedule of its own. `is_of_earlier_volume` means that the backups are
    those of a deleted volume, whose name a new one has taken.
    """

    name: str
    owner: str
    state: BackupState
    every_s: float
    keep: str
    before: str
    auto_restore_s: float
    repository: str
    repository_id: str
    latest: Backup | None
    error: str
    note: str
    is_moving: bool
    nodes: list[str] = []
    verified_unix_s: float | None = None
    error_code: str | msgspec.UnsetType = msgspec.UNSET
    is_automatic: bool = False
    is_of_earlier_volume: bool = False


class BackupStorageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The S3 bucket for new repositories and its keys. With an empty `s3_url`, other nodes store them."""

    s3_url: str = ""
    access_key_id: str = ""
    secret_access_key: str = ""
    region: Annotated[str, msgspec.Meta(pattern="^[!-~]{0,64}$")] = ""
    session_token: Annotated[str, msgspec.Meta(pattern="^[!-~]*$", max_length=8192)] = ""


class BackupRepositoryDocument(msgspec.Struct, frozen=True):
    """A restic repository. `location` is an S3 address, or a path in the data directory of each of the `nodes`."""

    location: str
    nodes: list[str]
    is_damaged: bool


class BackupCredentialsDocument(msgspec.Struct, frozen=True):
    """A volume's repositories, newest first, and the environment variables with which restic opens them."""

    repositories: list[BackupRepositoryDocument]
    env: dict[str, str]


class BackupStorageDocument(msgspec.Struct, frozen=True):
    """The S3 bucket for new repositories. `s3_url` is empty if other nodes store them."""

    s3_url: str


def _key(context: RequestContext) -> str:
    return f"{context.owner_named()}/{context.path('name')}"


def _document(catalogue: BackupCatalogue, key: str) -> BackupPolicyDocument:
    (owner, _, name) = key.partition("/")
    policy = catalogue.require(key)
    status = catalogue.status(key)
    current = catalogue.layout(key).current
    return BackupPolicyDocument(
        **{field: getattr(policy, field) for field in BackupPolicyBody.__struct_fields__},
        name=name,
        owner=owner,
        state=catalogue.state(key),
        repository=policy.s3_url or next(iter(current.nodes), ""),
        repository_id=current.name,
        nodes=list(current.nodes),
        verified_unix_s=status.verified_unix_s or None,
        latest=catalogue.latest(key),
        error=catalogue.error(key),
        error_code=status.error_code or msgspec.UNSET,
        note=catalogue.note(key),
        is_automatic=policy.is_automatic,
        is_of_earlier_volume=catalogue.is_of_earlier_volume(key),
        is_moving=catalogue.should_move(key),
    )


@route("GET /v1/volume-backups", OWNER)
async def list_policies(context: RequestContext, *, backups: VolumeBackups) -> list[BackupPolicyDocument]:
    """List the volumes that have a backup policy, including deleted ones. Operators see those of all users."""
    owner = context.owner_filter()
    if owner is None:
        return []
    catalogue = backups.catalogue
    return [_document(catalogue, key) for key, _ in catalogue.policies.items() if owner in ("", key.partition("/")[0])]


@route("GET /v1/volumes/{name}/backups", OF_USER)
async def list_backups(context: RequestContext, *, backups: VolumeBackups) -> list[Backup]:
    """List the backups in a volume's repository, oldest first."""
    key = _key(context)
    return await backups.catalogue.backups(key)


@route("GET /v1/volumes/{name}/backups/credentials", OF_USER, admins="read the credentials of backups")
async def show_credentials(context: RequestContext, *, backups: VolumeBackups) -> BackupCredentialsDocument:
    """Return the locations and secrets with which restic alone can restore a volume."""
    key = _key(context)
    catalogue = backups.catalogue
    s3_url = catalogue.require(key).s3_url
    parent = f"s3:{s3_url}" if s3_url else "backups"
    layout = catalogue.layout(key)
    repositories = [
        BackupRepositoryDocument(f"{parent}/{repository.name}", list(repository.nodes), repository.is_damaged)
        for repository in (layout.current, *reversed(layout.retired))
    ]
    return BackupCredentialsDocument(repositories, catalogue.environment(key))


@route("PATCH /v1/volumes/{name}/backups", OF_USER)
async def set_policy(
    context: RequestContext, body: BackupPolicyBody, *, backups: VolumeBackups
) -> BackupPolicyDocument:
    """Create or change a volume's own backup policy, which replaces the automatic one. It takes effect at once."""
    for field, least_s in (("every_s", rules.INTERVAL_S_MIN), ("auto_restore_s", rules.AUTO_RESTORE_S_MIN)):
        seconds = getattr(body, field)
        if seconds and not least_s <= seconds <= rules.INTERVAL_S_MAX:
            raise InvalidValue(field, seconds, f"Use a time from {least_s:g} seconds to a year, or 0 for never.")
    if body.keep is not None and not rules.KEEP.fullmatch(body.keep):
        raise InvalidValue("keep", body.keep[:80], "List up to four numbers with the unit h, d, w or m, as in 24h,7d.")
    if "\0" in (body.before or ""):
        raise InvalidValue("before", "(not shown)", "A command cannot contain a NUL character.")
    volume = require_volume(context, context.owner_named(), context.path("name"))
    catalogue = backups.catalogue
    if not volume.id:
        raise Conflict(f"Cannot back up the volume {volume.name} until its node {volume.node} has reported it.")
    changes = {field: value for field, value in msgspec.structs.asdict(body).items() if value is not None}
    await catalogue.set_policy(volume.key, volume.id, changes)
    return _document(catalogue, volume.key)


@route("DELETE /v1/volumes/{name}/backups", OF_USER)
async def remove_policy(context: RequestContext, *, backups: VolumeBackups) -> BackupPolicyDocument:
    """Delete a volume's backup policy and all its backups. Files in an S3 bucket remain, but become unreadable.

    If the volume exists, its automatic backups start again.
    """
    key = _key(context)
    catalogue = backups.catalogue
    document = _document(catalogue, key)
    await catalogue.remove(key)
    return document


@route("PUT /v1/backup-storage", operators="choose the storage of backups")
async def set_storage(
    context: RequestContext, body: BackupStorageBody, *, backups: VolumeBackups
) -> BackupStorageDocument:
    """Choose the storage of new backup repositories, or replace the keys of a bucket."""
    url = body.s3_url.rstrip("/")
    if url and not _S3_URL.fullmatch(url):
        _credentials, _, public_part = url.rpartition("@")
        raise InvalidValue("s3_url", public_part[:100], "Use the form https://HOST/BUCKET[/PREFIX].")
    if url:
        for field in ("access_key_id", "secret_access_key"):
            if not _S3_KEY.fullmatch(getattr(body, field)):
                raise InvalidValue(field, "(not shown)", "Use 1 to 256 printable characters.")
    optional = {"AWS_DEFAULT_REGION": body.region, "AWS_SESSION_TOKEN": body.session_token}
    variables = {name: value for name, value in optional.items() if value}
    await backups.catalogue.set_storage(url, body.access_key_id, body.secret_access_key, variables)
    return BackupStorageDocument(url)


@route("POST /v1/volume-restores", OF_USER, status=202)
async def restore(context: RequestContext, body: RestoreBody) -> OperationDocument:
    """Restore volumes from their backups. Their services are stopped meanwhile. Earlier files are set aside."""
    owner = context.owner_named() if context.is_given("owner") else None
    has_one_selection = bool(body.volumes) != bool(body.lost_host)
    if not has_one_selection or len(body.volumes) > VOLUMES_MAX or not all(body.volumes):
        raise InvalidValue("volumes", len(body.volumes), f"Name either 1 to {VOLUMES_MAX} volumes or a lost host.")
    if (body.backup or body.to) and (len(body.volumes) != 1 or body.if_unavailable):
        raise InvalidValue("volumes", len(body.volumes), "A backup's ID or a new name applies to exactly one volume.")
    if body.backup and not re.fullmatch("[0-9a-f]{8,64}", body.backup):
        raise InvalidValue("backup", body.backup[:80], "Use an ID from `fofoca volume backup ls NAME`.")
    if body.backup and body.at_unix_s is not None:
        raise InvalidValue("backup", body.backup, "Select a backup either by its ID or by a time, not by both.")
    if body.to:
        check_volume_name("to", body.to)
    if body.volumes:
        subject = abbreviate_list(body.volumes, 5)
    else:
        subject = f"the volumes of {body.lost_host[:100]}"
    can_defer = context.services.jobs.machine.version.allows(11)
    return await start(context, "restore", subject, plan_restore(body, owner, can_defer=can_defer))


@collector
class BackupMetrics:
    def __init__(self, services: Services, *, backups: VolumeBackups) -> None:
        self._services = services
        self._backups = backups

    def collect(self) -> Iterator[Metric]:
        states: Counter[BackupState] = Counter()
        for volume in self._services.volumes.registry.of(""):
            state = self._backups.catalogue.state(volume.key)
            if volume.needs_backups or state is not BackupState.NONE:
                states[state] += 1
        help_text = "Number of user volumes by the state of their backups. none: no backups are scheduled."
        yield labelled_gauge(
            "backup", "volumes", help_text, {backup_state.value: states[backup_state] for backup_state in BackupState}
        )
        help_text = "Number of volumes in whose backups damage was found during the last day."
        yield gauge("damaged_backup_repositories", help_text, len(self._backups.catalogue.recent_damage()))
