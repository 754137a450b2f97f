"""Endpoints for system containers. Each change is an operation."""

import tarfile
from collections.abc import AsyncIterator

import msgspec

from node.api.framework.parameters import OF_USER, OWNER, Parameter, check_path_name
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.operations.tracking import OperationDocument, evaluate, start
from node.api.workloads.service_routes import ServiceBody, owner_and_name
from node.images.exchange import ImageExchange
from node.operations import containers
from node.operations.containers import Container
from scheduler.model.risk import Risk, RiskCode
from scheduler.model.service import service_key
from scheduler.model.system_container import EMPTY_IMAGE, root_volume_name
from scheduler.services.shared_volumes import shared_volume_risks


class SnapshotBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The name of a new snapshot. The default is snap0, snap1 and so on."""

    snapshot: str | None = None


class RestoreBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The snapshot to restore."""

    snapshot: str


class MoveBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The node to which a container moves."""

    node: str


class CopyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The name of a clone, and the snapshot to copy instead of the current files."""

    to: str
    snapshot: str | None = None


_NEXT_SNAPSHOT = SnapshotBody()
_CLEAN = Parameter("clean", ("no", "yes"), "delete the files and snapshots of an earlier container of this name")


@route("GET /v1/containers", OWNER)
async def list_containers(context: RequestContext) -> list[Container]:
    """List system containers with their snapshots. Operators see those of all users."""
    owner = context.owner_filter()
    if owner is None:
        return []
    return await evaluate(context, containers.list_containers(owner or None))


@route("GET /v1/containers/{name}", OF_USER)
async def show(context: RequestContext) -> Container:
    """Show a system container."""
    owner, name = owner_and_name(context)
    return await evaluate(context, containers.find(name, owner))


@route("PUT /v1/containers/{name}", OF_USER, _CLEAN, status=202)
async def create(context: RequestContext, body: ServiceBody, *, images: ImageExchange) -> OperationDocument:
    """Create a stopped system container. Without a command, it runs the image's /sbin/init."""
    (owner, name) = owner_and_name(context)
    body_fields = msgspec.json.decode(await context.body())
    definition = {key: value for key, value in body_fields.items() if value is not None}
    clean = context.flag("clean")
    if not clean:
        _check_existing_files(context, owner, name)
    if definition.get("image") == EMPTY_IMAGE and f"{EMPTY_IMAGE}:latest" not in images.imported_names():
        await images.put(EMPTY_IMAGE, "latest", _empty_archive())
    return await start(context, "creation", name, containers.plan_creation(name, owner, definition, clean=clean))


async def _empty_archive() -> AsyncIterator[bytes]:
    directory = tarfile.TarInfo("etc")
    directory.type = tarfile.DIRTYPE
    directory.mode = 0o755
    yield directory.tobuf().ljust(tarfile.RECORDSIZE, b"\0")


def _check_existing_files(context: RequestContext, owner: str, name: str) -> None:
    """Check the risk that a new container starts with imported files, or with those of a removed container."""
    root = root_volume_name(name)
    is_new = context.services.services.spec_of(service_key(owner, name)) is None
    if is_new and context.services.volumes.registry.get(owner, root) is not None:
        danger = f"{name} uses the files in the existing volume {root}, unless you create it with --clean."
        context.check_risks(Risk(RiskCode.EXISTING_FILES, danger, option="--keep-files"))


def _check_shared_volumes(context: RequestContext, owner: str, name: str) -> None:
    """Check the risk that a container starts to write to the volume of another, as a clone does."""
    services = context.services.services.machine.service_definitions(owner)
    for service in services:
        if service.name == name and not service.replicas:
            started = msgspec.structs.replace(service, replicas=1)
            context.check_risks(*shared_volume_risks(service, started, services))


@route("POST /v1/containers/{name}/start", OF_USER, status=202)
async def start_container(context: RequestContext) -> OperationDocument:
    """Start a system container. The operation fails if the container exits at once."""
    owner, name = owner_and_name(context)
    _check_shared_volumes(context, owner, name)
    return await start(context, "start", name, containers.plan_running(name, owner, True))


@route("POST /v1/containers/{name}/stop", OF_USER, status=202)
async def stop(context: RequestContext) -> OperationDocument:
    """Stop a system container."""
    owner, name = owner_and_name(context)
    return await start(context, "stop", name, containers.plan_running(name, owner, False))


@route("POST /v1/containers/{name}/restart", OF_USER, status=202)
async def restart(context: RequestContext) -> OperationDocument:
    """Stop a system container if it is running, and start it."""
    owner, name = owner_and_name(context)
    _check_shared_volumes(context, owner, name)
    return await start(context, "restart", name, containers.plan_restart(name, owner))


@route("POST /v1/containers/{name}/snapshot", OF_USER, status=202)
async def snapshot(context: RequestContext, body: SnapshotBody = _NEXT_SNAPSHOT) -> OperationDocument:
    """Save a copy of a container's root file system. A running container is stopped meanwhile."""
    owner, name = owner_and_name(context)
    return await start(context, "snapshot", name, containers.plan_snapshot(name, owner, body.snapshot))


@route("POST /v1/containers/{name}/restore", OF_USER, status=202)
async def restore(context: RequestContext, body: RestoreBody) -> OperationDocument:
    """Replace a container's root file system with a snapshot. A running container is stopped meanwhile."""
    owner, name = owner_and_name(context)
    return await start(context, "restore", name, containers.plan_restore(name, owner, body.snapshot))


@route("POST /v1/containers/{name}/move", OF_USER, status=202)
async def move(context: RequestContext, body: MoveBody) -> OperationDocument:
    """Move a container with its volumes and snapshots. A running container is stopped meanwhile."""
    owner, name = owner_and_name(context)
    return await start(context, "move", name, containers.plan_move(name, owner, body.node))


@route("POST /v1/containers/{name}/copy", OF_USER, status=202)
async def copy(context: RequestContext, body: CopyBody) -> OperationDocument:
    """Create a stopped clone of a container or of its snapshot, with a new host name, address and machine ID."""
    owner, name = owner_and_name(context)
    check_path_name("to", body.to)
    return await start(context, "copy", name, containers.plan_copy(name, owner, body.to, body.snapshot))


@route(
    "DELETE /v1/containers/{name}",
    OF_USER,
    Parameter("snapshot", "string", "delete only this snapshot"),
    Parameter("force", ("no", "yes"), "stop a running container, even if other workloads mount its files"),
    Parameter("lost", ("no", "yes"), "give up files whose node is permanently gone or has lost them"),
    status=202,
)
async def remove(context: RequestContext) -> OperationDocument:
    """Delete a container with its root file system and snapshots. Its other volumes remain."""
    (owner, name) = owner_and_name(context)
    force = context.flag("force")
    lost = context.flag("lost")
    # An empty name must not delete the container.
    snapshot_name = context.text("snapshot") if "snapshot" in context.request.query_params else None
    return await start(
        context, "removal", name, containers.plan_removal(name, owner, snapshot_name, force=force, lost=lost)
    )
